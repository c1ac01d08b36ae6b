//! What `scontrol show` prints: `Key=Value` words.

use client::output::humanize::labelled;
use client::output::visible;
use client::partitions::has;
use job_runtime::slurm_env::{CLUSTER, hostlist};
use proto::v1;

use crate::commands::common::VERSION;
use crate::format::times::{full_span, moment};
use crate::query::job_view::{NOBODY, NULL, SlurmJob, gres_of_part, or};
use crate::query::lookup::MIN_JOB_AGE_MS;
use crate::query::nodes::{
    State as NodeState, address, configured_tres, cores_per_socket, cpu_load, format_load, free_mem_mib, gres,
    reason_stamp, sockets, used_cores, used_mem_mib, used_tres,
};
use crate::query::resources::Resources;
use crate::query::steps::JobStep;

/// The most tasks in an array.
const MAX_ARRAY_SIZE: u32 = 10_000_000;

/// Lines of words.
pub type Record = Vec<Vec<(&'static str, String)>>;

pub fn format_record(record: &Record, in_one_line: bool) -> String {
    let words = |words: &Vec<(&str, String)>| {
        words.iter().map(|(name, value)| format!("{name}={}", visible(value))).collect::<Vec<_>>().join(" ")
    };
    let lines = record.iter().map(words).collect::<Vec<_>>();
    if in_one_line { lines.join(" ") } else { lines.join("\n   ") + "\n" }
}

fn limit(seconds: i64) -> String {
    if seconds == 0 { "UNLIMITED".to_owned() } else { full_span(seconds) }
}

fn yes(is_so: bool) -> String {
    if is_so { "YES" } else { "NO" }.to_owned()
}

pub fn step(seen: &JobStep) -> Record {
    let JobStep { job, step } = seen;
    let account = job.local_user();
    vec![
        vec![
            ("StepId", seen.id()),
            ("UserId", account.map_or(NOBODY, |user| user.uid.as_raw()).to_string()),
            ("StartTime", moment(step.started_unix_ms, "Unknown")),
            ("TimeLimit", limit(seen.limit_s())),
        ],
        vec![("State", step.state().to_owned()), ("Partition", job.partition()), ("NodeList", step.node_list())],
        vec![("Nodes", step.nodes.len().to_string()), ("Tasks", step.tasks.to_string()), ("Name", step.name.clone())],
    ]
}

pub fn job(seen: &SlurmJob, details: bool) -> Record {
    let account = seen.local_user();
    let (uid, gid) = account.map_or((NOBODY, NOBODY), |user| (user.uid.as_raw(), user.gid.as_raw()));
    let state = seen.state();
    let time = |unix_ms: i64| moment(unix_ms, "Unknown");
    let nodes = seen.nodes();
    let mut record = vec![
        vec![("JobId", seen.job.id.to_string()), ("JobName", seen.spec.name.clone())],
        vec![
            ("UserId", format!("{}({uid})", seen.job.user)),
            ("GroupId", format!("{gid}")),
            ("MCS_label", "N/A".into()),
        ],
        vec![
            ("Priority", seen.spec.priority.to_string()),
            ("Nice", seen.spec.nice.to_string()),
            ("Account", seen.account()),
            ("QOS", seen.qos()),
        ],
        vec![
            ("JobState", state.name().to_owned()),
            ("Reason", seen.full_reason()),
            ("Dependency", or(&seen.dependency(), NULL)),
        ],
        vec![
            ("Requeue", u8::from(!seen.spec.no_requeue).to_string()),
            ("Restarts", seen.restarts().to_string()),
            ("BatchFlag", "1".to_owned()),
            ("Reboot", "0".to_owned()),
            ("ExitCode", seen.exit_code()),
        ],
        vec![("RunTime", full_span(seen.run_s())), ("TimeLimit", limit(seen.limit_s())), ("TimeMin", "N/A".to_owned())],
        vec![("SubmitTime", time(seen.job.submitted_unix_ms)), ("EligibleTime", time(seen.eligible_ms()))],
        vec![
            ("StartTime", time(seen.starts_ms())),
            ("EndTime", time(seen.ends_ms())),
            ("Deadline", moment(seen.spec.deadline_unix_ms, "N/A")),
        ],
        vec![("Partition", seen.partition())],
        vec![
            ("ReqNodeList", or(&hostlist(seen.shape.nodelist.iter().map(String::as_str)), NULL)),
            ("ExcNodeList", or(&hostlist(seen.shape.exclude.iter().map(String::as_str)), NULL)),
        ],
        vec![("NodeList", or(&seen.node_list(), NULL))],
        vec![
            ("NumNodes", seen.node_count().to_string()),
            ("NumCPUs", seen.cpus().to_string()),
            ("NumTasks", seen.ntasks().to_string()),
            ("CPUs/Task", seen.cpus_of_task().to_string()),
        ],
        vec![("ReqTRES", seen.requested_tres())],
        vec![("AllocTRES", or(&seen.allocated_tres(), NULL))],
        vec![
            ("MinCPUsNode", Resources::requested(seen).cpus_per_node().to_string()),
            ("MinMemoryNode", seen.unit.size(seen.node_mem_mib())),
            ("MinTmpDiskNode", "0".to_owned()),
        ],
        vec![("Features", or(&seen.shape.constraint, NULL)), ("Reservation", or(&seen.spec.reservation, NULL))],
        vec![("Licenses", or(&seen.licenses(), NULL)), ("Comment", or(&seen.comment(), NULL))],
        vec![("Command", or(&seen.command(), NULL))],
        vec![("WorkDir", seen.work_dir())],
        vec![("StdErr", seen.output(true))],
        vec![("StdIn", "/dev/null".to_owned())],
        vec![("StdOut", seen.output(false))],
    ];
    if !seen.indexes().is_empty() {
        if let Some(array) = seen.spec.array.as_ref().filter(|array| array.throttle > 0) {
            record[0].insert(1, ("ArrayTaskThrottle", array.throttle.to_string()));
        }
        record[0].insert(1, ("ArrayTaskId", seen.indexes()));
        record[0].insert(1, ("ArrayJobId", seen.base_id().to_string()));
    }
    if let Some(first) = nodes.first() {
        record.insert(11, vec![("BatchHost", (*first).to_owned())]);
    }
    let gres = [("TresPerJob", seen.gres_of_job()), ("TresPerNode", seen.gres_of_node())];
    record.extend(gres.into_iter().filter(|(_, value)| !value.is_empty()).map(|word| vec![word]));
    if details {
        let part = |part: &v1::PlacedPart| {
            vec![("Nodes", part.node.clone()), ("Mem", part.mem_mib.to_string()), ("GRES", gres_of_part(part, None))]
        };
        record.push(vec![("JOB_GRES", if seen.gpus == 0 { NULL.to_owned() } else { format!("gpu:{}", seen.gpus) })]);
        record.extend(seen.job.parts.iter().map(part));
    }
    record
}

pub fn node(node: &v1::Node, partitions: &[v1::Partition]) -> Record {
    let (cpus, mem_mib) = (used_cores(node), used_mem_mib(node));
    let own = partitions.iter().filter(|partition| has(partition, &node.name)).map(|partition| partition.name.as_str());
    let own = own.collect::<Vec<_>>().join(",");
    let state = match NodeState::from_node(node) {
        NodeState::Draining => "ALLOCATED+DRAIN".to_owned(),
        NodeState::Drained => "IDLE+DRAIN".to_owned(),
        state => state.name().to_ascii_uppercase(),
    };
    let mut record = vec![
        vec![("NodeName", node.name.clone()), ("CoresPerSocket", cores_per_socket(node).to_string())],
        vec![
            ("CPUAlloc", cpus.to_string()),
            ("CPUEfctv", node.cores.to_string()),
            ("CPUTot", node.cores.to_string()),
            ("CPULoad", cpu_load(node).map_or_else(|| "N/A".to_owned(), format_load)),
        ],
        vec![("AvailableFeatures", or(&labelled(&node.labels).join(","), NULL))],
        vec![("ActiveFeatures", or(&labelled(&node.labels).join(","), NULL))],
        vec![("Gres", gres(node, false))],
        vec![
            ("NodeAddr", address(node).0.to_owned()),
            ("NodeHostName", node.name.clone()),
            ("Version", node.version.clone()),
        ],
        vec![
            ("RealMemory", node.mem_mib.to_string()),
            ("AllocMem", mem_mib.to_string()),
            ("FreeMem", free_mem_mib(node).map_or_else(|| "N/A".to_owned(), |mib| mib.to_string())),
            ("Sockets", sockets(node).to_string()),
            ("Boards", "1".to_owned()),
        ],
        vec![
            ("State", state),
            ("ThreadsPerCore", "1".to_owned()),
            ("TmpDisk", "0".to_owned()),
            ("Weight", "1".to_owned()),
        ],
        vec![("Partitions", own)],
        vec![("CfgTRES", configured_tres([node]))],
        vec![("AllocTRES", used_tres(node))],
    ];
    if !node.reason.is_empty() {
        let stamp = reason_stamp(node).map(|(unix_ms, user)| format!(" [{user}@{}]", moment(unix_ms, "")));
        record.push(vec![("Reason", format!("{}{}", node.reason, stamp.unwrap_or_default()))]);
    }
    record
}

pub fn partition(partition: &v1::Partition, nodes: &[v1::Node]) -> Record {
    let own: Vec<&v1::Node> = nodes.iter().filter(|node| has(partition, &node.name)).collect();
    let seconds = |ms: u64| i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    let default = match partition.default_limit_ms {
        0 => "NONE".to_owned(),
        ms => full_span(seconds(ms)),
    };
    let cpus: u32 = own.iter().map(|node| node.cores).sum();
    let allowed_accounts = if partition.tenants.is_empty() { "ALL".to_owned() } else { partition.tenants.join(",") };
    vec![
        vec![("PartitionName", partition.name.clone())],
        vec![("AllowGroups", "ALL".to_owned()), ("AllowAccounts", allowed_accounts), ("AllowQos", "ALL".to_owned())],
        vec![("AllocNodes", "ALL".to_owned()), ("Default", yes(partition.is_default)), ("QoS", "N/A".to_owned())],
        vec![("DefaultTime", default), ("DisableRootJobs", yes(false)), ("Hidden", yes(false))],
        vec![
            ("MaxNodes", "UNLIMITED".to_owned()),
            ("MaxTime", limit(seconds(partition.max_limit_ms))),
            ("MinNodes", "0".to_owned()),
        ],
        vec![("Nodes", hostlist(own.iter().map(|node| node.name.as_str())))],
        vec![("OverSubscribe", yes(false)), ("PreemptMode", "REQUEUE".to_owned())],
        vec![("State", "UP".to_owned()), ("TotalCPUs", cpus.to_string()), ("TotalNodes", own.len().to_string())],
        vec![("TRES", configured_tres(own.iter().copied()))],
    ]
}

/// Only the settings that clients look for.
pub fn config() -> String {
    let rows = [
        ("ClusterName", CLUSTER.to_owned()),
        ("DependencyParameters", "kill_invalid_depend".to_owned()),
        ("MaxArraySize", MAX_ARRAY_SIZE.to_string()),
        ("MinJobAge", format!("{} sec", MIN_JOB_AGE_MS / 1_000)),
        ("OverTimeLimit", "0 min".to_owned()),
        // As with that plugin, a step's processes end with it. SkyPilot then keeps its steps alive.
        ("ProctrackType", "proctrack/cgroup".to_owned()),
        ("SelectTypeParameters", "CR_CPU_MEMORY".to_owned()),
        ("SLURM_VERSION", VERSION.trim_start_matches("slurm ").to_owned()),
    ];
    let lines: String = rows.iter().map(|(name, value)| format!("{name:<24}= {value}\n")).collect();
    format!("Configuration data as of {}\n{lines}", moment(jiff::Timestamp::now().as_millisecond(), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn show_job_prints_slurms_key_value_pairs() {
        let job = v1::Job { id: 17, state: "PENDING".into(), reason_code: "HELD".into(), ..Default::default() };
        let seen = SlurmJob::rows(job, None, 0).remove(0);
        let lines = format_record(&super::job(&seen, false), false);
        assert!(lines.starts_with("JobId=17 JobName=\n   UserId="), "{lines}");
        assert!(lines.contains("\n   JobState=PENDING Reason=JobHeldUser Dependency=(null)\n"), "{lines}");
        let part = v1::PlacedPart { node: "n01".into(), gpu_slots: vec![0, 3], ..Default::default() };
        let runs = v1::Job { state: "RUNNING".into(), parts: vec![part], ..seen.job.clone() };
        let line = format_record(&super::job(&SlurmJob::rows(runs, None, 0).remove(0), true), true);
        assert!(line.contains(" NodeList=n01 BatchHost=n01 ") && line.contains("GRES=gpu:2(IDX:0,3)"), "{line}");
    }

    #[test]
    fn show_prints_slurms_keys_for_the_config_nodes_and_partitions() {
        assert!(config().contains("MinJobAge               = 300 sec\n") && config().contains("= 10000000\n"));
        let gpu = |token| v1::Gpu { r#type: "h100".into(), token, ..Default::default() };
        let node = v1::Node {
            name: "n01".into(),
            state: "READY".into(),
            leases: 1,
            cores: 8,
            cores_free: 6,
            gpus: vec![gpu(0), gpu(7)],
            ..Default::default()
        };
        let main = v1::Partition { name: "main".into(), max_limit_ms: 3_600_000, ..Default::default() };
        let shown = format_record(&super::node(&node, std::slice::from_ref(&main)), true);
        assert!(shown.contains(" CfgTRES=cpu=8,mem=0M,billing=8,gres/gpu=2 "), "{shown}");
        assert!(shown.ends_with(" AllocTRES=cpu=2,mem=0M,billing=2,gres/gpu=1"), "{shown}");
        let shown = format_record(&partition(&main, &[node]), true);
        assert!(shown.contains("PartitionName=main ") && shown.contains(" MaxTime=01:00:00 "), "{shown}");
    }
}
