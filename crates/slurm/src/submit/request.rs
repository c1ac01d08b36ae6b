//! Translates the requests of sbatch, salloc and srun into Ares jobs.

use std::collections::BTreeSet;

use crate::query::accounts::Accounts;
use client::array::{MAX_RANGES, read};
use client::connect::calls::read_mode;
use client::connect::{shown_user, user};
use client::exit::{Failure, in_one_line};
use client::job::submission::{self, add_umask_and_trace};
use client::job::{self, JobArgs, directory};
use client::output::humanize::spelled;
use client::partitions;
use client::submit::slurm_site::SiteSettings;
use client::submit::slurm_traits::SlurmTraits;
use client::values::{optional_ms, size_mib};
use job_runtime::slurm_env::{SLOTS_BY_CORES, TASK_SLOTS};
use job_runtime::steps::task_setup::LIMITS;
use proto::error::DetailedError;
use proto::{Client, v1};

use super::size::Size;
use super::translation::{self, counterparts, in_their_words};
use super::{environment, segment};
use crate::error::SlurmError;
use crate::format::times;
use crate::options::constraint;
use crate::options::getopt::{Line, Support};
use crate::options::submit_options::SHARED;
use crate::options::values::{GpuOptions, node_counts, propagated_limits};
use crate::query::job_view::{DEFAULT, NORMAL};
use crate::query::lookup::{self, SlurmJobQuery};
use crate::query::{labels, nodes};
use crate::steps::distribution::Distribution;
use crate::steps::gpu_binding::GpuBinding;

/// What runs in the job.
pub struct Program {
    pub command: Vec<String>,
    /// The text of the first word, if that is a script that travels with the job.
    pub script: String,
    /// Further options of Ares.
    pub words: Vec<String>,
}

/// A job in the terms of Ares.
pub struct Translation {
    /// Its options.
    pub words: Vec<String>,
    pub traits: SlurmTraits,
}

impl Translation {
    pub fn parse(&self, command: &[String]) -> Result<JobArgs, Failure> {
        let words = self.words.iter().map(String::as_str).chain(["--"]).chain(command.iter().map(String::as_str));
        let mut job = job::parse(words).map_err(|error| Failure::usage(in_one_line(&error)))?;
        job.slurm = Some(self.traits);
        Ok(job)
    }
}

/// `name` is the default job name.
pub async fn translate(client: &Client, line: &Line, name: &str) -> Result<Translation, SlurmError> {
    let has_whole_nodes = line.has("exclusive");
    let needs_nodes = line.has("segment") || Size::depends_on_cluster(line)?;
    let partitions = partitions::all(client, needs_nodes).await?;
    // The last `--partition` wins, and may be a list.
    let named = line.value("partition").unwrap_or_default().split(',').map(str::trim);
    let named: Vec<String> = named.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let chosen = partitions::chosen(&partitions, &named)?;
    let machines = if needs_nodes { nodes::all(client).await? } else { Vec::new() };
    let is_there = |node: &&v1::Node| chosen.iter().any(|partition| partitions::has(partition, &node.name));
    let machines: Vec<&v1::Node> = machines.iter().filter(is_there).collect();
    let size = Size::derive(line, &machines)?;
    let mut explicit = size.apply(line)?;
    if let Some(text) = line.value("constraint") {
        explicit.set("constraint", constraint::expand(text, size.nodes == Some(1) || line.value("gpus") == Some("1"))?);
    }
    match_case(client, &mut explicit).await?;
    let accounts = Accounts::load(client).await?;
    // The cluster would choose the same account, but SLURM_JOB_ACCOUNT needs it here.
    if !explicit.has("account")
        && let Some(account) = accounts.default_of_caller(client).await?
    {
        explicit.set("account", account.to_owned());
    }
    if let Some((total, nodes)) = GpuOptions::parse(line)?.total.zip(size.nodes)
        && !total.is_multiple_of(nodes)
    {
        let held = u64::from(total).next_multiple_of(nodes.into());
        eprintln!("ares: warning: --gpus={total} is rounded up to {held}, the same number on each of {nodes} nodes");
    }
    let site = SiteSettings::load()?;
    let mut words = environment::site_options(&site);
    words.extend(own(client, &explicit, name).await?);
    words.extend(counterparts(&explicit)?);
    if let Some(minimum) = line.number("mincpus")? {
        let cores = taken(&mut words, "--cores=").parse().unwrap_or(1);
        words.push(format!("--cores={}", minimum.max(cores)));
    }
    if let Some(segment) = line.number("segment")?
        && segment::needs_one_switch(segment, size.nodes, &machines)?
    {
        taken(&mut words, "--topology=");
        words.push("--topology=switch:require".to_owned());
    }
    let account = words.iter().rev().find_map(|word| word.strip_prefix("--tenant=")).unwrap_or(DEFAULT).to_owned();
    words.extend(preemption_options(line, &site)?);
    for option in ["ready", "stall-timeout", "stall-startup", "stall-pattern", "stall-file"] {
        words.extend(line.value(option).map(|value| format!("--{option}={value}")));
    }
    after_namesakes(client, &mut words).await?;
    words.extend(labels::options(line.value("comment"), size.tasks));
    // Where the cluster chooses the number of nodes, there may be several.
    if !words.iter().any(|word| word == "--nodes=1") && mixes_gpu_types(&words) {
        words.push("--mix-types".to_owned());
    }
    within(&mut words, &chosen, accounts.max_limit_ms(&account))?;
    warn_in_time(&mut words)?;
    // `--mem=0` and `--time=0` translate to no value, but override the site's defaults.
    for (theirs, ours) in [("mem", "--mem="), ("time", "--time-limit=")] {
        if line.has(theirs) && !words.iter().any(|word| word.starts_with(ours)) {
            words.push(ours.to_owned());
        }
    }
    let variables = variables(line, size.tasks, &words, has_whole_nodes);
    words.extend(variables.into_iter().map(|(name, value)| format!("--env={name}={value}")));
    Ok(Translation { words, traits: SlurmTraits { whole_nodes: has_whole_nodes } })
}

/// In Slurm, a request for GPUs without a type takes any on each node. The planner still prefers one type.
fn mixes_gpu_types(words: &[String]) -> bool {
    let has = |option: &str| words.iter().any(|word| word.starts_with(option));
    has("--gpus") && !has("--gpu-type=")
}

/// Slurm ignores the case of accounts and QOS, and lists them in lower case. An exact match wins.
pub async fn match_case(client: &Client, line: &mut Line) -> Result<(), SlurmError> {
    for option in ["account", "qos"] {
        let Some(name) = line.value(option).filter(|name| name.contains(char::is_uppercase)) else { continue };
        let read = read_mode(true);
        let exists = if option == "qos" {
            client
                .list_priorities(v1::ListPrioritiesRequest { read })
                .await?
                .priorities
                .iter()
                .any(|class| class.name == name)
        } else {
            client.list_tenants(v1::ListTenantsRequest { read }).await?.tenants.iter().any(|tenant| tenant.name == name)
        };
        if !exists {
            line.set(option, name.to_lowercase());
        }
    }
    Ok(())
}

/// The signal and the grace period of a preempted job.
fn preemption_options(line: &Line, site: &SiteSettings) -> Result<Vec<String>, SlurmError> {
    let warns = match line.value("warn-on-preempt") {
        None => site.warn_on_preempt,
        Some("" | "yes" | "1") => true,
        Some("no" | "0") => false,
        Some(other) => return Err(SlurmError::new(format!("--warn-on-preempt takes yes or no, not {other:?}"))),
    };
    let signal = line.value("signal").filter(|_| warns).and_then(|value| value.split('@').next()?.rsplit(':').next());
    let grace = site.kill_grace.iter().map(|grace| format!("--kill-grace={grace}"));
    Ok(grace.chain(signal.map(|signal| format!("--checkpoint-signal={signal}"))).collect())
}

/// Removes an option from the arguments and returns its value; empty if absent.
fn taken(words: &mut Vec<String>, option: &str) -> String {
    let at = words.iter().position(|word| word.starts_with(option));
    at.map(|at| words.remove(at)[option.len()..].to_owned()).unwrap_or_default()
}

/// `--dependency=singleton`: the job waits for its user's pending and running jobs of the same name.
async fn after_namesakes(client: &Client, words: &mut Vec<String>) -> Result<(), SlurmError> {
    /// Beyond this, only the newest jobs become parents. If they are singletons too, they wait for the older ones.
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

/// Slurm accepts a warning signal due before the job's start, and submitit requests one for short jobs. Such a signal
/// is moved to half of the time limit.
fn warn_in_time(words: &mut Vec<String>) -> Result<(), SlurmError> {
    let warning = taken(words, "--signal=");
    // Slurm sends no warning 0 seconds before the limit.
    if warning.is_empty() || warning.ends_with("@0") {
        return Ok(());
    }
    let limit = words.iter().find_map(|word| word.strip_prefix("--time-limit=")).unwrap_or_default();
    let (signal, before) = warning.split_once('@').unwrap_or((&warning, "60"));
    let (limit_ms, before_ms) = (optional_ms("--time", limit)?, optional_ms("--signal", before)?);
    let before_ms = if (1..=before_ms).contains(&limit_ms) { limit_ms / 2 } else { before_ms };
    words.push(format!("--signal={signal}@{}", spelled(before_ms)));
    Ok(())
}

/// Restricts the job to its partitions. `account_max_ms` is the longest time limit that its account allows.
fn within(words: &mut Vec<String>, chosen: &[&v1::Partition], account_max_ms: u64) -> Result<(), SlurmError> {
    let (constraint, limit) = (taken(words, "--constraint="), taken(words, "--time-limit="));
    let limit_ms = optional_ms("--time", &limit)?;
    let grace = words.iter().rev().find_map(|word| word.strip_prefix("--kill-grace=")).unwrap_or_default();
    let grace_ms = optional_ms("--kill-grace", grace)?;
    let (constraint, bounded_ms) = partitions::bounded(chosen, &constraint, limit_ms, grace_ms)?;
    // A limit that the user did not ask for must not get the job refused.
    let allowed_ms = account_max_ms.saturating_sub(vocabulary::grace::counted_ms(grace_ms));
    let limit_ms = if limit_ms == 0 { bounded_ms.min(allowed_ms) } else { bounded_ms };
    words.extend((!constraint.is_empty()).then(|| format!("--constraint={constraint}")));
    words.extend((limit_ms > 0).then(|| format!("--time-limit={}", spelled(limit_ms))));
    let names = chosen.iter().map(|partition| partition.name.as_str()).collect::<Vec<_>>().join(",");
    words.extend((names != partitions::MAIN).then(|| format!("--label={}={names}", partitions::LABEL)));
    Ok(())
}

/// Describes the job to the cluster.
pub async fn described(client: &Client, line: &Line, name: &str, program: Program) -> Result<v1::JobSpec, SlurmError> {
    let line = with_node_count(client, line, name, &program).await?;
    let job = smallest_job(client, &line, name, &program).await?;
    job.mail_warning().iter().for_each(|unsent| eprintln!("{unsent}"));
    spec_of(client, &job).await
}

/// Replaces a range of nodes with the largest number that could start now, if there is one. Warns of ignored options.
pub async fn with_node_count(client: &Client, line: &Line, name: &str, program: &Program) -> Result<Line, SlurmError> {
    for option in SHARED.iter().filter(|option| line.has(option.long)) {
        if let Support::Warns(reason) = option.here {
            eprintln!("ares: warning: --{} is ignored: {reason}", option.long);
        }
    }
    let counts = node_counts(line)?;
    let mut chosen = line.clone();
    if counts.len() <= 1 || line.has("use-min-nodes") || line.has("gpus") {
        return Ok(chosen);
    }
    let smallest = spec_of(client, &smallest_job(client, line, name, program).await?).await?;
    let smallest = smallest.shape.map_or(1, |shape| shape.nodes);
    let mut larger = &counts[counts.partition_point(|count| *count <= smallest)..];
    while let Some(count) = larger.get(larger.len() / 2) {
        let mut line = line.clone();
        line.set("nodes", count);
        let middle = larger.len() / 2;
        if let Ok(job) = smallest_job(client, &line, name, program).await
            && let Ok(spec) = spec_of(client, &job).await
            && let Ok(preview) = client.preview_job(v1::SubmitJobRequest::new(spec, user())).await
            && !preview.parts.is_empty()
        {
            (chosen, larger) = (line, &larger[middle + 1..]);
        } else {
            larger = &larger[..middle];
        }
    }
    Ok(chosen)
}

async fn smallest_job(client: &Client, line: &Line, name: &str, program: &Program) -> Result<JobArgs, SlurmError> {
    let mut translation = translate(client, line, name).await?;
    translation.words.extend_from_slice(&program.words);
    let mut job = translation.parse(&program.command).map_err(in_theirs)?;
    job.attach(program.script.clone())?;
    Ok(job)
}

async fn spec_of(client: &Client, job: &JobArgs) -> Result<v1::JobSpec, SlurmError> {
    let mut spec = job.spec(0, None).map_err(in_theirs)?;
    job.resolve_with_cluster(client, &mut spec).await?;
    add_umask_and_trace(&mut spec);
    Ok(spec)
}

/// The refusal of a submission.
pub fn refused(error: DetailedError) -> SlurmError {
    in_theirs(submission::explain_refusal(error))
}

pub fn in_theirs(failure: Failure) -> SlurmError {
    Failure { message: in_their_words(&failure.message), advice: in_their_words(&failure.advice), ..failure }.into()
}

/// The options of Ares for those that have no counterpart.
async fn own(client: &Client, line: &Line, name: &str) -> Result<Vec<String>, SlurmError> {
    let mut words = ["--rank-variables=off", "--gpu-ids=index"].map(str::to_owned).to_vec();
    if !line.has("job-name") {
        words.push(format!("--name={name}"));
    }
    words.extend(exported(line.value("export").unwrap_or("ALL")));
    for name in ["begin", "deadline"] {
        if let Some(text) = line.value(name) {
            words.push(format!("--{name}={}", point(text)?));
        }
    }
    if let Some(qos) = line.value("qos").filter(|qos| !qos.is_empty()) {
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
    if let Some(names) = line.value("propagate") {
        words.push(format!("--env={LIMITS}={}", propagated_limits(names)?));
    }
    if line
        .options
        .iter()
        .rfind(|option| option.name.ends_with("requeue"))
        .is_some_and(|last| last.name == "no-requeue")
    {
        // Without the retries of `ares submit` too: such a script must not run twice.
        words.extend(["--no-requeue", "--retries=0"].map(str::to_owned));
    }
    GpuBinding::from_line(line)?;
    Distribution::from_line(line)?;
    Ok(words)
}

/// Translates an `--export` value such as `ALL,A=1`. In Slurm, naming variables exports only those.
fn exported(value: &str) -> Vec<String> {
    let words = translation::exported(value);
    let named = words.iter().find_map(|word| word.strip_prefix("--export="));
    let all = match named {
        Some("all") => "all".to_owned(),
        Some(names) if names != "none" => format!("none,{names}"),
        _ => "none".to_owned(),
    };
    let set = words.iter().filter(|word| !word.starts_with("--export=")).cloned();
    std::iter::once(format!("--export={all}")).chain(set).collect()
}

/// Converts a time to the format of Ares's `--begin`.
pub fn point(text: &str) -> Result<String, SlurmError> {
    let at = times::read(text, false).ok_or_else(|| SlurmError::new(format!("Invalid time specification {text}")))?;
    let now = jiff::Timestamp::now();
    Ok(match text.starts_with("now") {
        // The cluster's clock counts.
        true => format!("now+{}s", ((at - now.as_millisecond()) / 1_000).max(1)),
        false => jiff::Timestamp::from_millisecond(at).unwrap_or(now).to_string(),
    })
}

/// The variables that only the submission knows. `words`: the options of Ares.
fn variables(line: &Line, tasks: Option<u32>, words: &[String], has_whole_nodes: bool) -> Vec<(String, String)> {
    let ours = |option: &str, none: &str| {
        let value = words.iter().rev().find_map(|word| word.strip_prefix(option)).unwrap_or(none);
        Some(value.to_owned())
    };
    let number = |value: Option<u32>| value.map(|value| value.to_string());
    let given = |option: &str| line.value(option).map(str::to_owned);
    let mib = |option: &str| Some(size_mib("--mem", line.value(option)?).ok()?.to_string());
    let here = directory::current().map(|here| here.display().to_string()).ok();
    let partition = format!("--label={}=", partitions::LABEL);
    let requested_gpus = ours("--gpus-per-node=", "0").filter(|count| has_whole_nodes && count != "0");
    let slots = || {
        if has_whole_nodes {
            return Some(SLOTS_BY_CORES.to_owned());
        }
        let cores: u32 = ours("--cores=", "")?.parse().ok()?;
        number(cores.checked_div(line.number("cpus-per-task").ok()?.unwrap_or(1)).filter(|slots| *slots > 1))
    };
    let set = [
        ("SLURM_NTASKS", number(tasks)),
        ("SLURM_NPROCS", number(tasks)),
        ("SLURM_NTASKS_PER_NODE", given("ntasks-per-node")),
        ("SLURM_CPUS_PER_TASK", given("cpus-per-task")),
        ("SLURM_GPUS", given("gpus")),
        ("SLURM_GPUS_PER_NODE", given("gpus-per-node")),
        (environment::REQUESTED_GPUS, requested_gpus),
        ("SLURM_GPUS_PER_TASK", given("gpus-per-task")),
        ("SLURM_GPU_BIND", given("gpu-bind")),
        ("SLURM_NTASKS_PER_GPU", given("ntasks-per-gpu")),
        ("SLURM_CPUS_PER_GPU", given("cpus-per-gpu")),
        ("SLURM_MEM_PER_GPU", mib("mem-per-gpu")),
        ("SLURM_MEM_PER_NODE", mib("mem")),
        ("SLURM_MEM_PER_CPU", mib("mem-per-cpu")),
        ("SLURM_NTASKS_PER_CORE", given("ntasks-per-core")),
        ("SLURM_NTASKS_PER_SOCKET", given("ntasks-per-socket")),
        ("SLURM_THREADS_PER_CORE", given("threads-per-core")),
        ("SLURM_HINT", given("hint")),
        ("SLURM_DISTRIBUTION", given("distribution")),
        ("SLURM_JOB_DEPENDENCY", given("dependency")),
        ("SLURM_JOB_LICENSES", given("licenses")),
        ("SLURM_JOB_RESERVATION", given("reservation")),
        ("SLURM_JOB_SEGMENT_SIZE", given("segment")),
        ("SLURM_OVERCOMMIT", line.has("overcommit").then(|| "1".to_owned())),
        (TASK_SLOTS, slots().filter(|_| tasks.is_none())),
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
    let lengths = array.ranges.iter().map(|range| (range.last - range.first).saturating_add(1));
    let count = lengths.fold(0, u32::saturating_add);
    let is_stride = |step: &u32| {
        count as usize == array.ranges.len()
            && array.ranges.windows(2).all(|pair| pair[1].first - pair[0].first == *step)
    };
    let step = array.ranges.get(1).map(|next| next.first - first).filter(is_stride).unwrap_or(1);
    let values = [("MIN", first), ("MAX", last), ("COUNT", count), ("STEP", step)];
    values.map(|(name, value)| (format!("SLURM_ARRAY_TASK_{name}"), value.to_string())).to_vec()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::options::getopt::ParsedOption;

    fn line(options: &[(&'static str, &str)]) -> Line {
        let to_option = |one: &(&'static str, &str)| ParsedOption { name: one.0, value: Some(one.1.to_owned()) };
        Line { options: options.iter().map(to_option).collect(), ..Line::default() }
    }

    #[test]
    fn the_warning_signal_is_moved_to_fit_a_short_time_limit() {
        for (signal, wanted) in [("USR2@90", "USR2@30s"), ("USR1", "USR1@30s"), ("10@20", "10@20s")] {
            let mut words = vec![format!("--signal={signal}"), "--time-limit=1m".to_owned()];
            warn_in_time(&mut words).expect("durations");
            assert_eq!(words[1], format!("--signal={wanted}"));
        }
    }

    #[test]
    fn an_export_list_translates_to_export_and_env_options() {
        assert_eq!(exported("ALL,A=1"), ["--export=all", "--env=A=1"]);
        assert_eq!(exported("All,A='1,2',B=it's,C="), ["--export=all", "--env=A='1,2'", "--env=B=it's", "--env=C="]);
        assert_eq!(exported("A=1"), ["--export=none", "--env=A=1"]);
    }

    #[test]
    fn a_relative_time_translates_to_seconds_from_now() {
        assert!(point("now+1hour").is_ok_and(|text| text == "now+3600s" || text == "now+3599s"));
    }

    #[test]
    fn a_batch_scripts_slurm_variables_reflect_its_submit_options() {
        let options = [("nodes", "2"), ("cpus-per-task", "4"), ("array", "1-9:4")];
        let words = ["--tenant=lab", "--label=partition=gpu"].map(str::to_owned);
        let set: HashMap<String, String> = variables(&line(&options), None, &words, false).into_iter().collect();
        let has = |name: &str| set.get(name).map(String::as_str);
        assert_eq!([has("SLURM_NTASKS"), has("SLURM_CPUS_PER_TASK")], [None, Some("4")]);
        assert_eq!([has("SLURM_ARRAY_TASK_MAX"), has("SLURM_ARRAY_TASK_STEP")], [Some("9"), Some("4")]);
        assert_eq!([has("SLURM_JOB_PARTITION"), has("SLURM_JOB_ACCOUNT")], [Some("gpu"), Some("lab")]);
        assert_eq!(has("SLURM_JOB_QOS"), Some("normal"));
        let uneven = variables(&line(&[("array", "1-2,7")]), None, &[], false);
        assert!(uneven.contains(&("SLURM_ARRAY_TASK_STEP".to_owned(), "1".to_owned())));
    }

    #[test]
    fn a_partition_adds_its_constraint_and_default_time_limit_to_a_job() {
        let mut words = ["--constraint=ssd", "--nodes=1"].map(str::to_owned).to_vec();
        let gpu = v1::Partition {
            name: "gpu".into(),
            constraint: "a100".into(),
            default_limit_ms: 5_400_000,
            ..Default::default()
        };
        within(&mut words, &[&gpu], u64::MAX).expect("no limit is exceeded");
        assert_eq!(words, ["--nodes=1", "--constraint=a100&ssd", "--time-limit=1h30m", "--label=partition=gpu"]);
    }
}
