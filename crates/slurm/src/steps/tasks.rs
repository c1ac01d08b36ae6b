//! The tasks of a step: processes of srun on its own machine, and on others what `ares exec` starts there.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, create_dir_all};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use client::agents::signal::{LINE_BUFFERED, STANDS_IN, SignalTarget, exec_command};
use client::exit::TERMINATED;
use job_runtime::gpu_claims::Claim;
use job_runtime::huge_pages;
use job_runtime::node_defaults::NodeDefaults;
use job_runtime::output_pattern::expand_pattern;
use job_runtime::rocm::VISIBLE_DEVICES;
use job_runtime::signal_notice;
use job_runtime::slurm_env::{FIRST_NODE_ADDRESS, compress_counts, hostlist};
use job_runtime::step_marker::{Origin, StepMarker};
use job_runtime::steps::{PREFERRED, gpu_variables};
use job_runtime::task_log::{self, Recorder, TaskExit};
use job_runtime::task_setup::SHARED_GPUS;
use job_runtime::variables::ATTEMPT_DIR;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

use super::distribution::Distribution;
use super::gpu_binding::GpuBinding;
use super::layout::{Gpus, NodeTasks};
use super::leftovers::Leftovers;
use super::relay::Relay;
use super::signal::{SAVE_SIGNALS, description, handles_sigterm, send, terminate};
use crate::error::SlurmError;
use crate::sync::unpoisoned;

/// Variables of one machine or process, which must not follow a task to another one.
const OF_MACHINE: [&str; 11] = [
    "CUDA_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "NODE_RANK",
    "OLDPWD",
    "PWD",
    "SLURM_GPUS_ON_NODE",
    "SLURM_JOB_GPUS",
    "SLURM_STEP_GPUS",
    "TMPDIR",
    "_",
];
const COUNTS: [&str; 4] = ["SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NNODES", "SLURM_TASKS_PER_NODE"];
/// From SIGTERM to SIGKILL for local tasks that srun ends, unless the job's grace period is longer.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Nodes stop a job at slightly different times. srun waits this long for its own notice before it reacts to an exit.
const STOP_SKEW: Duration = Duration::from_secs(2);

/// Each takes up to five file descriptors, and the usual limit is 1,024.
const MAX_RECORDED_LOCAL_TASKS: u32 = 128;

/// Reaches [`Step::wait`] from the signal thread, once tasks are being started.
static EVENTS: Mutex<Option<mpsc::Sender<Event>>> = Mutex::new(None);

/// Where the tasks' output goes, or their input comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Sink {
    /// srun's own stream.
    #[default]
    Own,
    /// srun's stream, for one task only.
    OfTask(u32),
    Nowhere,
    /// By a pattern, with `%t` for the task.
    File(String),
}

impl Sink {
    pub fn read(text: &str) -> Self {
        match text {
            "all" => Self::Own,
            "none" => Self::Nowhere,
            text => text.parse().map_or_else(|_| Self::File(text.to_owned()), Self::OfTask),
        }
    }
}

#[derive(Debug)]
pub struct Step {
    pub job_id: u64,
    pub number: u32,
    pub command: Vec<String>,
    /// For each node, the words before the command.
    pub wrappers: Vec<Vec<String>>,
    /// The tasks' variables, beside those of each one.
    pub env: BTreeMap<String, String>,
    pub dir: PathBuf,
    pub gpus: Gpus,
    pub binding: GpuBinding,
    pub distribution: Distribution,
    /// `None`: the tasks may use all of the job's cores.
    pub cpus_per_task: Option<u32>,
    /// The tasks see the job's [`COUNTS`], not the step's.
    pub preserves_counts: bool,
    /// It shares its GPUs with other steps.
    pub overlaps: bool,
    /// Variables of [`job_runtime::task_setup`] for tasks on other nodes.
    pub remote_setup: Vec<(&'static str, String)>,
    /// The user has set NODE_RANK.
    pub keeps_node_rank: bool,
    pub parts: Vec<NodeTasks>,
    pub stdin: Sink,
    pub stdout: Sink,
    /// `None`: as stdout.
    pub stderr: Option<Sink>,
    pub appends: bool,
    pub labelled: bool,
    /// Only complete lines are written, so that those of different tasks do not mix.
    pub buffers_lines: bool,
    /// Its tasks appear in `ares why` and `ares logs`.
    pub is_recorded: bool,
    /// One task that fails ends the others.
    pub ends_together: bool,
    /// `--wait`: how long other tasks may run after the first exits.
    pub exit_wait: Option<Duration>,
    /// The step's time limit.
    pub limit: Option<Duration>,
}

/// One task's place in the step.
struct Task<'a> {
    part: &'a NodeTasks,
    node: usize,
    rank: u32,
    local: u32,
}

enum Event {
    TaskExit {
        rank: u32,
        status: io::Result<ExitStatus>,
        recorder: Option<Arc<Recorder>>,
    },
    /// srun got SIGTERM.
    Terminate,
}

type Running = (Child, Relay, Option<Arc<Recorder>>);

impl Step {
    /// From now on SIGUSR1, SIGUSR2 and SIGTERM for srun go to its tasks, unless the shims have already delivered them.
    /// They are blocked rather than caught, so that a shim does not take srun for a process with work to save. Call this
    /// while there is no other thread.
    pub fn pass_signals_on(&self) -> io::Result<()> {
        let signals = Signal::SIGUSR1 | Signal::SIGUSR2 | Signal::SIGTERM;
        signals.thread_block()?;
        signal_notice::listen()?;
        let (job_id, whom) = (self.job_id, SignalTarget::StepHandlers(self.number));
        let ranks: Vec<u32> = self.parts.iter().map(|part| part.place.rank).collect();
        thread::spawn(move || {
            while let Ok(signal) = signals.wait() {
                if signal_notice::repeats_warning(signal) {
                    continue;
                }
                if signal == Signal::SIGTERM {
                    if unpoisoned(EVENTS.lock()).as_ref().is_none_or(|events| events.send(Event::Terminate).is_err()) {
                        std::process::exit(TERMINATED.into());
                    }
                } else if signal_notice::stop_signal() != Some(signal) {
                    // An unreachable node must not delay the others.
                    for &rank in &ranks {
                        thread::spawn(move || match send(job_id, rank, signal.as_str(), whom) {
                            Ok(0) => {
                                eprintln!("srun: warning: found no task that handles {signal} on node rank {rank}")
                            }
                            Ok(_) => {}
                            Err(error) => eprintln!("{}", error.lines("srun")),
                        });
                    }
                }
            }
        });
        Ok(())
    }

    /// Runs the tasks, and returns the highest exit code.
    pub fn run(&self) -> Result<u8, SlurmError> {
        // If srun is killed, the kernel releases its claims while its tasks still run. The next holder finds the note.
        let claims = || self.parts.iter().filter(|part| part.place.is_here).flat_map(|part| &part.claims);
        let leave_note = |note: &str| claims().for_each(|claim| _ = claim.leave_note(note));
        let notes = claims().flat_map(Claim::notes).collect();
        // Before the wait, so that it is not repeated if this srun is killed too.
        leave_note(&Leftovers::new(self.marker()).note());
        Leftovers::await_abandoned(&notes, self.grace_period());
        self.run_tasks().inspect(|_| leave_note(""))
    }

    fn run_tasks(&self) -> Result<u8, SlurmError> {
        let tasks = self.tasks();
        let (ended, endings) = mpsc::channel();
        *unpoisoned(EVENTS.lock()) = Some(ended.clone());
        let mut running: BTreeMap<u32, Pid> = BTreeMap::new();
        let mut inputs = Vec::new();
        for task in &tasks {
            let (mut child, relay, recorder) = self.start(task, &tasks).map_err(|fault| {
                running.values().for_each(|pid| _ = terminate(*pid));
                fault.with_context(&format!("task {}: {}", task.rank, self.command[0]))
            })?;
            inputs.extend(child.stdin.take());
            running.insert(task.rank, Pid::from_raw(child.id() as i32));
            let (ended, rank) = (ended.clone(), task.rank);
            thread::spawn(move || {
                let status = child.wait();
                // Flush the task's output before reporting its exit.
                let is_written = relay.finish();
                // The task never saw the write error, and `srun cmd >result` must not succeed on a full disk.
                let failure = ExitStatus::from_raw(1 << 8);
                let status = status.map(|status| if status.success() && !is_written { failure } else { status });
                ended.send(Event::TaskExit { rank, status, recorder })
            });
        }
        drop(ended);
        if !inputs.is_empty() {
            thread::spawn(move || hand_out(io::stdin(), inputs));
        }
        Ok(self.wait(&tasks, &endings, running))
    }

    fn wait(&self, tasks: &[Task<'_>], endings: &mpsc::Receiver<Event>, mut running: BTreeMap<u32, Pid>) -> u8 {
        /// The longest wait of one call.
        const WAIT_TIMEOUT: Duration = Duration::from_secs(3_600);
        let skew = if self.parts.iter().all(|part| part.place.is_here) { Duration::ZERO } else { STOP_SKEW };
        let (mut highest, mut is_terminating, mut was_signalled) = (0, false, false);
        let mut leftovers = Leftovers::new(self.marker());
        let mut deadline = self.limit.map(|limit| Instant::now() + limit);
        while !running.is_empty() {
            let left = deadline.map_or(WAIT_TIMEOUT, |at| at.saturating_duration_since(Instant::now()));
            match endings.recv_timeout(left.min(WAIT_TIMEOUT)) {
                Ok(Event::TaskExit { rank, status, recorder }) => {
                    running.remove(&rank);
                    if let (Some(recorder), Ok(status)) = (recorder, &status) {
                        let (code, signal) = (status.code().unwrap_or(0), status.signal().unwrap_or(0).unsigned_abs());
                        let stopped = is_terminating || signal_notice::stop_signal().is_some();
                        recorder.exit(TaskExit { code, signal, stopped });
                    }
                    let code = self.report_failure(tasks, rank, status);
                    highest = highest.max(code);
                    was_signalled |= SAVE_SIGNALS.into_iter().any(|signal| code == 128 + signal as u8);
                    let exit_wait = if code != 0 && self.ends_together { Some(Duration::ZERO) } else { self.exit_wait };
                    let at =
                        exit_wait.filter(|_| !is_terminating).map(|exit_wait| Instant::now() + exit_wait.max(skew));
                    deadline = deadline.into_iter().chain(at).min();
                }
                Ok(Event::Terminate) => {
                    highest = highest.max(TERMINATED);
                    match signal_notice::stop_signal() {
                        _ if is_terminating => {}
                        None => deadline = Some(Instant::now()),
                        // So far, the shim has signalled only the processes that handle its signal.
                        Some(stop) => {
                            let others =
                                running.values().filter(|pid| stop != Signal::SIGTERM || !handles_sigterm(**pid));
                            others.for_each(|pid| _ = kill(*pid, Signal::SIGTERM));
                            is_terminating = true;
                        }
                    }
                }
                // The shims have signalled the tasks, and enforce the grace period.
                Err(mpsc::RecvTimeoutError::Timeout) if signal_notice::stop_signal().is_some() => deadline = None,
                Err(mpsc::RecvTimeoutError::Timeout) if left.is_zero() && is_terminating => {
                    // A remote task is killed on its node. Killing its proxy could leave it running.
                    let local = tasks.iter().filter(|task| task.part.place.is_here);
                    for pid in local.filter_map(|task| running.get(&task.rank)) {
                        let _ = kill(*pid, Signal::SIGKILL);
                    }
                    leftovers.send(Signal::SIGKILL);
                    deadline = None;
                }
                Err(mpsc::RecvTimeoutError::Timeout) if left.is_zero() => {
                    eprintln!("srun: Terminating StepId={}.{}", self.job_id, self.number);
                    leftovers.terminate(running.values().copied());
                    (is_terminating, deadline) = (true, Instant::now().checked_add(self.grace_period()));
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
        }
        // The step's GPUs are released on return. If the whole job is stopping, the shim ends its processes.
        if signal_notice::stop_signal().is_some() {
            return highest;
        }
        if is_terminating {
            leftovers.finish(deadline.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now())));
        } else if was_signalled {
            // They may have got the same signal, and its handler may have uninstalled itself.
            leftovers.wait(self.grace_period(), KILL_GRACE_PERIOD);
            leftovers.finish(self.grace_period());
        }
        highest
    }

    /// The marker of the tasks on srun's node, if there are any.
    pub fn marker(&self) -> Option<StepMarker> {
        let own = StepMarker::of_process("self").filter(|_| self.parts.iter().any(|part| part.place.is_here))?;
        Some(own.with_step(Origin::Srun, self.number))
    }

    fn grace_period(&self) -> Duration {
        let of_job = self.env.get("ARES_KILL_GRACE_MS").and_then(|ms| ms.parse().ok());
        KILL_GRACE_PERIOD.max(Duration::from_millis(of_job.unwrap_or(0)))
    }

    /// Reports a task's failure, and returns its exit code.
    fn report_failure(&self, tasks: &[Task<'_>], rank: u32, status: io::Result<ExitStatus>) -> u8 {
        let node = tasks.iter().find(|task| task.rank == rank).map_or("", |task| task.part.place.name.as_str());
        let (code, what) = match status {
            Ok(status) if status.success() => return 0,
            Ok(status) => match (status.code(), status.signal().and_then(|number| Signal::try_from(number).ok())) {
                (Some(code), _) => ((code & 0xff) as u8, format!("Exited with exit code {code}")),
                (None, Some(signal)) => (128u8.saturating_add(signal as u8), description(signal).to_owned()),
                (None, None) => (1, status.to_string()),
            },
            Err(error) => (1, error.to_string()),
        };
        eprintln!("srun: error: {node}: task {rank}: {what}");
        code
    }

    fn tasks(&self) -> Vec<Task<'_>> {
        let parts = self.parts.iter().enumerate();
        let of_part = parts.flat_map(|(node, part)| (0..part.tasks).map(move |local| (node, part, local)));
        let mut slots: Vec<_> = of_part.collect();
        slots.sort_by_key(|(.., local)| self.distribution.round(*local));
        slots.into_iter().zip(0..).map(|((node, part, local), rank)| Task { part, node, rank, local }).collect()
    }

    /// The ranks of the tasks on each node.
    pub fn ranks_by_node(&self) -> Vec<Vec<u32>> {
        let mut ranks = vec![Vec::new(); self.parts.len()];
        self.tasks().iter().for_each(|task| ranks[task.node].push(task.rank));
        ranks
    }

    fn argv(&self, task: &Task<'_>) -> Vec<&String> {
        self.wrappers.get(task.node).into_iter().flatten().chain(&self.command).collect()
    }

    fn start(&self, task: &Task<'_>, tasks: &[Task<'_>]) -> Result<Running, SlurmError> {
        let mut command = match task.part.place.is_here {
            true => self.here(task, tasks),
            false => self.there(task, tasks)?,
        };
        let marker = self.marker().filter(|_| task.part.place.is_here);
        // It ends with srun.
        let prepare = move || -> io::Result<()> {
            marker.into_iter().for_each(StepMarker::apply);
            SigSet::empty().thread_set_mask()?;
            #[cfg(target_os = "linux")]
            rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
            Ok(())
        };
        // SAFETY: between fork and exec it only makes system calls.
        unsafe { command.pre_exec(prepare) };
        command.stdin(self.input(task)?);
        self.warn_if_unbound(task);
        let stdout = self.sink(&self.stdout, task, tasks, io::stdout())?;
        let stderr = match (&self.stderr, &self.stdout) {
            (None, Sink::File(_) | Sink::OfTask(_)) => stdout.try_clone()?,
            (sink, stdout) => self.sink(sink.as_ref().unwrap_or(stdout), task, tasks, io::stderr())?,
        };
        let width = tasks.len().saturating_sub(1).to_string().len();
        let recorder = self.local_recorder(task).map(Arc::new);
        let mut relay =
            Relay::new(self.labelled.then(|| format!("{:>width$}: ", task.rank)), self.buffers_lines, recorder.clone());
        relay.attach(&mut command, stdout, stderr)?;
        Ok((command.spawn()?, relay, recorder))
    }

    fn record(&self, task: &Task<'_>) -> Option<task_log::Task> {
        let path = |sink: &Sink| match sink {
            Sink::File(pattern) => Some(self.dir.join(self.name(pattern, task).ok()?).display().to_string()),
            _ => None,
        };
        let mut files: Vec<_> = [&self.stdout].into_iter().chain(&self.stderr).filter_map(path).collect();
        files.dedup();
        self.is_recorded.then_some(task_log::Task { step: self.number, task: task.rank, files })
    }

    fn local_recorder(&self, task: &Task<'_>) -> Option<Recorder> {
        let is_wanted = task.part.place.is_here && task.local < MAX_RECORDED_LOCAL_TASKS;
        let attempt_dir = PathBuf::from(self.env.get(ATTEMPT_DIR).filter(|_| is_wanted)?);
        Recorder::start(&attempt_dir.join(task.part.place.rank.to_string()), &self.record(task)?).ok()
    }

    fn here(&self, task: &Task<'_>, tasks: &[Task<'_>]) -> Command {
        let argv = self.argv(task);
        let mut command = huge_pages::command(argv[0]);
        command.args(&argv[1..]).env_clear().envs(&self.env).envs(self.variables(task, tasks)).current_dir(&self.dir);
        command.envs(self.visible(task));
        // The shell's name for the same directory may lead through links.
        if !self.env.get("PWD").is_some_and(|named| std::fs::canonicalize(named).is_ok_and(|dir| dir == self.dir)) {
            command.env("PWD", &self.dir);
        }
        let gpus = self.task_gpus(task.part, task.local).join(",");
        command.env_remove("SLURM_STEP_GPUS").envs((!gpus.is_empty()).then_some(("SLURM_STEP_GPUS", gpus)));
        command
    }

    fn there(&self, task: &Task<'_>, tasks: &[Task<'_>]) -> io::Result<Command> {
        let mut command = exec_command(self.job_id, task.part.place.rank);
        let gpus = self.task_gpus(task.part, task.local);
        let places = task.part.place.gpus.iter().enumerate().filter(|(_, gpu)| gpus.contains(gpu));
        let places: Vec<String> = places.map(|(place, _)| place.to_string()).collect();
        command.arg("--chdir").arg(&self.dir);
        // The agent lets only one task claim a GPU.
        let is_shared = || {
            (0..task.part.tasks).any(|other| {
                other != task.local && self.task_gpus(task.part, other).iter().any(|gpu| gpus.contains(gpu))
            })
        };
        if task.part.gpus.is_empty() || self.overlaps || is_shared() {
            command.arg(format!("--env={SHARED_GPUS}={}", places.join(",")));
        } else {
            command.args([format!("--gpus={}", gpus.len()), format!("--env={PREFERRED}={}", places.join(","))]);
        }
        command.args(self.remote_setup.iter().map(|(name, value)| format!("--env={name}={value}")));
        if let Some(record) = self.record(task) {
            command.arg(format!("--env={}={}", task_log::VARIABLE, serde_json::to_string(&record)?));
        }
        let own: BTreeMap<String, String> = self.variables(task, tasks).into_iter().collect();
        for name in self.portable_variables().filter(|name| travels(name)).chain(own.keys()) {
            command.args(["--env", name]);
        }
        let mode = if self.buffers_lines { LINE_BUFFERED } else { "1" };
        command.envs(&self.env).envs(&own).env(STANDS_IN, mode).arg("--").args(self.argv(task));
        Ok(command)
    }

    /// The names of the step's variables, without this node's defaults: other nodes have their own.
    pub fn portable_variables(&self) -> impl Iterator<Item = &String> {
        self.env.iter().filter(|(name, value)| !NodeDefaults::current().provides(name, value)).map(|(name, _)| name)
    }

    /// The step's GPUs on a node.
    fn node_gpus<'a>(&self, part: &'a NodeTasks) -> &'a [String] {
        if self.gpus == Gpus::Any { &part.place.gpus } else { &part.gpus }
    }

    /// As in Slurm, a node's only task is not bound, and a task whose binding names no GPU gets the first.
    fn task_gpus(&self, part: &NodeTasks, local: u32) -> Vec<String> {
        let all = self.node_gpus(part);
        let bound = if part.tasks == 1 { all.to_vec() } else { self.binding.select(all, local as usize) };
        if bound.is_empty() { all.iter().take(1).cloned().collect() } else { bound }
    }

    fn warn_if_unbound(&self, task: &Task<'_>) {
        let all = self.node_gpus(task.part);
        if task.part.tasks > 1 && !all.is_empty() && self.binding.select(all, task.local as usize).is_empty() {
            eprintln!("srun: warning: task {} is bound to none of the step's GPUs, and uses the first", task.rank);
        }
    }

    /// The variables by which a task on this node sees only its GPUs, whatever the script has set.
    fn visible(&self, task: &Task<'_>) -> Vec<(String, String)> {
        gpu_variables(&self.task_gpus(task.part, task.local), self.env.contains_key(VISIBLE_DEVICES))
    }

    /// The variables of the first task.
    pub fn first_variables(&self) -> Vec<(String, String)> {
        let tasks = self.tasks();
        tasks.first().map(|task| self.variables(task, &tasks)).unwrap_or_default()
    }

    fn variables(&self, task: &Task<'_>, tasks: &[Task<'_>]) -> Vec<(String, String)> {
        let counts: Vec<u32> = self.parts.iter().map(|part| part.tasks).collect();
        let all: u32 = counts.iter().sum();
        let nodes = hostlist(self.parts.iter().map(|part| part.place.name.as_str()));
        let number = self.number.to_string();
        let beside: Vec<String> =
            tasks.iter().filter(|other| other.node == task.node).map(|other| other.rank.to_string()).collect();
        let cores = self.cpus_per_task.map_or(u32::MAX, |each| each.saturating_mul(task.part.tasks));
        let node_rank = self.env.get("NODE_RANK").filter(|_| self.keeps_node_rank).cloned();
        let gpus = |part| self.node_gpus(part).len();
        let values = [
            ("NODE_RANK", node_rank.unwrap_or_else(|| task.node.to_string())),
            ("ARES_NODES", self.parts.len().to_string()),
            ("ARES_GPUS", self.parts.iter().map(gpus).sum::<usize>().to_string()),
            ("SLURM_JOB_ID", self.job_id.to_string()),
            ("SLURM_JOBID", self.job_id.to_string()),
            ("SLURM_STEP_ID", number.clone()),
            ("SLURM_STEPID", number),
            ("SLURM_PROCID", task.rank.to_string()),
            ("SLURM_LOCALID", task.local.to_string()),
            ("SLURM_GTIDS", beside.join(",")),
            ("SLURM_NODEID", task.node.to_string()),
            ("SLURMD_NODENAME", task.part.place.name.clone()),
            ("SLURM_NTASKS", all.to_string()),
            ("SLURM_NPROCS", all.to_string()),
            ("SLURM_NNODES", self.parts.len().to_string()),
            ("SLURM_TASKS_PER_NODE", compress_counts(&counts)),
            ("SLURM_CPUS_ON_NODE", cores.min(task.part.place.cores).to_string()),
            ("SLURM_STEP_NODELIST", nodes),
            ("SLURM_STEP_NUM_NODES", self.parts.len().to_string()),
            ("SLURM_STEP_NUM_TASKS", all.to_string()),
            ("SLURM_STEP_TASKS_PER_NODE", compress_counts(&counts)),
        ];
        let address =
            ["SLURM_SRUN_COMM_HOST", FIRST_NODE_ADDRESS, "MASTER_ADDR"].into_iter().find_map(|name| self.env.get(name));
        let launcher = ["SLURM_LAUNCH_NODE_IPADDR", "SLURM_SRUN_COMM_HOST"]
            .into_iter()
            .filter_map(|name| Some((name, address?.clone())));
        let values = values
            .into_iter()
            .filter(|(name, _)| !(self.preserves_counts && COUNTS.contains(name) && self.env.contains_key(*name)));
        let on_node = (!task.part.place.gpus.is_empty()).then(|| ("SLURM_GPUS_ON_NODE", gpus(task.part).to_string()));
        values.chain(launcher).chain(on_node).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// What is typed or piped here goes to one task, or to all.
    fn input(&self, task: &Task<'_>) -> Result<Stdio, SlurmError> {
        Ok(match &self.stdin {
            Sink::Own => Stdio::piped(),
            Sink::OfTask(rank) if *rank == task.rank => Stdio::inherit(),
            Sink::File(pattern) => Stdio::from(File::open(self.dir.join(self.name(pattern, task)?))?),
            _ => Stdio::null(),
        })
    }

    /// `own`: the same stream of srun.
    fn sink(&self, sink: &Sink, task: &Task<'_>, tasks: &[Task<'_>], own: impl AsFd) -> Result<File, SlurmError> {
        Ok(match sink {
            Sink::File(pattern) => self.file(pattern, task, tasks, self.appends)?,
            _ if [Sink::Own, Sink::OfTask(task.rank)].contains(sink) => own.as_fd().try_clone_to_owned()?.into(),
            _ => OpenOptions::new().write(true).open("/dev/null")?,
        })
    }

    /// The file of a task. Unless it `appends`, the first task of those that share a file replaces it.
    fn file(&self, pattern: &str, task: &Task<'_>, tasks: &[Task<'_>], appends: bool) -> Result<File, SlurmError> {
        let name = self.name(pattern, task)?;
        let path = self.dir.join(&name);
        path.parent().map_or(Ok(()), create_dir_all)?;
        let mut earlier = tasks.iter().filter(|other| other.rank < task.rank);
        if !appends && !earlier.any(|other| self.name(pattern, other).is_ok_and(|its| its == name)) {
            File::create(&path)?;
        }
        // All append, so that tasks that share a file don't overwrite each other's lines.
        Ok(OpenOptions::new().create(true).append(true).open(&path)?)
    }

    fn name(&self, pattern: &str, task: &Task<'_>) -> Result<String, SlurmError> {
        let variable = |name: &str| self.env.get(name).cloned().unwrap_or_default();
        let value = |letter| {
            Some(match letter {
                'j' => self.job_id.to_string(),
                'J' => format!("{}.{}", self.job_id, self.number),
                's' => self.number.to_string(),
                'A' if self.env.contains_key("SLURM_ARRAY_JOB_ID") => variable("SLURM_ARRAY_JOB_ID"),
                'A' => self.job_id.to_string(),
                'a' => variable("SLURM_ARRAY_TASK_ID"),
                't' => task.rank.to_string(),
                'n' => task.node.to_string(),
                'N' => task.part.place.name.clone(),
                'x' => variable("SLURM_JOB_NAME"),
                'u' => variable("USER"),
                _ => return None,
            })
        };
        expand_pattern(pattern, value)
            .map_err(|what| SlurmError::new(format!("{what} in {pattern} is not a known placeholder")))
    }
}

/// Whether a variable follows a task to another machine.
pub fn travels(name: &str) -> bool {
    !name.starts_with("ARES_") && !OF_MACHINE.contains(&name)
}

/// Gives the input to each task that still takes it, at the pace of the slowest.
fn hand_out(mut from: impl Read, mut tasks: Vec<ChildStdin>) {
    let mut buffer = vec![0; 64 << 10];
    while !tasks.is_empty() {
        let Ok(count @ 1..) = from.read(&mut buffer) else { return };
        tasks.retain_mut(|task| task.write_all(&buffer[..count]).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::claims::Claims;
    use crate::steps::layout::{AllocatedNode, LayoutRequest};

    /// A step of two tasks on this machine.
    fn step(dir: &std::path::Path, script: &str) -> Step {
        let place = AllocatedNode { name: "n1".into(), cores: 4, is_here: true, ..AllocatedNode::default() };
        let wanted = LayoutRequest { tasks: Some(2), overlaps: true, ..LayoutRequest::default() };
        let claims = Claims::alone().expect("a directory");
        let parts = wanted.place(&[place], &claims).expect("its files").expect("room");
        let env = [("PATH", "/usr/bin:/bin"), ("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b")];
        Step {
            job_id: 17,
            number: 3,
            wrappers: Vec::new(),
            command: ["sh", "-c", script].map(str::to_owned).to_vec(),
            env: env.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            dir: dir.to_owned(),
            gpus: Gpus::OfTask(1),
            binding: GpuBinding::PerTask(1),
            distribution: Distribution::BLOCK,
            cpus_per_task: None,
            preserves_counts: false,
            overlaps: false,
            remote_setup: Vec::new(),
            keeps_node_rank: false,
            parts,
            stdin: Sink::Nowhere,
            stdout: Sink::File("out.%t".into()),
            stderr: None,
            appends: false,
            labelled: false,
            buffers_lines: false,
            is_recorded: false,
            ends_together: false,
            exit_wait: None,
            limit: None,
        }
    }

    #[test]
    fn tasks_find_their_place_and_their_gpus() {
        let dir = tempfile::tempdir().expect("a directory");
        let script = "echo $SLURM_PROCID/$SLURM_NTASKS $SLURM_STEP_ID $SLURM_TASKS_PER_NODE $CUDA_VISIBLE_DEVICES; exit $SLURM_PROCID";
        let mut step = step(dir.path(), script);
        step.parts[0].gpus = ["GPU-a", "GPU-b"].map(str::to_owned).to_vec();
        assert_eq!(step.run(), Ok(1), "the highest code");
        let output_of = |rank| std::fs::read_to_string(dir.path().join(format!("out.{rank}"))).unwrap_or_default();
        assert_eq!([output_of(0), output_of(1)], ["0/2 3 2 GPU-a\n", "1/2 3 2 GPU-b\n"]);

        step.command[2] = "echo ${SLURM_STEP_GPUS-unset}".to_owned();
        step.env.insert("SLURM_STEP_GPUS".to_owned(), "inherited".to_owned());
        step.parts[0].place.gpus = std::mem::take(&mut step.parts[0].gpus);
        for (gpus, expected) in [(Gpus::Any, "GPU-a\n"), (Gpus::Hidden, "unset\n")] {
            step.gpus = gpus;
            assert_eq!(step.run(), Ok(0));
            assert_eq!(output_of(0), expected);
        }
    }

    #[test]
    fn tasks_may_share_a_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("new/17.3");
        for appends in [false, true, false] {
            let step = step(dir.path(), "echo a; echo b >&2");
            assert_eq!(Step { stdout: Sink::File("new/%J".into()), appends, ..step }.run(), Ok(0));
            let lines = std::fs::read_to_string(&file).unwrap_or_default().lines().count();
            assert_eq!(lines, if appends { 8 } else { 4 });
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn lost_output_fails_the_step() {
        let dir = tempfile::tempdir().expect("a directory");
        let step = Step { stdout: Sink::File("/dev/full".into()), labelled: true, ..step(dir.path(), "echo a") };
        assert_eq!(step.run(), Ok(1));
    }

    #[test]
    fn a_second_failure_does_not_shorten_the_grace_period() {
        let dir = tempfile::tempdir().expect("a directory");
        let script = "case $SLURM_PROCID in 0) until [ -e ready ]; do sleep 0.02; done; exit 3;; 1) exec sleep 60;; esac; \
                      trap 'sleep 0.3; : >saved; exit' TERM; : >ready; while :; do sleep 0.02; done";
        let mut step = Step { ends_together: true, ..step(dir.path(), script) };
        step.parts[0].tasks = 3;
        assert_eq!(step.run(), Ok(TERMINATED));
        assert!(dir.path().join("saved").exists());
    }

    #[test]
    fn one_that_fails_may_end_the_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let script = "[ $SLURM_PROCID = 0 ] && exit 3; sleep 60";
        let step = Step { ends_together: true, ..step(dir.path(), script) };
        let begun = Instant::now();
        assert_eq!(step.run(), Ok(128 + 15));
        assert!(begun.elapsed() < Duration::from_secs(30));
    }
}
