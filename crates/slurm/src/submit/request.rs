//! What sbatch, salloc and srun ask for, as a job of Ares.

use std::collections::BTreeSet;

use client::array::{MAX_RANGES, read};
use client::connect::calls::read_mode;
use client::connect::shown_user;
use client::exit::{Failure, in_one_line};
use client::job::submission::{self, adapt_to_level};
use client::job::{self, directory};
use client::output::humanize::spelled;
use client::partitions;
use client::settings::Start;
use client::submit::directives::{merged, translated_directive};
use client::submit::slurm_options::{self, SlurmOption, Translation, in_their_words, translated};
use client::values::{optional_ms, size_mib};
use job_runtime::variables::RANK_VARIABLES;
use proto::{Client, v1};
use trace_simulator::slurm::machines;

use super::exclusive;
use crate::error::SlurmError;
use crate::format::times;
use crate::options::getopt::{Line, ParsedOption, Support};
use crate::options::submit_options::{OWN, SHARED};
use crate::query::job_view::{DEFAULT, NORMAL};
use crate::query::lookup::{self, SlurmJobQuery};
use crate::query::{labels, nodes};

/// What runs in the job.
pub struct Program {
    pub command: Vec<String>,
    /// The text of the first word, if that is a script that travels with the job.
    pub script: String,
    /// Further options of Ares.
    pub words: Vec<String>,
}

/// The tasks of a job, by the options that are about them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tasks {
    nodes: Option<u32>,
    all: Option<u32>,
    on_node: Option<u32>,
    cpus: u32,
    gpus: u32,
}

impl Tasks {
    fn of(line: &Line) -> Result<Self, SlurmError> {
        let count =
            |name: &str| line.value(name).map(|value| value.rsplit(':').next().unwrap_or(value).parse().unwrap_or(1));
        let nodes = line.value("nodes").map(|value| value.split(['-', ',']).next().unwrap_or(value).parse::<u32>());
        let nodes = nodes.transpose().map_err(|_| SlurmError::new("Invalid numeric value for --nodes."))?;
        let on_node = line.number("ntasks-per-node")?;
        let in_all = nodes.zip(on_node).map(|(nodes, each): (u32, u32)| nodes.saturating_mul(each));
        Ok(Self {
            nodes,
            all: line.number("ntasks")?.or(in_all).or(on_node.filter(|_| nodes.is_none())),
            on_node,
            cpus: line.number("cpus-per-task")?.unwrap_or(1).max(1),
            gpus: count("gpus-per-task").unwrap_or(0),
        })
    }

    /// The fewest machines that hold the tasks, if all are as large as the largest one.
    fn machines(&self, machines: &[&v1::Node]) -> u32 {
        let largest = |of: fn(&v1::Node) -> u32| machines.iter().map(|node| of(node)).max();
        let Some(cores) = largest(|node| node.cores) else { return 1 };
        let gpus = largest(|node| node.gpus.len() as u32).unwrap_or(0);
        let by_gpus = gpus.checked_div(self.gpus).unwrap_or(u32::MAX);
        let on_node = self.on_node.unwrap_or((cores / self.cpus).min(by_gpus)).max(1);
        self.all.unwrap_or(1).div_ceil(on_node).max(1)
    }
}

/// The line with the numbers of tasks, GPUs and machines that follow from other options.
fn spelled_out(line: &Line) -> Result<Line, SlurmError> {
    let gpus = |value: &str| slurm_options::gpus(value).1;
    let mut more: Vec<(&'static str, u32)> = Vec::new();
    if let Some(each) = line.number("ntasks-per-gpu")? {
        let gres = line.list("gres").into_iter().rfind(|one| one.split([':', '/']).any(|word| word == "gpu"));
        let of_node =
            line.value("gpus-per-node").or(gres.as_deref().map(|gres| gres.trim_start_matches("gres/"))).map(gpus);
        more.push(match (line.value("gpus").map(gpus), of_node, line.number("ntasks")?) {
            (Some(all), ..) => ("ntasks", each.saturating_mul(all)),
            (_, Some(of_node), _) => ("ntasks-per-node", each.saturating_mul(of_node)),
            (.., Some(tasks)) => ("gpus", tasks.div_ceil(each.max(1))),
            _ => return Err(SlurmError::new("--ntasks-per-gpu needs --ntasks, or a number of GPUs")),
        });
    }
    let named = line.value("nodelist").and_then(|list| machines(list, 4_096)).map_or(0, |names| names.len() as u32);
    if named > 1 {
        more.push(("nodes", named.min(line.number("ntasks")?.unwrap_or(named))));
    }
    // What the line says itself comes later, and counts.
    let said = more.into_iter().map(|(name, count)| ParsedOption { name, value: Some(count.to_string()) }).collect();
    Ok(line.clone().behind(Line { said, ..Line::default() }))
}

/// The options of Ares for a job. `name`: that of one whose user names none.
pub async fn options(client: &Client, line: &Line, name: &str) -> Result<Vec<String>, SlurmError> {
    let line = &spelled_out(line)?;
    let tasks = Tasks::of(line)?;
    let is_alone = line.has("exclusive");
    let is_told = tasks.nodes.is_some() || line.has("gpus");
    let is_wide = !is_told && tasks.all.is_some_and(|all| all > 1);
    let partitions = partitions::all(client, is_alone || is_wide).await?;
    // Of several the last option counts, which may be a list.
    let named = line.value("partition").unwrap_or_default().split(',').map(str::trim);
    let named: Vec<String> = named.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let chosen = partitions::chosen(&partitions, &named)?;
    let machines = if is_alone || is_wide { nodes::all(client).await? } else { Vec::new() };
    let is_there = |node: &&v1::Node| chosen.iter().any(|partition| partitions::has(partition, &node.name));
    let machines: Vec<&v1::Node> = machines.iter().filter(is_there).collect();
    let mut theirs = theirs(line);
    if !is_told {
        let nodes = if is_wide { tasks.machines(&machines) } else { 1 };
        theirs.push(said("nodes", &nodes.to_string()));
    }
    let mut words = own(client, line, name).await?;
    words.extend(translation(theirs)?);
    if is_alone {
        exclusive::take_all(&mut words, &machines);
    }
    after_namesakes(client, &mut words).await?;
    words.extend(labels::options(line.value("comment"), tasks.all));
    // Where the cluster chooses the number of machines, there may be several.
    words.extend((!words.iter().any(|word| word == "--nodes=1")).then(|| "--once".to_owned()));
    within(&mut words, &chosen)?;
    warn_in_time(&mut words)?;
    words.extend(variables(line, &tasks, &words).into_iter().map(|(name, value)| format!("--env={name}={value}")));
    Ok(words)
}

/// Takes an option out of the words; empty if it is not there.
fn taken(words: &mut Vec<String>, option: &str) -> String {
    let at = words.iter().position(|word| word.starts_with(option));
    at.map(|at| words.remove(at)[option.len()..].to_owned()).unwrap_or_default()
}

/// `--dependency=singleton`: the job waits for those of its user that have its name, and wait or run now.
async fn after_namesakes(client: &Client, words: &mut Vec<String>) -> Result<(), SlurmError> {
    /// Of more the newest are named, which wait for the older ones if they are singletons, too.
    const MAX_SINGLETON_PARENTS: usize = 32;
    let after = taken(words, "--after=");
    let (singletons, mut parents): (Vec<String>, Vec<String>) =
        after.split(',').filter(|one| !one.is_empty()).map(str::to_owned).partition(|one| one == "singleton");
    if !singletons.is_empty() {
        let name = words.iter().rev().find_map(|word| word.strip_prefix("--name=")).unwrap_or_default();
        let sought = SlurmJobQuery {
            users: vec![shown_user(client).await?],
            names: vec![name.to_owned()],
            ..SlurmJobQuery::default()
        };
        let ids = lookup::each(client, &sought, |seen| (seen.spec.name == name).then(|| seen.base_id())).await?;
        let ids: BTreeSet<u64> = ids.into_iter().flatten().collect();
        parents.extend(ids.iter().rev().take(MAX_SINGLETON_PARENTS).map(|id| format!("afterany:{id}")));
    }
    words.extend((!parents.is_empty()).then(|| format!("--after={}", parents.join(","))));
    Ok(())
}

/// Slurm takes a warning that is due before the job has begun, and submitit asks for one in short jobs. It comes half-way.
fn warn_in_time(words: &mut Vec<String>) -> Result<(), SlurmError> {
    let warning = taken(words, "--signal=");
    if warning.is_empty() {
        return Ok(());
    }
    let limit = words.iter().find_map(|word| word.strip_prefix("--time-limit=")).unwrap_or_default();
    let (signal, before) = warning.split_once('@').unwrap_or((&warning, "60"));
    let (limit_ms, before_ms) = (optional_ms("--time", limit)?, optional_ms("--signal", before)?);
    let before_ms = if (1..=before_ms).contains(&limit_ms) { limit_ms / 2 } else { before_ms };
    words.push(format!("--signal={signal}@{}", spelled(before_ms)));
    Ok(())
}

/// Bounds the job to its partitions.
fn within(words: &mut Vec<String>, chosen: &[&v1::Partition]) -> Result<(), SlurmError> {
    let (constraint, limit) = (taken(words, "--constraint="), taken(words, "--time-limit="));
    let limit_ms = optional_ms("--time", &limit)?;
    let (constraint, limit_ms) = partitions::bounded(chosen, &constraint, limit_ms)?;
    words.extend((!constraint.is_empty()).then(|| format!("--constraint={constraint}")));
    words.extend((limit_ms > 0).then(|| format!("--time-limit={}", spelled(limit_ms))));
    let names = chosen.iter().map(|partition| partition.name.as_str()).collect::<Vec<_>>().join(",");
    words.extend((names != partitions::MAIN).then(|| format!("--label={}={names}", partitions::LABEL)));
    Ok(())
}

/// Describes the job to the cluster.
pub async fn described(client: &Client, line: &Line, name: &str, program: Program) -> Result<v1::JobSpec, SlurmError> {
    let options = options(client, line, name).await?;
    let words = options.iter().chain(&program.words).map(String::as_str).chain(["--"]);
    let read = job::parse(words.chain(program.command.iter().map(String::as_str)));
    let mut job = read.map_err(|error| in_theirs(Failure::usage(in_one_line(&error))))?;
    job.attach(program.script)?;
    job.mail_warning().iter().for_each(|unsent| eprintln!("{unsent}"));
    let mut spec = job.spec(0, Some(Start::Here)).map_err(in_theirs)?;
    job.resolve_with_cluster(client, &mut spec).await?;
    forget_outer(&mut spec, &options);
    adapt_to_level(client, &mut spec).await?;
    Ok(spec)
}

/// Leaves out what comes from a job in which this one is submitted.
fn forget_outer(spec: &mut v1::JobSpec, options: &[String]) {
    let is_set = |name: &str| {
        options.iter().any(|word| {
            word.strip_prefix("--env=").and_then(|set| set.strip_prefix(name)).is_some_and(|rest| rest.starts_with('='))
        })
    };
    let is_outer = |name: &str| {
        let is_theirs = ["SLURM_", "SLURMD_"].iter().any(|begin| name.starts_with(begin));
        (is_theirs || RANK_VARIABLES.contains(&name)) && !is_set(name)
    };
    spec.body.get_or_insert_default().env.retain(|name, _| !is_outer(name));
}

/// The refusal of a submission.
pub fn refused(error: proto::Error) -> SlurmError {
    in_theirs(submission::explain_refusal(error))
}

fn in_theirs(failure: Failure) -> SlurmError {
    Failure { message: in_their_words(&failure.message), advice: in_their_words(&failure.advice), ..failure }.into()
}

fn said(name: &str, value: &str) -> SlurmOption {
    SlurmOption { name: format!("--{name}"), value: value.to_owned(), at: 0..0 }
}

/// The options that have a counterpart.
fn theirs(line: &Line) -> Vec<SlurmOption> {
    let counts = |name: &str| {
        let here = SHARED.iter().find(|option| option.long == name).map(|option| option.here);
        !OWN.contains(&name) && matches!(here, Some(Support::Yes | Support::But(_))) || name == "array"
    };
    let options = line.said.iter().filter(|one| counts(one.name));
    let options = options.filter(|one| !["help", "quiet"].contains(&one.name));
    options
        .map(|one| said(one.name, one.value.as_deref().unwrap_or(if one.name == "nice" { "100" } else { "" })))
        .collect()
}

/// The options of Ares for these.
fn translation(options: Vec<SlurmOption>) -> Result<Vec<String>, SlurmError> {
    let mut wishes = Vec::new();
    for (theirs, fate) in translated(options, &[]) {
        match fate {
            Translation::Same(words) => {
                wishes.extend(words.into_iter().map(|word| translated_directive(word, &theirs)))
            }
            Translation::Lacking(near) => return Err(SlurmError::new(format!("{} can't be had: {near}", theirs.name))),
        }
    }
    Ok(merged(vec![wishes]).into_iter().flat_map(|wish| wish.words).collect())
}

/// The options of Ares for those that have no counterpart.
async fn own(client: &Client, line: &Line, name: &str) -> Result<Vec<String>, SlurmError> {
    let mut words = ["--rank-variables=off", "--gpu-ids=index", "--compat=slurm"].map(str::to_owned).to_vec();
    if !line.has("job-name") {
        words.push(format!("--name={name}"));
    }
    words.extend(exported(line.value("export").unwrap_or("ALL")));
    for name in ["begin", "deadline"] {
        if let Some(text) = line.value(name) {
            words.push(format!("--{name}={}", point(text)?));
        }
    }
    if let Some(qos) = line.value("qos") {
        // It is the QOS of jobs that name none, unless the site has a class of that name.
        let is_none = qos == NORMAL && {
            let request = v1::ListPrioritiesRequest { read: read_mode(true) };
            !client.list_priorities(request).await?.priorities.iter().any(|class| class.name == NORMAL)
        };
        words.extend((!is_none).then(|| format!("--priority-class={qos}")));
    }
    if line.value("switches").is_some_and(|count| count.split('@').next() == Some("1")) {
        words.push("--topology=switch:prefer".to_owned());
    }
    check_distribution(line)?;
    Ok(words)
}

pub fn check_distribution(line: &Line) -> Result<(), SlurmError> {
    match line.value("distribution").filter(|how| !how.starts_with(['*', 'b'])) {
        Some(how) => Err(SlurmError::new(format!("--distribution={how} can't be had: tasks are in blocks"))),
        None => Ok(()),
    }
}

/// `ALL,A=1`; in Slurm no other variable comes along with those that are named.
fn exported(value: &str) -> Vec<String> {
    let words = slurm_options::exported(value);
    let named = words.iter().find_map(|word| word.strip_prefix("--export="));
    let all = match named {
        Some("all") => "all".to_owned(),
        Some(names) if names != "none" => format!("none,{names}"),
        _ => "none".to_owned(),
    };
    let set = words.iter().filter(|word| !word.starts_with("--export=")).cloned();
    std::iter::once(format!("--export={all}")).chain(set).collect()
}

/// A time as `--begin` of Ares takes it.
fn point(text: &str) -> Result<String, SlurmError> {
    let at = times::read(text, false).ok_or_else(|| SlurmError::new(format!("Invalid time specification {text}")))?;
    let now = jiff::Timestamp::now();
    Ok(match text.starts_with("now") {
        // The cluster's clock counts.
        true => format!("now+{}s", ((at - now.as_millisecond()) / 1_000).max(1)),
        false => jiff::Timestamp::from_millisecond(at).unwrap_or(now).to_string(),
    })
}

/// The variables that only the submission knows. `words`: the options of Ares.
fn variables(line: &Line, tasks: &Tasks, words: &[String]) -> Vec<(String, String)> {
    let ours = |option: &str, none: &str| {
        let value = words.iter().rev().find_map(|word| word.strip_prefix(option)).unwrap_or(none);
        Some(value.to_owned())
    };
    let number = |value: Option<u32>| value.map(|value| value.to_string());
    let given = |option: &str| line.value(option).map(str::to_owned);
    let mib = |option: &str| Some(size_mib("--mem", line.value(option)?).ok()?.to_string());
    let here = directory::current().map(|here| here.display().to_string()).ok();
    let partition = format!("--label={}=", partitions::LABEL);
    let set = [
        ("SLURM_NTASKS", number(tasks.all)),
        ("SLURM_NPROCS", number(tasks.all)),
        ("SLURM_NTASKS_PER_NODE", number(tasks.on_node)),
        ("SLURM_CPUS_PER_TASK", given("cpus-per-task")),
        ("SLURM_GPUS", given("gpus")),
        ("SLURM_GPUS_PER_NODE", given("gpus-per-node")),
        ("SLURM_GPUS_PER_TASK", given("gpus-per-task")),
        ("SLURM_MEM_PER_NODE", mib("mem")),
        ("SLURM_MEM_PER_CPU", mib("mem-per-cpu")),
        ("SLURM_SUBMIT_DIR", here),
        ("SLURM_SUBMIT_HOST", Some(rustix::system::uname().nodename().to_string_lossy().into_owned())),
        ("SLURM_JOB_PARTITION", ours(&partition, partitions::MAIN)),
        ("SLURM_JOB_ACCOUNT", ours("--tenant=", DEFAULT)),
        ("SLURM_JOB_QOS", ours("--priority-class=", NORMAL)),
        ("SLURM_OPEN_MODE", given("open-mode").filter(|mode| mode.starts_with('a')).map(|_| "a".to_owned())),
    ];
    let array = line.value("array").and_then(|text| read(text, MAX_RANGES).ok());
    let set = set.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    set.chain(array.iter().flat_map(of_array)).collect()
}

/// The variables of an array's tasks that are the same for all.
fn of_array(array: &v1::Array) -> Vec<(String, String)> {
    let (first, last) = (array.ranges.first().map_or(0, |it| it.first), array.ranges.last().map_or(0, |it| it.last));
    let count: u32 = array.ranges.iter().map(|range| range.last - range.first + 1).sum();
    let step = array.ranges.get(1).map_or(1, |next| next.first - first);
    let values = [("MIN", first), ("MAX", last), ("COUNT", count), ("STEP", step)];
    values.map(|(name, value)| (format!("SLURM_ARRAY_TASK_{name}"), value.to_string())).to_vec()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    fn line(options: &[(&'static str, &str)]) -> Line {
        let said = |one: &(&'static str, &str)| ParsedOption { name: one.0, value: Some(one.1.to_owned()) };
        Line { said: options.iter().map(said).collect(), ..Line::default() }
    }

    fn tasks(options: &[(&'static str, &str)]) -> Tasks {
        spelled_out(&line(options)).and_then(|line| Tasks::of(&line)).expect("numbers")
    }

    #[test]
    fn tasks_are_counted_as_slurm_does() {
        let all = |options| tasks(options).all;
        assert_eq!(all(&[("nodes", "2-4"), ("ntasks-per-node", "8")]), Some(16));
        assert_eq!(all(&[("ntasks", "3"), ("ntasks-per-node", "8")]), Some(3));
        assert_eq!(all(&[("ntasks-per-gpu", "2"), ("gpus", "a100:4")]), Some(8));
        assert_eq!(all(&[("ntasks-per-gpu", "1"), ("gres", "gpu:a100:4"), ("nodes", "2")]), Some(8));
        assert_eq!(all(&[("nodelist", "n[1-3]"), ("ntasks-per-node", "2")]), Some(6));
        assert_eq!(all(&[("nodes", "1"), ("nodelist", "n[1-3]"), ("ntasks-per-node", "2")]), Some(2));
        assert_eq!(all(&[("cpus-per-task", "4")]), None);
        assert!(Tasks::of(&line(&[("ntasks", "x")])).is_err());
    }

    #[test]
    fn a_job_gets_the_machines_that_its_tasks_need() {
        let node = |name: &str, cores| v1::Node { name: name.into(), cores, ..Default::default() };
        let nodes = [node("a", 16), node("b", 16), node("c", 32)];
        let nodes: Vec<&v1::Node> = nodes.iter().collect();
        let machines = |options| tasks(options).machines(&nodes);
        assert_eq!(machines(&[("ntasks", "128")]), 4);
        assert_eq!(machines(&[("ntasks", "8"), ("cpus-per-task", "16")]), 4);
        assert_eq!(machines(&[("ntasks", "8"), ("ntasks-per-node", "2")]), 4);
        assert_eq!(tasks(&[("ntasks", "8")]).machines(&[]), 1, "no machine is there yet");
    }

    #[test]
    fn a_warning_comes_within_the_time_limit() {
        for (signal, wanted) in [("USR2@90", "USR2@30s"), ("USR1", "USR1@30s"), ("10@20", "10@20s")] {
            let mut words = vec![format!("--signal={signal}"), "--time-limit=1m".to_owned()];
            warn_in_time(&mut words).expect("durations");
            assert_eq!(words[1], format!("--signal={wanted}"));
        }
    }

    #[test]
    fn options_become_those_of_ares() {
        let told = |options: &[(&'static str, &str)]| translation(theirs(&line(options)));
        let words = told(&[("time", "5"), ("gres", "gpu:2"), ("hint", "nomultithread"), ("nodes", "1")]);
        assert_eq!(words.map(|words| words.join(" ")).as_deref(), Ok("--time-limit=5m --gpus-per-node=2 --nodes=1"));
        assert!(told(&[("gres", "mps:50")]).is_err());
        assert_eq!(exported("ALL,A=1"), ["--export=all", "--env=A=1"]);
        assert_eq!(exported("A=1"), ["--export=none", "--env=A=1"]);
        assert!(point("now+1hour").is_ok_and(|text| text == "now+3600s" || text == "now+3599s"));
    }

    #[test]
    fn a_batch_script_finds_what_it_was_submitted_with() {
        let options = [("nodes", "2"), ("cpus-per-task", "4"), ("array", "1-9:4")];
        let words = ["--tenant=lab", "--label=partition=gpu"].map(str::to_owned);
        let set: HashMap<String, String> = variables(&line(&options), &tasks(&options), &words).into_iter().collect();
        let has = |name: &str| set.get(name).map(String::as_str);
        assert_eq!([has("SLURM_NTASKS"), has("SLURM_CPUS_PER_TASK")], [None, Some("4")]);
        assert_eq!([has("SLURM_ARRAY_TASK_MAX"), has("SLURM_ARRAY_TASK_STEP")], [Some("9"), Some("4")]);
        assert_eq!([has("SLURM_JOB_PARTITION"), has("SLURM_JOB_ACCOUNT")], [Some("gpu"), Some("lab")]);
        assert_eq!(has("SLURM_JOB_QOS"), Some("normal"));
    }

    #[test]
    fn nothing_of_an_outer_job_comes_along() {
        let env = ["SLURM_JOB_ID", "SLURM_NTASKS", "RANK", "LR"].map(|name| (name.to_owned(), "1".to_owned()));
        let body = Some(v1::Body { env: env.into(), ..Default::default() });
        let mut spec = v1::JobSpec { body, ..Default::default() };
        forget_outer(&mut spec, &["--env=SLURM_NTASKS=1".to_owned()]);
        let mut left: Vec<String> = spec.body.unwrap_or_default().env.into_keys().collect();
        left.sort_unstable();
        assert_eq!(left, ["LR", "SLURM_NTASKS"]);
    }

    #[test]
    fn a_partition_bounds_the_job() {
        let mut words = ["--constraint=ssd", "--nodes=1"].map(str::to_owned).to_vec();
        let gpu = v1::Partition {
            name: "gpu".into(),
            constraint: "a100".into(),
            default_limit_ms: 5_400_000,
            ..Default::default()
        };
        within(&mut words, &[&gpu]).expect("no limit is exceeded");
        assert_eq!(words, ["--nodes=1", "--constraint=a100&ssd", "--time-limit=1h30m", "--label=partition=gpu"]);
    }
}
