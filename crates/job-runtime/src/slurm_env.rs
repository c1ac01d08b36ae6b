//! The `SLURM_*` variables of a rank, for jobs that request them.

use std::iter::repeat_n;

use proto::v1;

/// The cluster's name in `SLURM_CLUSTER_NAME`, and as `--clusters` takes it.
pub const CLUSTER: &str = "ares";
/// The commands of Slurm that `ares` acts as.
pub const PROGRAMS: [&str; 15] = [
    "sbatch", "srun", "salloc", "sbcast", "squeue", "sinfo", "scancel", "scontrol", "sacct", "sacctmgr", "sdiag",
    "sprio", "sshare", "sstat", "seff",
];

/// How many tasks fit on each node of a job without a task count. mpirun starts that many ranks.
pub const TASK_SLOTS: &str = "ARES_TASK_SLOTS";
/// The value of `TASK_SLOTS` for a job with whole nodes, whose sizes are not known at submission.
pub const SLOTS_BY_CORES: &str = "cores";

/// The MASTER_ADDR that the agent chose, which a script may since have replaced.
pub const FIRST_NODE_ADDRESS: &str = "ARES_FIRST_NODE_ADDRESS";

/// A host name prefix and its numeric ranges, each as (first number as written, last number). A plain name has no
/// ranges.
type Group<'a> = (&'a str, Vec<(&'a str, u64)>);

/// The names of machines as Slurm writes them: `n[01-04,07],gpu1`. Their order stays.
pub fn hostlist<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut groups: Vec<Group> = Vec::new();
    for name in names {
        let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let digits = &name[prefix.len()..];
        let Some(number) = digits.parse::<u64>().ok().filter(|_| !prefix.is_empty()) else {
            groups.push((name, Vec::new()));
            continue;
        };
        match groups.last_mut().filter(|(last, ranges)| *last == prefix && !ranges.is_empty()) {
            Some((_, ranges)) => match ranges.last_mut() {
                Some((first, last)) if padded(last.saturating_add(1), first.len()) == digits => *last = number,
                _ => ranges.push((digits, number)),
            },
            None => groups.push((prefix, vec![(digits, number)])),
        }
    }
    let range = |(first, last): &(&str, u64)| match padded(*last, first.len()) {
        last if last == *first => last,
        last => format!("{first}-{last}"),
    };
    let group = |(prefix, ranges): &Group| {
        let list = ranges.iter().map(range).collect::<Vec<_>>().join(",");
        if list.contains(['-', ',']) { format!("{prefix}[{list}]") } else { format!("{prefix}{list}") }
    };
    groups.iter().map(group).collect::<Vec<_>>().join(",")
}

/// Zero-pads `number` to `width` digits.
fn padded(number: u64, width: usize) -> String {
    // `format!` panics on a width above 65,535.
    let digits = number.to_string();
    "0".repeat(width.saturating_sub(digits.len())) + &digits
}

/// `2(x3),1`: a number for each machine.
pub fn compress_counts(counts: &[u32]) -> String {
    let one = |same: &[u32]| match same.len() {
        1 => same[0].to_string(),
        times => format!("{}(x{times})", same[0]),
    };
    counts.chunk_by(|a, b| a == b).map(one).collect::<Vec<_>>().join(",")
}

/// Distributes tasks evenly over nodes. The first nodes take the remainder.
pub fn spread(tasks: u32, nodes: u32) -> Vec<u32> {
    let nodes = nodes.max(1);
    (0..nodes).map(|nth| tasks / nodes + u32::from(nth < tasks % nodes)).collect()
}

/// The short form of a job's nodes, which are in the order of their node ranks.
pub fn compress_nodes(nodes: &[v1::JobMachine]) -> v1::JobNodes {
    let run = |same: &[v1::JobMachine]| v1::CoreRun { cores: same[0].cores, nodes: same.len() as u32 };
    v1::JobNodes {
        hostlist: hostlist(nodes.iter().map(|node| node.node.as_str())),
        cores: nodes.chunk_by(|one, next| one.cores == next.cores).map(run).collect(),
    }
}

/// The variables of a rank on the machine `name`. What only the submission knows, such as `SLURM_CPUS_PER_TASK`, is in the
/// job's own environment.
pub fn variables(name: &str, lease: &v1::DesiredLease, body: &v1::JobBody, local: u32) -> Vec<(&'static str, String)> {
    let once = body.attached.as_ref().is_some_and(|attached| attached.once);
    // Each rank is what srun calls a task, unless the job is a batch script.
    let are_tasks = !once && !body.no_rank_variables;
    let nodes = lease.nodes.max(1);
    let job_nodes = lease.job_nodes.clone().unwrap_or_default();
    let node_list = if job_nodes.hostlist.is_empty() { name.to_owned() } else { job_nodes.hostlist };
    let own_cores = lease.cores_by_numa.iter().sum::<u32>().max(1);
    let cores: Vec<u32> =
        job_nodes.cores.iter().flat_map(|run| repeat_n(run.cores.max(1), run.nodes as usize)).collect();
    let tasks = compress_counts(&tasks(lease, body, &cores, are_tasks));
    let mut variables = vec![
        ("SLURM_CLUSTER_NAME", CLUSTER.to_owned()),
        ("SLURM_JOB_ID", lease.job_id.to_string()),
        ("SLURM_JOBID", lease.job_id.to_string()),
        ("SLURM_JOB_NAME", lease.job_name.clone()),
        ("SLURM_JOB_USER", body.user.clone()),
        ("SLURM_JOB_NODELIST", node_list.clone()),
        ("SLURM_NODELIST", node_list.clone()),
        ("SLURM_JOB_NUM_NODES", nodes.to_string()),
        ("SLURM_NNODES", nodes.to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", if cores.is_empty() { own_cores.to_string() } else { compress_counts(&cores) }),
        ("SLURM_CPUS_ON_NODE", own_cores.to_string()),
        ("SLURM_TASKS_PER_NODE", tasks.clone()),
        ("SLURMD_NODENAME", name.to_owned()),
        ("SLURM_NODEID", lease.node_rank.to_string()),
        ("SLURM_PROCID", (lease.first_rank + local).to_string()),
        ("SLURM_LOCALID", local.to_string()),
    ];
    if !lease.gpu_uuids.is_empty() {
        variables.push(("SLURM_GPUS_ON_NODE", lease.gpu_uuids.len().to_string()));
    }
    if lease.attempt > 1 {
        variables.push(("SLURM_RESTART_COUNT", (lease.attempt - 1).to_string()));
    }
    if lease.array_job_id != 0 {
        variables.push(("SLURM_ARRAY_JOB_ID", lease.array_job_id.to_string()));
        variables.push(("SLURM_ARRAY_TASK_ID", lease.task_index.to_string()));
    }
    if !body.env.contains_key("SLURM_SUBMIT_DIR") && !body.cwd.is_empty() {
        variables.push(("SLURM_SUBMIT_DIR", body.cwd.clone()));
    }
    if are_tasks {
        let all = lease.world_size.max(1).to_string();
        variables.extend([
            ("SLURM_NTASKS", all.clone()),
            ("SLURM_NPROCS", all.clone()),
            ("SLURM_NTASKS_PER_NODE", lease.ranks.max(1).to_string()),
            ("SLURM_STEP_ID", "0".to_owned()),
            ("SLURM_STEPID", "0".to_owned()),
            ("SLURM_STEP_NODELIST", node_list),
            ("SLURM_STEP_NUM_NODES", nodes.to_string()),
            ("SLURM_STEP_NUM_TASKS", all),
            ("SLURM_STEP_TASKS_PER_NODE", tasks),
        ]);
    }
    variables
}

/// The variables that are known only when the rank starts. `gpus` are the job's on this node, as its processes name
/// them.
pub fn start_variables(lease: &v1::DesiredLease, gpus: &[String], now_ms: u64) -> Vec<(&'static str, String)> {
    let seconds = |ms: u64| (ms / 1_000).to_string();
    let mut variables = vec![("SLURM_JOB_START_TIME", seconds(now_ms))];
    variables.extend((lease.limit_ms > 0).then(|| ("SLURM_JOB_END_TIME", seconds(now_ms + lease.limit_ms))));
    variables.extend((!gpus.is_empty()).then(|| ("SLURM_JOB_GPUS", gpus.join(","))));
    variables
}

/// The tasks of each machine: the ranks, or those that the batch script was submitted with.
fn tasks(lease: &v1::DesiredLease, body: &v1::JobBody, cores: &[u32], are_ranks: bool) -> Vec<u32> {
    let nodes = lease.nodes.max(1);
    let requested = |name: &str| body.env.get(name).and_then(|value| value.parse::<u32>().ok());
    let per_node = requested("SLURM_NTASKS_PER_NODE").or(requested(TASK_SLOTS));
    let each = if are_ranks { Some(lease.ranks.max(1)) } else { per_node };
    let is_by_cores = body.env.get(TASK_SLOTS).is_some_and(|slots| slots == SLOTS_BY_CORES);
    match each {
        Some(each) => vec![each; nodes as usize],
        None if is_by_cores && !cores.is_empty() => {
            let cores_per_task = requested("SLURM_CPUS_PER_TASK").unwrap_or(1).max(1);
            cores.iter().map(|cores| (cores / cores_per_task).max(1)).collect()
        }
        None => spread(requested("SLURM_NTASKS").unwrap_or(nodes), nodes),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn hostlists_are_compressed_in_slurm_format() {
        for (names, wanted) in [
            ("n01 n02 n03 n04 n07 gpu1", "n[01-04,07],gpu1"),
            ("n8 n9 n10", "n[8-10]"),
            ("n99 n100 n02", "n[99-100,02]"),
            ("n02 n01", "n[02,01]"),
            ("head", "head"),
            ("n n1 a-b", "n,n1,a-b"),
            ("7 8", "7,8"),
            ("", ""),
        ] {
            assert_eq!(hostlist(names.split_whitespace()), wanted, "{names}");
        }
    }

    #[test]
    fn repeated_counts_are_compressed_in_slurm_format() {
        assert_eq!(compress_counts(&[2, 2, 2, 1]), "2(x3),1");
        assert_eq!(compress_counts(&[]), "");
    }

    #[test]
    fn tasks_are_spread_evenly_over_nodes() {
        assert_eq!((spread(7, 3), spread(1, 2), spread(4, 0)), (vec![3, 2, 2], vec![1, 0], vec![4]));
    }

    fn lease() -> v1::DesiredLease {
        let peer = |node: &str| v1::JobMachine { node: node.into(), cores: 8 };
        v1::DesiredLease {
            job_id: 19,
            array_job_id: 17,
            task_index: 1,
            attempt: 2,
            ranks: 2,
            first_rank: 2,
            world_size: 4,
            node_rank: 1,
            nodes: 2,
            cores_by_numa: vec![4, 4],
            job_nodes: Some(compress_nodes(&[peer("n1"), peer("n2")])),
            ..Default::default()
        }
    }

    fn rank_variables(lease: &v1::DesiredLease, once: bool, env: &[(&str, &str)]) -> BTreeMap<&'static str, String> {
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let attached = Some(v1::Attached { once, slurm: true, ..Default::default() });
        variables("n2", lease, &v1::JobBody { env, attached, ..Default::default() }, 1).into_iter().collect()
    }

    #[test]
    fn a_rank_gets_the_slurm_variables_of_a_task() {
        let env = rank_variables(&lease(), false, &[]);
        for (name, wanted) in [
            ("SLURM_JOB_NODELIST", "n[1-2]"),
            ("SLURM_JOB_CPUS_PER_NODE", "8(x2)"),
            ("SLURM_CPUS_ON_NODE", "8"),
            ("SLURM_TASKS_PER_NODE", "2(x2)"),
            ("SLURM_PROCID", "3"),
            ("SLURM_LOCALID", "1"),
            ("SLURM_NTASKS", "4"),
            ("SLURM_RESTART_COUNT", "1"),
            ("SLURM_ARRAY_JOB_ID", "17"),
            ("SLURM_ARRAY_TASK_ID", "1"),
            ("SLURMD_NODENAME", "n2"),
        ] {
            assert_eq!(env[name], wanted, "{name}");
        }
    }

    #[test]
    fn a_jobs_nodes_and_their_cores_are_listed_in_slurms_short_forms() {
        let nodes = [("n1", 8), ("n2", 8), ("gpu", 0), ("n3", 4)];
        let peers = Vec::from(nodes.map(|(node, cores)| v1::JobMachine { node: node.into(), cores }));
        let lease = v1::DesiredLease { nodes: 4, job_nodes: Some(compress_nodes(&peers)), ..lease() };
        let short = rank_variables(&lease, true, &[(TASK_SLOTS, SLOTS_BY_CORES)]);
        assert_eq!(short["SLURM_JOB_NODELIST"], "n[1-2],gpu,n3");
        assert_eq!([&short["SLURM_JOB_CPUS_PER_NODE"], &short["SLURM_TASKS_PER_NODE"]], ["8(x2),1,4"; 2]);
    }

    #[test]
    fn a_batch_scripts_tasks_per_node_follows_the_requested_tasks() {
        let first = v1::DesiredLease { ranks: 1, first_rank: 0, world_size: 2, ..lease() };
        let tasks = |env: &[(&str, &str)]| rank_variables(&first, true, env)["SLURM_TASKS_PER_NODE"].clone();
        assert_eq!(tasks(&[]), "1(x2)");
        assert_eq!(tasks(&[("SLURM_NTASKS", "3")]), "2,1");
        assert_eq!(tasks(&[("SLURM_NTASKS", "8"), ("SLURM_NTASKS_PER_NODE", "4")]), "4(x2)");
        assert_eq!(tasks(&[(TASK_SLOTS, SLOTS_BY_CORES)]), "8(x2)");
        assert_eq!(tasks(&[(TASK_SLOTS, SLOTS_BY_CORES), ("SLURM_CPUS_PER_TASK", "3")]), "2(x2)");
        assert!(!rank_variables(&first, true, &[]).contains_key("SLURM_NTASKS"), "it was not asked for");
    }
}
