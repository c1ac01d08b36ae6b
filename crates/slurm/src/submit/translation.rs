//! Fills a job's request from the options of sbatch, salloc or srun.

use api_model::request::{Input, Mount, RankVariables, mail};
use client::connect::calls::read_mode;
use client::job::{JobArgs, check_output_pattern, parse_mount};
use client::job_sources::slurm_site::SiteSettings;
use client::job_sources::slurm_traits::SlurmTraits;
use client::partitions;
use client::values::optional_ms;
use proto::{Client, v1};

use super::draft::{Draft, set};
use super::size::Size;
use super::{environment, resources, segment, timing};
use crate::error::SlurmError;
use crate::options::constraint;
use crate::options::getopt::Line;
use crate::options::values::GpuOptions;
use crate::query::accounts::Accounts;
use crate::query::job_view::{DEFAULT, NORMAL};
use crate::query::{labels, nodes};
use crate::steps::distribution::Distribution;
use crate::steps::gpu_binding::GpuBinding;

/// What runs in the job.
#[derive(Default)]
pub struct Program {
    /// The job's name, unless `--job-name` gives one.
    pub name: String,
    pub command: Vec<String>,
    /// The text of the first word, if that is a script that travels with the job.
    pub script: String,
    pub stdout: Option<String>,
    pub stderr: Option<String>,
    /// The first attempt, too, appends to the output files.
    pub appends: bool,
    pub env: Vec<(String, String)>,
}

/// The draft's job with what the line requests. The program's script is not attached yet.
pub async fn translate(
    client: &Client,
    line: &Line,
    program: &Program,
    mut draft: Draft,
) -> Result<JobArgs, SlurmError> {
    let needs_nodes = line.has("segment") || Size::depends_on_cluster(line)?;
    let (partitions, accounts) = tokio::try_join!(partitions::all(client, needs_nodes), Accounts::load(client))?;
    let chosen = partitions::chosen(&partitions, &line.list("partition"))?;
    let mut machines = if needs_nodes { nodes::all(client).await? } else { Vec::new() };
    machines.retain(|node| chosen.iter().any(|partition| partitions::has(partition, &node.name)));
    let machines: Vec<&v1::Node> = machines.iter().collect();
    let size = Size::derive(line, &machines)?;
    warn_of_rounded_gpus(line, size)?;
    GpuBinding::from_line(line)?;
    Distribution::from_line(line)?;

    let site = SiteSettings::load()?;
    let name = line.value("job-name").unwrap_or(&program.name);
    set!(draft.name = name.to_owned());
    environment::fill_from_submitter(&mut draft, line, &site)?;
    let per_node = resources::fill(&mut draft, line, size)?;
    environment::fill_from_options(&mut draft, line, size.tasks, per_node)?;
    fill_placement(&mut draft, line, size, &machines)?;
    fill_priority(&mut draft, client, line).await?;
    fill_account(&mut draft, client, line, &accounts).await?;
    let is_one_node = size.nodes == Some(1) || line.value("gpus") == Some("1");
    if let Some(text) = line.nonempty("constraint") {
        set!(draft.constraint = constraint::expand(text, is_one_node)?);
    }
    fill_partitions(&mut draft, line, &chosen);
    let limit_ms = fill_time_limit(&mut draft, line, &site)?;
    timing::fill_signals(&mut draft, line, &site, limit_ms)?;
    timing::fill_start(&mut draft, client, line, name).await?;
    fill_supervision(&mut draft, line);
    fill_mail(&mut draft, line)?;
    fill_container(&mut draft, line)?;
    fill_program(&mut draft, line, program)?;
    for (label, value) in labels::of_job(line.value("comment"), size.tasks) {
        draft.add_label(&label, value);
    }
    draft.job.slurm = Some(SlurmTraits { whole_nodes: line.has("exclusive") });
    Ok(draft.job)
}

fn warn_of_rounded_gpus(line: &Line, size: Size) -> Result<(), SlurmError> {
    if let Some((total, nodes)) = GpuOptions::parse(line)?.total.zip(size.nodes)
        && !total.is_multiple_of(nodes)
    {
        let held = u64::from(total).next_multiple_of(nodes.into());
        eprintln!("ares: warning: --gpus={total} is rounded up to {held}, the same number on each of {nodes} nodes");
    }
    Ok(())
}

fn fill_placement(draft: &mut Draft, line: &Line, size: Size, machines: &[&v1::Node]) -> Result<(), SlurmError> {
    if line.nonempty("nodelist").is_some() {
        set!(draft.nodelist = line.list("nodelist"));
    }
    if line.nonempty("exclude").is_some() {
        set!(draft.exclude = line.list("exclude"));
    }
    if let Some(reservation) = line.nonempty("reservation") {
        set!(draft.reservation = reservation.to_owned());
    }
    if line.has("wait-for-nodes") {
        set!(draft.wait_for_nodes = true);
    }
    if let Some(segment) = line.number("segment")?
        && segment::needs_one_switch(segment, size.nodes, machines)?
    {
        set!(draft.topology = "switch:require".to_owned());
    } else if line.value("switches").is_some_and(|count| count.split('@').next() == Some("1")) {
        set!(draft.topology = "switch:prefer".to_owned());
    }
    Ok(())
}

async fn fill_priority(draft: &mut Draft, client: &Client, line: &Line) -> Result<(), SlurmError> {
    const DEFAULT_NICE: i32 = 100;
    if line.options.iter().any(|option| option.name == "nice" && option.value.is_none()) {
        set!(draft.nice = DEFAULT_NICE);
    } else if let Some(nice) = line.parse_number("nice")? {
        set!(draft.nice = nice);
    }
    if let Some(priority) = line.parse_number("priority")? {
        set!(draft.priority = priority);
    }
    let class = priority_class(client, line.value("qos").unwrap_or_default()).await?;
    draft.add_variable("SLURM_JOB_QOS", class.as_deref().unwrap_or(NORMAL));
    if let Some(class) = class {
        if line.has("priority") {
            return Err(SlurmError::new("--priority and --qos are mutually exclusive."));
        }
        set!(draft.priority_class = class);
    }
    Ok(())
}

/// Slurm ignores the case of a QOS, and lists it in lower case. `normal` is the QOS of jobs that name none. In both
/// cases, a class of that exact name wins.
async fn priority_class(client: &Client, qos: &str) -> Result<Option<String>, SlurmError> {
    if qos.is_empty() {
        return Ok(None);
    }
    let lower = qos.to_lowercase();
    if lower == qos && qos != NORMAL {
        return Ok(Some(lower));
    }
    let classes = client.list_priorities(v1::ListPrioritiesRequest { read: read_mode(true) }).await?.priorities;
    if classes.iter().any(|class| class.name == qos) {
        return Ok(Some(qos.to_owned()));
    }
    if lower == NORMAL && classes.iter().all(|class| class.name != NORMAL) {
        return Ok(None);
    }
    Ok(Some(lower))
}

async fn fill_account(draft: &mut Draft, client: &Client, line: &Line, accounts: &Accounts) -> Result<(), SlurmError> {
    let account = match line.value("account") {
        Some(name) => accounts.stored_name(name),
        // The cluster would choose the same account, but SLURM_JOB_ACCOUNT needs it here.
        None => accounts.default_of_caller(client).await?.unwrap_or_default().to_owned(),
    };
    let shown = if account.is_empty() { DEFAULT } else { &account };
    draft.add_variable("SLURM_JOB_ACCOUNT", shown);
    if !account.is_empty() {
        set!(draft.tenant = account.clone());
    }
    Ok(())
}

/// A job that names no partition is sent without one, so that the site's rules can choose it.
fn fill_partitions(draft: &mut Draft, line: &Line, chosen: &[&v1::Partition]) {
    if line.nonempty("partition").is_some() {
        set!(draft.partition = line.list("partition"));
    }
    // The cluster replaces the value by the partitions that it has stored.
    let names: Vec<&str> = chosen.iter().map(|partition| partition.name.as_str()).collect();
    draft.add_variable("SLURM_JOB_PARTITION", names.join(","));
}

/// Returns the requested time limit; 0 for none.
fn fill_time_limit(draft: &mut Draft, line: &Line, site: &SiteSettings) -> Result<u64, SlurmError> {
    if let Some(grace) = &site.kill_grace {
        set!(draft.kill_grace = Input::Value(optional_ms("--kill-grace", grace)?));
    }
    let limit_ms = timing::requested_limit_ms(line)?;
    if line.has("time") {
        set!(draft.time_limit = Input::Value(limit_ms));
    }
    Ok(limit_ms)
}

/// What counts as ready or stalled, and whether the job may run again.
fn fill_supervision(draft: &mut Draft, line: &Line) {
    if let Some(path) = line.value("ready") {
        set!(draft.ready = path.to_owned());
    }
    if let Some(time) = line.value("stall-timeout") {
        set!(draft.stall_timeout = Input::Text(time.to_owned()));
    }
    if let Some(time) = line.value("stall-startup") {
        set!(draft.stall_startup = Input::Text(time.to_owned()));
    }
    if let Some(pattern) = line.value("stall-pattern") {
        set!(draft.stall_pattern = pattern.to_owned());
    }
    if let Some(file) = line.value("stall-file") {
        set!(draft.stall_file = file.to_owned());
    }
    let last = line.options.iter().rfind(|option| ["requeue", "no-requeue"].contains(&option.name));
    if last.is_some_and(|option| option.name == "no-requeue") {
        set!(draft.no_requeue = true);
        // Without the retries of `ares submit` too: such a script must not run twice.
        set!(draft.retries = Some(0));
    }
}

fn fill_mail(draft: &mut Draft, line: &Line) -> Result<(), SlurmError> {
    if let Some(list) = line.value("mail-type") {
        set!(draft.mail_type = mail_types("--mail-type", list)?);
    }
    if let Some(address) = line.nonempty("mail-user") {
        set!(draft.mail_user = address.to_owned());
    }
    Ok(())
}

pub fn mail_types(option: &str, list: &str) -> Result<Vec<String>, SlurmError> {
    let mut types = Vec::new();
    for name in list.split(',') {
        let known = mail::parse_type(name);
        types.push(known.map_err(|advice| SlurmError::new(format!("Invalid {option} {name:?}: {advice}")))?);
    }
    Ok(types)
}

/// The options of pyxis, for a container that the agent provides.
fn fill_container(draft: &mut Draft, line: &Line) -> Result<(), SlurmError> {
    if let Some(image) = line.value("container-image") {
        // `nvcr.io#nvidia/pytorch:24.07-py3`.
        set!(draft.image = image.replacen('#', "/", 1));
    }
    if line.has("container-mounts") {
        let mounts = line.list("container-mounts");
        set!(draft.mount = mounts.iter().map(|text| bind_mount(text).map(Input::Value)).collect::<Result<_, _>>()?);
    }
    if let Some(dir) = line.value("container-workdir") {
        set!(draft.workdir = dir.to_owned());
    }
    Ok(())
}

fn bind_mount(text: &str) -> Result<Mount, SlurmError> {
    let without_flags = job_runtime::mount::Mount::parse(text).ok().and_then(|(mount, _)| mount.as_job_option());
    parse_mount(without_flags.as_deref().unwrap_or(text))
        .map_err(|_| SlurmError::new(format!("--container-mounts {text:?} is not SRC[:DST[:ro]]")))
}

fn fill_program(draft: &mut Draft, line: &Line, program: &Program) -> Result<(), SlurmError> {
    set!(draft.command = program.command.clone());
    set!(draft.rank_variables = Some(RankVariables::Off));
    set!(draft.gpu_ids = "index".to_owned());
    if let Some(indexes) = line.value("array") {
        set!(draft.array = Some(Input::Text(indexes.to_owned())));
    }
    if let Some(dir) = line.value("chdir") {
        set!(draft.chdir = dir.to_owned());
    }
    if let Some(pattern) = &program.stdout {
        check_output_pattern("--output", pattern)?;
        set!(draft.stdout = pattern.clone());
    }
    if let Some(pattern) = &program.stderr {
        check_output_pattern("--error", pattern)?;
        set!(draft.stderr = pattern.clone());
    }
    if program.appends {
        set!(draft.open_mode = "append".to_owned());
    }
    for (name, value) in &program.env {
        draft.add_variable(name, value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api_model::request::format_mount;

    use super::*;
    use crate::commands::sbatch::PROGRAM;
    use crate::options::spellings;

    fn read(options: &str) -> Line {
        spellings::parse(&PROGRAM, options.split_whitespace().map(str::to_owned).collect()).expect("good options")
    }

    #[test]
    fn a_job_is_sent_with_a_partition_only_if_it_names_one() {
        let gpu = v1::Partition { name: "gpu".into(), ..Default::default() };
        for (options, sent) in [("", &[][..]), ("-p gpu", &["gpu"])] {
            let mut draft = Draft::default();
            fill_partitions(&mut draft, &read(options), &[&gpu]);
            assert_eq!(draft.variable("SLURM_JOB_PARTITION"), Some("gpu"));
            assert_eq!(draft.job.request.partition, sent);
        }
    }

    #[test]
    fn repeated_mail_types_and_mounts_add_up() {
        let line = read(
            "--mail-type END --mail-type fail --container-image=nvcr.io#nvidia/cuda:12 --container-mounts=/a:/b:ro \
             --container-mounts=/c --container-workdir /b",
        );
        let mut draft = Draft::default();
        fill_mail(&mut draft, &line).expect("known types");
        fill_container(&mut draft, &line).expect("good mounts");
        let request = draft.job.request;
        assert_eq!(request.mail_type, ["END", "FAIL"]);
        assert_eq!([request.image, request.workdir], ["nvcr.io/nvidia/cuda:12", "/b"]);
        let mounts = request.mount.into_iter().map(|mount| match mount {
            Input::Value(mount) => format_mount(&mount.into()),
            Input::Text(text) => panic!("{text} is not parsed"),
        });
        assert_eq!(mounts.collect::<Vec<_>>(), ["/a:/b:ro", "/c"]);
    }
}
