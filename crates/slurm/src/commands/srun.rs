//! `srun`: runs tasks, as a step of the enclosing job or else as a new job.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use api_model::job_name;
use api_model::request::{Input, RankVariables};
use client::agents::step_access::StepAccess;
use client::agents::step_requests::next_srun_step;
use client::connect::calls::cancel;
use client::connect::follow::Follower;
use client::connect::gate::explain_failure;
use client::connect::{client, runtime, shown_user, user};
use client::global::Global;
use client::job_sources::args::RunArgs;
use client::output;
use client::process::signals::Signals;
use job_runtime::rocm::VISIBLE_DEVICES;
use job_runtime::slurm_env::{compress_counts, hostlist};
use job_runtime::steps::inherited::ProcessState;
use job_runtime::steps::shim_socket::ShimSocket;
use job_runtime::variables::ATTEMPT_DIR;
use proto::v1;

use super::common::COMMON;
use crate::container::standalone::{without_options, wrap_command};
use crate::error::SlurmError;
use crate::format::times::limit_ms;
use crate::mpi::{self, Mpi};
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, ParsedOption, Program, opt};
use crate::options::input_variables;
use crate::options::submit_options::{ALIASES, SHARED};
use crate::options::values::{self, GpuOptions, node_counts, propagated_limits};
use crate::query::states::State;
use crate::steps::allocation::{HOLDS, Holder, granted, running_job, until};
use crate::steps::distribution::Distribution;
use crate::steps::environment::task_environment;
use crate::steps::gpu_binding::GpuBinding;
use crate::steps::inheritance::{inherit, site_variables};
use crate::steps::layout::{AllocatedNode, Gpus, LayoutRequest};
use crate::steps::locks::{LockDir, STEPS_DIR};
use crate::steps::signal::forward_to_tasks;
use crate::steps::tasks::{Sink, Step};
use crate::submit::draft::Draft;
use crate::submit::environment::REQUESTED_GPUS;
use crate::submit::{request, translation};
use crate::{container, stepd};

const ONE_COMMAND: &str = "all tasks run the same command; branch on $SLURM_PROCID";
const BESIDE: &str = "use srun COMMAND & to run a step in the background";
const USE_SBCAST: &str = "copy the program with sbcast first";
const NO_SCRIPTS: &str = "the batch script can run it before and after srun";

const ONE_TASK_STEP: [(&str, &str); 6] = [
    ("SLURM_STEP_ID", "0"),
    ("SLURM_STEPID", "0"),
    ("SLURM_STEP_NUM_NODES", "1"),
    ("SLURM_STEP_NUM_TASKS", "1"),
    ("SLURM_NTASKS", "1"),
    ("SLURM_NPROCS", "1"),
];

const OPTIONS: &[Opt] = &[
    opt("accel-bind", '\0', Value, Idle),
    opt("async", '\0', Nothing, No(BESIDE)),
    opt("bcast", '\0', Perhaps, No(USE_SBCAST)),
    opt("bcast-exclude", '\0', Value, No(USE_SBCAST)),
    opt("compress", '\0', Perhaps, Idle),
    opt("cpu-bind", '\0', Value, Idle),
    opt("disable-status", 'X', Nothing, Idle),
    opt("epilog", '\0', Value, No(NO_SCRIPTS)),
    opt("error", 'e', Value, Yes),
    opt("exact", '\0', Nothing, Yes),
    opt("exclusive", '\0', Perhaps, But("the default inside a job: steps do not share cores")),
    opt("export", '\0', Value, Yes),
    opt("external-launcher", '\0', Perhaps, Yes),
    opt("het-group", '\0', Value, No("there are no heterogeneous jobs")),
    opt("ignore-signals", '\0', Value, No("trap '' SIGNAL before srun")),
    opt("immediate", 'I', Perhaps, But("only for a step of an existing job")),
    opt("input", 'i', Value, But("by default only the first task receives input")),
    opt("interactive", '\0', Nothing, Idle),
    opt("jobid", '\0', Value, Yes),
    opt("kill-on-bad-exit", 'K', Perhaps, Yes),
    opt("label", 'l', Nothing, Yes),
    opt("mem", '\0', Value, But("steps share the job's memory and have no separate limit")),
    opt("mpi", '\0', Value, But("none, pmi2 or pmix; MPI_Comm_spawn is not supported")),
    opt("msg-timeout", '\0', Value, Idle),
    opt("multi-prog", '\0', Nothing, No(ONE_COMMAND)),
    opt("no-allocate", 'Z', Nothing, No("all tasks belong to a job")),
    opt("open-mode", '\0', Value, Yes),
    opt("output", 'o', Value, Yes),
    opt("overlap", '\0', Nothing, Yes),
    opt("parsable", '\0', Nothing, No(BESIDE)),
    opt("preserve-env", 'E', Nothing, Yes),
    opt("prolog", '\0', Value, No(NO_SCRIPTS)),
    opt("propagate", '\0', Perhaps, But("the default is NONE outside a job; tasks on srun's node always inherit")),
    opt("pty", '\0', Perhaps, Yes),
    opt("quit-on-interrupt", '\0', Nothing, Idle),
    opt("relative", 'r', Value, Yes),
    opt("send-libs", '\0', Perhaps, Idle),
    opt("slurmd-debug", '\0', Value, Idle),
    opt("task-epilog", '\0', Value, No(NO_SCRIPTS)),
    opt("task-prolog", '\0', Value, No(NO_SCRIPTS)),
    opt("test-only", '\0', Nothing, No("sbatch --test-only shows when a job would start")),
    opt("threads", 'T', Value, Idle),
    opt("treewidth", '\0', Value, Idle),
    opt("unbuffered", 'u', Nothing, But("passes on incomplete lines, but gives tasks no terminal")),
    opt("verbose", 'v', Nothing, But("prints the job's ID and nodes, and where the tasks start")),
    opt("wait", 'W', Value, Yes),
    opt("wait-for-children", '\0', Nothing, No("a task ends when its main process exits; end the script with wait")),
    opt("whole", '\0', Nothing, Idle),
    opt("x11", '\0', Perhaps, No("there is no X11 forwarding; reach a notebook or a VNC server with ares forward")),
];

pub static PROGRAM: Program = Program {
    name: "srun",
    operands: " COMMAND",
    about: "Runs tasks as a step of the current job, or as a new job.",
    options: &[OPTIONS, SHARED, COMMON],
    aliases: ALIASES,
    variables: input_variables::SRUN,
    runs_a_command: true,
};

/// Options that apply to a step, rather than only to a job.
const OF_STEP: &[&str] = &[
    "chdir",
    "cpus-per-task",
    "distribution",
    "error",
    "export",
    "gpu-bind",
    "gpus-per-task",
    "input",
    "kill-on-bad-exit",
    "label",
    "ntasks-per-gpu",
    "open-mode",
    "output",
    "unbuffered",
    "verbose",
    "wait",
];
/// Options with no equivalent in a job without steps.
const OF_TASKS: [&str; 4] = ["error", "input", "label", "output"];
/// How often a waiting step checks for free resources.
const PLACEMENT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    if line.value("mpi") == Some("list") && line.operands.is_empty() {
        output::data_line(mpi::TYPES);
        return Ok(ExitCode::SUCCESS);
    }
    if line.operands.is_empty() {
        return Err(SlurmError::new("No command given to execute."));
    }
    let line = container::with_input_variables(line)?;
    validate(&line)?;
    let named = line.value("jobid").map(str::to_owned).or_else(|| variable("SLURM_JOB_ID"));
    let named = match named.map_or_else(job_of_ares, |named| Ok(Some(named)))? {
        Some(named) => named,
        None if line.has("immediate") => {
            return Err(SlurmError::new("--immediate is only supported inside a job: press Ctrl-C to stop waiting"));
        }
        None if is_image_job(&line) => return by_run(&line, global),
        None if line.has("pty") => return by_run(&wrap_command(&line)?, global),
        None => return runtime()?.block_on(alone(&line, global)),
    };
    let job_id = named.parse().map_err(|_| SlurmError::new(format!("Invalid job id: {named}")))?;
    in_job(&line, job_id, global)
}

/// Runs the tasks as a step of a running job.
fn in_job(line: &Line, job_id: u64, global: &Global) -> Result<ExitCode, SlurmError> {
    let is_this_job = |name: &str| variable(name).is_some_and(|id| id == job_id.to_string());
    let is_inside = is_this_job("ARES_JOB_ID");
    let own_node = variable("ARES_NODE").filter(|_| is_inside);
    // A job on one node needs neither the replicas nor the agent. The caller of --jobid may have any variables.
    let has_one_node = variable("SLURM_JOB_NUM_NODES").or_else(|| variable("ARES_NODES")).as_deref() == Some("1");
    let is_self_contained = is_inside && has_one_node && !line.has("jobid") && shim_of_rank(0).is_some();
    let job = if is_self_contained { None } else { Some(running_job(job_id, global)?) };
    let places = job.as_ref().map_or_else(|| vec![here()], |job| places_of(job, own_node.as_deref()));
    let own_rank = places.iter().find(|place| place.is_here).map(|place| place.rank);

    let wrapped = line.has("pty").then(|| wrap_command(line)).transpose()?;
    let (line, layout, places) = match &wrapped {
        Some(line) => (line, shell_layout(line, &places)?, places),
        None => {
            let layout = wanted(line, places.len())?;
            if let Some((nodes, tasks)) = layout.nodes.zip(layout.tasks).filter(|(nodes, tasks)| nodes > tasks) {
                eprintln!("srun: Warning: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}");
            }
            let job_variable = |name: &str| variable(name).filter(|_| is_this_job("SLURM_JOB_ID"));
            let places = with_default_gpus(places, &layout, job.as_ref(), job_variable);
            (line, layout, places)
        }
    };
    // The first node counts the steps. An srun there reads the counter itself.
    let number = match &job {
        Some(job) if own_rank != Some(0) => {
            let follower = Follower::new(&client(global)?, global).answered();
            runtime()?.block_on(async { next_srun_step(&follower, &StepAccess::ask(&follower, job).await.ok()?).await })
        }
        _ => None,
    };
    let mut step = step(line, layout, (job_id, number), &places)?;
    step.shim = own_rank.and_then(shim_of_rank);
    step.is_shell = line.has("pty");
    step.is_visitor = !is_inside && variable(STEPS_DIR).is_none();
    step.is_recorded = !step.is_visitor || number.is_some();
    // As for the job's own output, a restart must not erase what the earlier attempts wrote.
    let attempt = job.as_ref().map(|job| job.attempt).or_else(|| variable("ARES_ATTEMPT")?.parse().ok());
    step.keeps_earlier_attempts = !line.has("open-mode") && attempt.is_some_and(|attempt| attempt > 1);
    let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    if step.is_shell && (has_terminal || step.parts.iter().all(|part| step.shim_of(part).is_none())) {
        return Err(step.terminal_command()?.exec().into());
    }
    if let Some(job) = &job {
        let may_be_foreign = !is_inside && line.has("jobid") && !typed(line).iter().any(|it| it.name == "export");
        if may_be_foreign && runtime()?.block_on(shown_user(&client(global)?))? != job.user {
            // The tasks run as the job's user, who could read the caller's secrets.
            eprintln!("srun: job {job_id} is {}'s, so your variables are not exported", job.user);
            step.env.retain(|name, _| std::env::var_os(name).is_none());
        }
        inherit(&mut step, line, job, own_node.as_deref())?;
    }
    forward_to_tasks(&step, global)?;
    // The command of --pty sets up its container itself.
    let code = if step.is_shell { step.run()? } else { stepd::run_step(step, line)? };
    Ok(ExitCode::from(code))
}

/// The shim of a rank on this node, for an srun inside its job.
fn shim_of_rank(rank: u32) -> Option<ShimSocket> {
    ShimSocket::find(&Path::new(&variable(ATTEMPT_DIR)?).join(rank.to_string()))
}

/// The checks that need no job. sbatch also applies them to the srun calls in a script.
pub fn validate(line: &Line) -> Result<(), SlurmError> {
    if line.operands.iter().any(|word| word == ":") {
        return Err(SlurmError::new("heterogeneous steps (:) are not supported: start each part with its own srun"));
    }
    Distribution::from_line(line)?;
    Mpi::parse(line)?;
    container::Options::parse(line)?;
    GpuBinding::from_line(line)?;
    line.value("propagate").map(propagated_limits).transpose()?;
    wanted(line, 1).map(drop)
}

/// The job that srun is called in, if that was submitted without Slurm's variables. A job of its own would run beside the
/// GPUs that this one holds.
fn job_of_ares() -> Result<Option<String>, SlurmError> {
    let Some(job_id) = variable("ARES_JOB_ID") else { return Ok(None) };
    if ["ARES_NODES", "WORLD_SIZE"].into_iter().filter_map(variable).any(|count| count != "1") {
        return Err(SlurmError::new(format!(
            "job {job_id} runs its command several times, and each would start all tasks: remove srun, or submit \
             the script with sbatch"
        )));
    }
    Ok(Some(job_id))
}

/// The node of a single-node job.
fn here() -> AllocatedNode {
    let cores = variable("SLURM_CPUS_ON_NODE").and_then(|cores| cores.parse().ok());
    let cores = cores.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32));
    AllocatedNode { name: variable("ARES_NODE").unwrap_or_default(), rank: 0, cores, gpus: gpus(), is_here: true }
}

/// The GPUs of the job on this machine.
fn gpus() -> Vec<String> {
    // The script may have changed CUDA_VISIBLE_DEVICES.
    let devices = if variable("SLURM_JOB_START_TIME").is_some() { "SLURM_JOB_GPUS" } else { "CUDA_VISIBLE_DEVICES" };
    let listed = [VISIBLE_DEVICES, devices].into_iter().find_map(variable).unwrap_or_default();
    listed.split(',').filter(|gpu| !gpu.is_empty()).map(str::to_owned).collect()
}

/// `own`: the node of the job that srun runs on.
fn places_of(job: &v1::Job, own: Option<&str>) -> Vec<AllocatedNode> {
    let place = |part: &v1::PlacedPart| {
        let is_here = own == Some(part.node.as_str());
        let there = 0..part.gpu_slots.len() / part.ranks.max(1) as usize;
        let gpus = if is_here { gpus() } else { there.map(|place| format!("{}.gpu{place}", part.node)).collect() };
        AllocatedNode { name: part.node.clone(), rank: part.first_rank, cores: part.cores.max(1), gpus, is_here }
    };
    job.parts.iter().map(place).collect()
}

/// A step that requests no GPUs sees as many as the job's variables state, which may be fewer than the job holds.
fn with_default_gpus(
    mut places: Vec<AllocatedNode>,
    layout: &LayoutRequest,
    job: Option<&v1::Job>,
    job_variable: impl Fn(&str) -> Option<String>,
) -> Vec<AllocatedNode> {
    // Some scripts use these names for a list of indexes.
    let request = |name: &str| job_variable(name).filter(|value| !value.contains(','));
    let count = |name: &str| request(name).map(|value| values::gpus(&value).1 as usize);
    let per_node = count("SLURM_GPUS_PER_NODE").or(count(REQUESTED_GPUS)).or_else(|| part_of_total(job?));
    if let Some(count) = per_node.or(count("SLURM_GPUS")).filter(|_| layout.gpus == Gpus::Any) {
        places.iter_mut().for_each(|place| place.gpus.truncate(count));
    }
    places
}

/// For an exclusive job that requested a total of GPUs, how many of those are on each node.
fn part_of_total(job: &v1::Job) -> Option<usize> {
    let shape = job.spec.as_ref()?.shape.as_ref().filter(|shape| shape.whole_nodes && shape.nodes == 0)?;
    (shape.gpus_per_rank as usize).checked_div(job.parts.len())
}

/// Waits for free cores and GPUs. Without a `number`, the step takes the next one beside its locks.
fn step(
    line: &Line,
    wanted: LayoutRequest,
    (job_id, number): (u64, Option<u32>),
    places: &[AllocatedNode],
) -> Result<Step, SlurmError> {
    let locks = LockDir::here()?;
    let (mut has_warned, patience, since) = (false, patience(line)?, Instant::now());
    let (number, parts) = loop {
        let counter = locks.lock()?;
        if let Some(parts) = wanted.place(places, &locks)? {
            break (number.map_or_else(|| counter.take_number(), Ok)?, parts);
        }
        drop(counter);
        if patience.is_some_and(|patience| since.elapsed() >= patience) {
            return Err(SlurmError::new(format!("Unable to create step for job {job_id}: Requested nodes are busy")));
        }
        if !std::mem::replace(&mut has_warned, true) {
            eprintln!("srun: Job {job_id} step creation temporarily disabled, retrying (Requested nodes are busy)");
        }
        std::thread::sleep(PLACEMENT_RETRY_INTERVAL);
    };
    for part in parts.iter().filter(|_| line.has("verbose")) {
        eprintln!("srun: launching StepId={job_id}.{number} on host {}, {} tasks", part.place.name, part.tasks);
    }
    let sink = |name: &str| line.value(name).map(Sink::read);
    let limit = line.value("time").map(|text| limit_ms("--time", text)).transpose()?.map(Duration::from_millis);
    let is_exact =
        line.has("cpus-per-task") || (line.has("exact") || line.has("exclusive")) && !line.has("cpus-per-gpu");
    let typed_name =
        typed(line).iter().rfind(|option| option.name == "job-name").and_then(|option| option.value.clone());
    let step = Step {
        job_id,
        number,
        name: typed_name.unwrap_or_else(|| job_name(line).to_owned()),
        shim: None,
        process: ProcessState::current(),
        command: line.operands.clone(),
        wrappers: Vec::new(),
        env: task_environment(line)?,
        distribution: Distribution::from_line(line)?,
        cpus_per_task: is_exact.then_some(wanted.cpus),
        preserves_counts: line.has("preserve-env"),
        dir: line.value("chdir").map_or_else(std::env::current_dir, std::path::absolute)?,
        gpus: wanted.gpus,
        binding: GpuBinding::from_line(line)?,
        overlaps: wanted.overlaps,
        remote_setup: Vec::new(),
        keeps_node_rank: true,
        buffers_lines: !line.has("unbuffered") && parts.iter().map(|part| part.tasks).sum::<u32>() > 1,
        parts,
        stdin: sink("input").unwrap_or(Sink::OfTask(0)),
        stdout: sink("output").unwrap_or_default(),
        stderr: sink("error"),
        appends: line.value("open-mode").is_some_and(|mode| mode.starts_with('a')),
        keeps_earlier_attempts: false,
        labelled: line.has("label"),
        is_shell: false,
        is_visitor: false,
        names_job: line.has("jobid"),
        is_recorded: true,
        access: None,
        ends_together: line.value("kill-on-bad-exit").is_some_and(|value| value != "0"),
        exit_wait: line.number("wait")?.filter(|wait| *wait > 0).map(|wait| Duration::from_secs(wait.into())),
        limit: limit.filter(|limit| !limit.is_zero()),
    };
    step.check_binding()?;
    Ok(step)
}

/// How long `--immediate` lets a step wait for resources.
fn patience(line: &Line) -> Result<Option<Duration>, SlurmError> {
    let seconds = if line.value("immediate") == Some("") { Some(0) } else { line.number("immediate")? };
    Ok(seconds.map(|seconds| Duration::from_secs(seconds.into())))
}

/// The options from the command line, without those from the environment.
fn typed(line: &Line) -> &[ParsedOption] {
    line.options.get(line.inherited..).unwrap_or_default()
}

fn wanted(line: &Line, job_nodes: usize) -> Result<LayoutRequest, SlurmError> {
    let list = |name: &str| {
        let named = line.value(name).unwrap_or_default();
        vocabulary::hostlist::expand(named, 100_000)
            .ok_or_else(|| SlurmError::new(format!("'{named}' invalid entry for --{name}")))
    };
    let is_typed = |name: &str| typed(line).iter().any(|parsed| parsed.name == name);
    let options = GpuOptions::parse(line)?;
    let gpus = match (options.total, options.per_node, options.per_task) {
        (None, None, _) if line.value("gres") == Some("none") => Gpus::Hidden,
        (Some(0), ..) | (None, Some(0), _) | (None, None, Some(0)) => Gpus::Hidden,
        (Some(total), ..) => Gpus::Total(total),
        (_, Some(all), _) => Gpus::OfNode(all),
        (.., Some(each)) => match variable("SLURM_GPUS_PER_NODE").filter(|_| !is_typed("gpus-per-task")) {
            Some(of_job) => Gpus::OfNode(values::gpus(&of_job).1),
            None => Gpus::OfTask(each),
        },
        _ => Gpus::Any,
    };
    let counts = node_counts(line)?;
    let nodes = counts.iter().rfind(|count| **count as usize <= job_nodes).or(counts.first()).copied();
    // The job's own node count is only an upper bound for its steps.
    let is_narrowed = ["nodelist", "exclude", "relative", "jobid"].into_iter().any(is_typed);
    let nodes = nodes.filter(|count| is_typed("nodes") || (*count as usize) < job_nodes && !is_narrowed);
    // A step that sets its own tasks per node does not inherit the job's task count.
    let tasks = line
        .number("ntasks")?
        .filter(|_| is_typed("ntasks") || !is_typed("ntasks-per-node") && !line.has("ntasks-per-gpu"));
    let on_node = line.number("ntasks-per-node")?.filter(|_| is_typed("ntasks-per-node") || !is_typed("ntasks"));
    Ok(LayoutRequest {
        nodes,
        tasks,
        on_node,
        per_gpu: line.number("ntasks-per-gpu")?,
        cpus: line.number("cpus-per-task")?.or_else(|| inherited_cpus(line)).unwrap_or(1),
        gpus,
        named: list("nodelist")?,
        without: list("exclude")?,
        skipped: line.number("relative")?.map(|count| count as usize),
        overlaps: line.has("overlap") || line.has("external-launcher"),
    })
}

/// The job's cores per task. Only on request, since scripts rely on plain steps running side by side.
fn inherited_cpus<T: std::str::FromStr>(line: &Line) -> Option<T> {
    variable("SLURM_CPUS_PER_TASK").filter(|_| line.has("exact") || line.has("exclusive"))?.parse().ok()
}

/// The layout of `--pty`: one task beside the other steps, by default on srun's own node.
fn shell_layout(line: &Line, places: &[AllocatedNode]) -> Result<LayoutRequest, SlurmError> {
    let mut named = wanted(line, places.len())?.named;
    if named.is_empty() {
        named.extend(places.iter().filter(|place| place.is_here).map(|place| place.name.clone()));
    }
    Ok(LayoutRequest { tasks: Some(1), named, overlaps: true, ..LayoutRequest::default() })
}

/// The name of the job for this command.
fn job_name(line: &Line) -> &str {
    job_name::file_name(&line.operands[0]).unwrap_or(job_name::FALLBACK)
}

/// The line's command as the program of a job.
fn program(line: &Line) -> translation::Program {
    translation::Program { name: job_name(line).to_owned(), command: line.operands.clone(), ..Default::default() }
}

/// Runs the tasks as the one step of a job of their own, which ends with them and with srun.
async fn alone(line: &Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let client = client(global)?;
    let failed = |fault: SlurmError| fault.with_context("Unable to allocate resources");
    let holder = translation::Program { script: HOLDS.to_owned(), ..program(line) };
    let spec = request::described(&client, &without_options(line), &holder, global).await.map_err(failed)?;
    let mut signals = Signals::unless_nohup()?;
    let request = v1::SubmitJobRequest::new(spec.clone(), user());
    let reply = signals.outlast(client.submit_job(request)).await?.map_err(|error| failed(request::refused(error)))?;
    let (job_id, follower) = (reply.job_id, Follower::new(&client, global).answered());
    client::messages::accepted::print_warning("srun", &reply.warning);
    client::job::mail::no_program_warning(&reply, &spec).iter().for_each(|warning| eprintln!("srun: {warning}"));
    let mut running = std::pin::pin!(run_within(line, &spec, &follower, job_id));
    let code = tokio::select! {
        ended = &mut running => {
            // After a failure, or a preemption, the job would wait for tasks that do not come.
            if !matches!(ended, Ok((_, true))) {
                cancel(&client, job_id, user()).await?;
            }
            return Ok(ExitCode::from(ended?.0));
        }
        code = signals.next() => code,
    };
    eprintln!("srun: Cancelling job {job_id}");
    cancel(&client, job_id, user()).await?;
    tokio::select! {
        _ = running => {}
        _ = signals.next() => {}
    }
    Ok(ExitCode::from(code))
}

/// Returns the tasks' exit code, and whether the job has ended.
async fn run_within(
    line: &Line,
    spec: &v1::JobSpec,
    follower: &Follower,
    job_id: u64,
) -> Result<(u8, bool), SlurmError> {
    let mut was_queued = false;
    let on_delay = |reason: Option<String>| {
        was_queued = !line.has("quiet");
        if was_queued {
            eprintln!("srun: job {job_id} queued and waiting for resources");
            reason.iter().for_each(|reason| eprintln!("srun: {reason}"));
        }
    };
    let job = granted(follower, job_id, on_delay).await?;
    if was_queued {
        eprintln!("srun: job {job_id} has been allocated resources");
    }
    if line.has("verbose") {
        let nodes = hostlist(job.parts.iter().map(|part| part.node.as_str()));
        let cores = compress_counts(&job.parts.iter().map(|part| part.cores).collect::<Vec<_>>());
        eprintln!("srun: jobid {job_id}: nodes({}):`{nodes}', cpu counts: {cores}", job.parts.len());
    }
    let access = StepAccess::ask(follower, &job).await?;
    // First, since a process that joins the job's cgroup keeps its node from forking for milliseconds.
    let number = next_srun_step(follower, &access).await;
    let holder = Holder::keep(job_id, &access)?;
    let submitted = spec.body.iter().flat_map(|body| &body.env).filter(|(name, _)| name.starts_with("SLURM_"));
    let mut submitted: BTreeMap<String, String> =
        submitted.map(|(name, value)| (name.clone(), value.clone())).collect();
    submitted.insert("SLURM_JOB_NAME".to_owned(), spec.name.clone());
    let line = of_step(line, &submitted);
    let layout = wanted(&line, job.parts.len())?;
    let places = with_default_gpus(places_of(&job, None), &layout, Some(&job), |name| submitted.get(name).cloned());
    let mut step = step(&line, layout, (job_id, number), &places)?;
    step.access = Some(access);
    step.name.clone_from(&spec.name);
    step.env.extend(submitted);
    step.env.extend(site_variables(&job, spec));
    inherit(&mut step, &line, &job, None)?;
    let (tell, ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || tell.send(stepd::run_step(step, &line)));
    let code = ended.await.map_err(|_| SlurmError::new("lost track of the step's tasks"))??;
    holder.end(code);
    let job = until(follower, job_id, |now| now.token != job.token).await?;
    if !matches!(State::from_job(&job), State::Completed | State::Failed) {
        let how = if job.result.is_some() { State::from_job(&job).name() } else { "its allocation was revoked" };
        eprintln!("srun: error: job {job_id} has ended: {how}");
    }
    Ok((code, job.result.is_some()))
}

/// The step's command line: without the job-level options, and with the submitted task count.
fn of_step(line: &Line, submitted: &BTreeMap<String, String>) -> Line {
    let is_for_step = |name: &str| OF_STEP.contains(&name) || name == "mpi" || container::is_option(name);
    let mut options: Vec<_> = line.options.iter().filter(|option| is_for_step(option.name)).cloned().collect();
    options
        .extend(submitted.get("SLURM_NTASKS").map(|count| ParsedOption { name: "ntasks", value: Some(count.clone()) }));
    Line { options, inherited: 0, ..line.clone() }
}

/// Whether the line describes a single task in an image that the agent's container engine can provide.
fn is_image_job(line: &Line) -> bool {
    let is_one = |name: &str| line.value(name).is_none_or(|count| count == "1");
    let needs_step = |name: &str| OF_TASKS.contains(&name) || name == "mpi" && Mpi::parse(line) != Ok(None);
    let is_plain = !typed(line).iter().any(|parsed| needs_step(parsed.name));
    let is_single = line.has("pty") || is_plain && ["nodes", "ntasks", "ntasks-per-node"].into_iter().all(is_one);
    is_single && line.has("container-image") && container::suits_agent(line)
}

/// Runs one task that has this terminal or an image as the only process of a job, as `ares run` does.
fn by_run(line: &Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let client = client(global)?;
    let pty = line.has("pty");
    let mut job = runtime()?.block_on(translation::translate(&client, line, &program(line), Draft::default()))?;
    // With a total of GPUs or a share of one, the cluster chooses the nodes.
    let names_one_node = job.request.nodes == 1 && job.request.gpus.is_empty();
    if !pty {
        job.request.rank_variables = Some(RankVariables::On);
    } else if names_one_node {
        // The shell is a step of one task, but frameworks must not take it for a rank. Later values win.
        let step = ONE_TASK_STEP.map(|(name, value)| Input::Value((name.to_owned(), value.to_owned())));
        job.request.env.splice(..0, step);
    }
    let args = RunArgs { quiet: true, pty, all_ranks: false, forward: Vec::new(), job };
    let ended = client::commands::jobs::run::run(args, global.clone());
    Ok(ended.unwrap_or_else(|failure| explain_failure(failure).report()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &str) -> Line {
        PROGRAM.read(words.split(' ').map(str::to_owned)).expect("good options")
    }

    #[test]
    fn srun_options_translate_to_a_layout_request() {
        let any = LayoutRequest { cpus: 1, ..LayoutRequest::default() };
        for (words, expected) in [
            ("hostname", any.clone()),
            (
                "-N1 -n1 -w n[02] hostname -n",
                LayoutRequest { nodes: Some(1), tasks: Some(1), named: vec!["n02".into()], ..any.clone() },
            ),
            ("--ntasks-per-node=2 -c4 x", LayoutRequest { on_node: Some(2), cpus: 4, ..any.clone() }),
            ("--gres=gpu:a100:2 --overlap x", LayoutRequest { gpus: Gpus::OfNode(2), overlaps: true, ..any.clone() }),
            ("-N 2 --gpus=8 x", LayoutRequest { nodes: Some(2), gpus: Gpus::Total(8), ..any.clone() }),
            ("-n 4 --gpus-per-task 1 x", LayoutRequest { tasks: Some(4), gpus: Gpus::OfTask(1), ..any.clone() }),
        ] {
            assert_eq!(wanted(&read(words), 4), Ok(expected), "{words}");
        }
    }

    #[test]
    fn tasks_get_variables_named_in_export_even_with_export_none() {
        let env = task_environment(&read("--export=NONE,A=1 -c 2 x")).unwrap();
        assert_eq!((env["A"].as_str(), env["SLURM_CPUS_PER_TASK"].as_str()), ("1", "2"));
        assert!(env.contains_key("PATH") && task_environment(&read("x")).unwrap().len() >= env.len() - 2);
    }
}
