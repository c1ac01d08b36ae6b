//! Starts the tasks of a step. srun forks none of them: on its own node it asks the shim, and on the others it runs
//! `ares exec` as a proxy.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, OpenOptions, create_dir_all};
use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use client::agents::step_access::StepAccess;
use client::agents::steps::exec_command;
use client::process::terminal::is_in_front;
use job_runtime::node_defaults::NodeDefaults;
use job_runtime::output_pattern::expand_pattern;
use job_runtime::relay::Relay;
use job_runtime::rocm::VISIBLE_DEVICES;
use job_runtime::slurm_env::{FIRST_NODE_ADDRESS, compress_counts, hostlist};
use job_runtime::steps::gpu_locks::ResourceLock;
use job_runtime::steps::inherited::{self, ProcessState};
use job_runtime::steps::shim_socket::{Connection, MAX_DESCRIPTORS, Reply, ShimSocket, TaskRequest};
use job_runtime::steps::task_log::{self, TaskExit};
use job_runtime::steps::task_setup::SHARED_GPUS;
use job_runtime::steps::{LINE_BUFFERED, PREFERRED, STANDS_IN, gpu_variables};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, User, getuid};

use super::distribution::Distribution;
use super::gpu_binding::GpuBinding;
use super::layout::{Gpus, NodeTasks};
use super::locks::LockDir;
use super::signal::send_events_to;
use super::supervision::{self, Event, Handle, RunningTask};
use crate::error::SlurmError;

/// Variables of one node or process, which must not follow a task to another one.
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
/// Variables that `--pty` leaves as the job has them, so that srun in its shell still starts all tasks.
const OF_JOB: [&str; 7] =
    ["ARES_NODES", "ARES_GPUS", "NODE_RANK", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NNODES", "SLURM_TASKS_PER_NODE"];
/// How many of srun's descriptors a task on its node inherits, beside the standard streams.
const MAX_INHERITED_DESCRIPTORS: usize = 64;
/// A task's record must fit into a datagram.
const MAX_NAME_CHARS: usize = 128;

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
    pub name: String,
    /// The shim of srun's own node, inside a job.
    pub shim: Option<ShimSocket>,
    /// For the proxies, if srun has just asked for it. Otherwise each asks the cluster itself.
    pub access: Option<StepAccess>,
    /// What the tasks on that node inherit. It is read before srun changes its own signal handlers.
    pub process: ProcessState,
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
    /// The step of `--pty`, which does not set [`OF_JOB`].
    pub is_shell: bool,
    /// It shares its GPUs with other steps.
    pub overlaps: bool,
    /// Variables of [`job_runtime::steps::task_setup`] for tasks on other nodes.
    pub remote_setup: Vec<(&'static str, String)>,
    /// The user has set NODE_RANK.
    pub keeps_node_rank: bool,
    pub parts: Vec<NodeTasks>,
    pub stdin: Sink,
    pub stdout: Sink,
    /// `None`: as stdout.
    pub stderr: Option<Sink>,
    pub appends: bool,
    /// The first step of an attempt that writes to a file appends, to keep what earlier attempts wrote.
    pub keeps_earlier_attempts: bool,
    pub labelled: bool,
    /// Only complete lines are written, so that those of different tasks do not mix.
    pub buffers_lines: bool,
    /// It was started from outside with `--jobid`, so its tasks do not appear in `ares why`.
    pub is_visitor: bool,
    /// srun has `--jobid`. Its caller may have cleared the job's variables, and the tasks get them all the same.
    pub names_job: bool,
    /// False if its number may be that of another step.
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

/// What is the same for all tasks of a step. It takes time in proportion to their number, so it is computed once.
struct Shared {
    task_count: usize,
    core_count: u32,
    gpu_count: usize,
    node_list: String,
    tasks_per_node: String,
    ranks_by_node: Vec<Vec<u32>>,
    /// Those of srun that a task on its node inherits.
    descriptors: Vec<RawFd>,
}

/// What the tasks that have started leave for the next.
#[derive(Default)]
struct Opened {
    /// The pipes of the tasks that share srun's input.
    inputs: Vec<PipeWriter>,
    /// The names of the output files.
    outputs: HashSet<String>,
}

/// The streams of a task.
struct Streams {
    stdin: OwnedFd,
    stdout: File,
    stderr: File,
    /// The prefix of each line of output.
    label: Option<String>,
}

impl Step {
    /// Runs the tasks, and returns the highest exit code.
    pub fn run(&self) -> Result<u8, SlurmError> {
        let shared = self.shared();
        let (sender, events) = mpsc::channel();
        send_events_to(sender.clone());
        let (mut running, mut opened) = (BTreeMap::<u32, RunningTask<'_>>::new(), Opened::default());
        for task in self.tasks() {
            let handle = self.start(&task, &shared, &mut opened, sender.clone()).map_err(|fault| {
                running.values().for_each(|task| task.handle.terminate());
                fault.with_context(&format!("task {}: {}", task.rank, self.command[0]))
            })?;
            running.insert(task.rank, RunningTask { node: &task.part.place.name, handle });
        }
        let inputs = opened.inputs;
        if !inputs.is_empty() {
            thread::spawn(move || hand_out(io::stdin(), inputs));
        }
        Ok(supervision::wait(self, running, &events))
    }

    /// The shim that starts these tasks directly. `None`: they are reached through their node's agent.
    pub fn shim_of(&self, part: &NodeTasks) -> Option<&ShimSocket> {
        self.shim.as_ref().filter(|_| part.place.is_here)
    }

    pub(super) fn is_job_stopping(&self) -> bool {
        self.shim.as_ref().is_some_and(|shim| shim.stop_status().is_stopping())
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

    fn shared(&self) -> Shared {
        let counts: Vec<u32> = self.parts.iter().map(|part| part.tasks).collect();
        Shared {
            task_count: counts.iter().sum::<u32>() as usize,
            core_count: self.parts.iter().map(|part| self.node_cores(part)).sum(),
            gpu_count: self.parts.iter().map(|part| self.node_gpus(part).len()).sum(),
            node_list: hostlist(self.parts.iter().map(|part| part.place.name.as_str())),
            tasks_per_node: compress_counts(&counts),
            ranks_by_node: self.ranks_by_node(),
            descriptors: inherited::descriptors().into_iter().take(MAX_INHERITED_DESCRIPTORS).collect(),
        }
    }

    fn argv(&self, task: &Task<'_>) -> Vec<&String> {
        self.wrappers.get(task.node).into_iter().flatten().chain(&self.command).collect()
    }

    /// The task's exit is sent to `events`.
    fn start(
        &self,
        task: &Task<'_>,
        shared: &Shared,
        opened: &mut Opened,
        events: Sender<Event>,
    ) -> Result<Handle, SlurmError> {
        let stdin = self.input(task, &mut opened.inputs)?;
        let stdout = self.sink(&self.stdout, task, opened, io::stdout())?;
        let stderr = match (&self.stderr, &self.stdout) {
            (None, Sink::File(_) | Sink::OfTask(_)) => stdout.try_clone()?,
            (sink, stdout) => self.sink(sink.as_ref().unwrap_or(stdout), task, opened, io::stderr())?,
        };
        let width = shared.task_count.saturating_sub(1).to_string().len();
        let streams =
            Streams { stdin, stdout, stderr, label: self.labelled.then(|| format!("{:>width$}: ", task.rank)) };
        let rank = task.rank;
        let report = move |exit| drop(events.send(Event::TaskExit { rank, exit }));
        Ok(match self.shim_of(task.part) {
            Some(shim) => {
                let connection = self.start_here(shim, task, shared, streams)?;
                let handle = Handle::Local(connection.signal_sender()?);
                thread::spawn(move || report(wait_for_local_task(connection, rank)));
                handle
            }
            None => Handle::Proxy(start_proxy(self.proxy(task, shared)?, streams, report)?),
        })
    }

    fn record(&self, task: &Task<'_>, shared: &Shared) -> task_log::Task {
        let path = |sink: &Sink| match sink {
            Sink::File(pattern) => Some(self.dir.join(self.name(pattern, task).ok()?).display().to_string()),
            _ => None,
        };
        let mut files: Vec<_> = [&self.stdout].into_iter().chain(&self.stderr).filter_map(path).collect();
        files.dedup();
        let (name, is_visitor) = (self.name.chars().take(MAX_NAME_CHARS).collect(), self.is_visitor);
        let limit_ms = self.limit.map_or(0, |limit| u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
        let step_size = task_log::StepSize { cores: shared.core_count, gpus: shared.gpu_count as u32, limit_ms };
        let tasks = shared.task_count as u32;
        task_log::Task { step: self.number, task: task.rank, files, name, tasks, is_visitor, step_size }
    }

    /// The argument of `ares exec` that makes a node record the task.
    fn record_argument(&self, task: &Task<'_>, shared: &Shared) -> io::Result<Option<String>> {
        let json = serde_json::to_string(&self.record(task, shared))?;
        Ok(self.is_recorded.then(|| format!("--env={}={json}", task_log::VARIABLE)))
    }

    /// Has the shim start a task with what it would have inherited as a child of srun.
    fn start_here(
        &self,
        shim: &ShimSocket,
        task: &Task<'_>,
        shared: &Shared,
        Streams { stdin, stdout, stderr, label }: Streams,
    ) -> io::Result<Connection> {
        let descriptors = shared.descriptors.clone();
        let mut files = vec![stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
        // SAFETY: srun inherited these, and never closes them.
        files.extend(descriptors.iter().map(|number| unsafe { BorrowedFd::borrow_raw(*number) }));
        // The lock on the GPUs is the last, and matters most.
        files.extend(task.part.locks.iter().rev().flat_map(ResourceLock::files));
        files.truncate(MAX_DESCRIPTORS);
        let request = TaskRequest {
            argv: self.argv(task).into_iter().cloned().collect(),
            env: self.local_environment(task, shared),
            adds_job_variables: self.names_job,
            dir: self.dir.clone().into(),
            process: self.process.clone(),
            descriptors,
            label,
            buffers_lines: self.buffers_lines,
            record: self.record(task, shared),
        };
        shim.start(request, &files)
    }

    fn local_environment(&self, task: &Task<'_>, shared: &Shared) -> BTreeMap<String, String> {
        let mut env = self.env.clone();
        env.extend(self.variables(task, shared).into_iter().chain(self.visible(task)));
        // The shell's name for the same directory may lead through links.
        if !env.get("PWD").is_some_and(|named| std::fs::canonicalize(named).is_ok_and(|dir| dir == self.dir)) {
            env.insert("PWD".to_owned(), self.dir.display().to_string());
        }
        let gpus = self.task_gpus(task.part, task.local).join(",");
        env.remove("SLURM_STEP_GPUS");
        env.extend((!gpus.is_empty()).then(|| ("SLURM_STEP_GPUS".to_owned(), gpus)));
        env
    }

    /// The `ares exec` that gives this terminal to the step's only task.
    pub fn terminal_command(&self) -> io::Result<Command> {
        let (tasks, shared) = (self.tasks(), self.shared());
        let task = tasks.first().ok_or_else(|| io::Error::other("the step has no task"))?;
        let mut command = exec_command(self.job_id, task.part.place.rank);
        if task.part.place.is_here {
            command.arg("--chdir").arg(&self.dir).envs(&self.env);
            command.args(self.env.keys().filter(|name| travels(name)).flat_map(|name| ["--env", name]));
        }
        command.args(self.variables(task, &shared).into_iter().map(|(name, value)| format!("--env={name}={value}")));
        command.args(self.record_argument(task, &shared)?).args(["--pty", "--"]).args(&self.command);
        Ok(command)
    }

    fn proxy(&self, task: &Task<'_>, shared: &Shared) -> io::Result<Command> {
        let mut command = exec_command(self.job_id, task.part.place.rank);
        let gpus = self.task_gpus(task.part, task.local);
        let places = task.part.place.gpus.iter().enumerate().filter(|(_, gpu)| gpus.contains(gpu));
        let places: Vec<String> = places.map(|(place, _)| place.to_string()).collect();
        command.arg("--chdir").arg(&self.dir);
        // The agent lets only one task lock a GPU.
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
        command.args(self.record_argument(task, shared)?);
        let own: BTreeMap<String, String> = self.variables(task, shared).into_iter().collect();
        for name in self.portable_variables().filter(|name| travels(name)).chain(own.keys()) {
            command.args(["--env", name]);
        }
        let mode = if self.buffers_lines { LINE_BUFFERED } else { "1" };
        command.envs(&self.env).envs(&own).env(STANDS_IN, mode).arg("--").args(self.argv(task));
        if let Some(access) = &self.access {
            access.hand_to(&mut command, task.part.place.rank);
        }
        Ok(command)
    }

    /// The names of the step's variables, without this node's defaults: other nodes have their own.
    pub fn portable_variables(&self) -> impl Iterator<Item = &String> {
        self.env.iter().filter(|(name, value)| !NodeDefaults::current().provides(name, value)).map(|(name, _)| name)
    }

    /// How many cores the step's tasks may use on a node.
    fn node_cores(&self, part: &NodeTasks) -> u32 {
        self.cpus_per_task.map_or(u32::MAX, |each| each.saturating_mul(part.tasks)).min(part.place.cores)
    }

    /// The step's GPUs on a node.
    fn node_gpus<'a>(&self, part: &'a NodeTasks) -> &'a [String] {
        if self.gpus == Gpus::Any { &part.place.gpus } else { &part.gpus }
    }

    /// As in Slurm, a node's only task is not bound.
    fn task_gpus(&self, part: &NodeTasks, local: u32) -> Vec<String> {
        let all = self.node_gpus(part);
        if part.tasks == 1 { all.to_vec() } else { self.binding.select(all, local as usize) }
    }

    /// Refuses a binding that leaves a task without a GPU. Slurm would give it the first, which another task has.
    pub fn check_binding(&self) -> Result<(), SlurmError> {
        for part in self.parts.iter().filter(|part| !self.node_gpus(part).is_empty()) {
            if let Some(local) = (0..part.tasks).find(|local| self.task_gpus(part, *local).is_empty()) {
                return Err(SlurmError::new(format!(
                    "the GPU binding leaves task {local} of {} without any of the step's {} GPUs there: request more, \
                     or share them with --gpu-bind=none",
                    part.place.name,
                    self.node_gpus(part).len()
                )));
            }
        }
        Ok(())
    }

    /// The variables by which a task on this node sees only its GPUs, whatever the script has set.
    fn visible(&self, task: &Task<'_>) -> Vec<(String, String)> {
        gpu_variables(&self.task_gpus(task.part, task.local), self.env.contains_key(VISIBLE_DEVICES))
    }

    fn variables(&self, task: &Task<'_>, shared: &Shared) -> Vec<(String, String)> {
        let all = shared.task_count;
        let number = self.number.to_string();
        let beside: Vec<String> = shared.ranks_by_node[task.node].iter().map(u32::to_string).collect();
        let node_rank = self.env.get("NODE_RANK").filter(|_| self.keeps_node_rank).cloned();
        let gpus = self.node_gpus(task.part).len();
        let values = [
            ("NODE_RANK", node_rank.unwrap_or_else(|| task.node.to_string())),
            ("ARES_NODES", self.parts.len().to_string()),
            ("ARES_GPUS", shared.gpu_count.to_string()),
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
            ("SLURM_TASKS_PER_NODE", shared.tasks_per_node.clone()),
            ("SLURM_CPUS_ON_NODE", self.node_cores(task.part).to_string()),
            ("SLURM_STEP_NODELIST", shared.node_list.clone()),
            ("SLURM_STEP_NUM_NODES", self.parts.len().to_string()),
            ("SLURM_STEP_NUM_TASKS", all.to_string()),
            ("SLURM_STEP_TASKS_PER_NODE", shared.tasks_per_node.clone()),
        ];
        let address =
            ["SLURM_SRUN_COMM_HOST", FIRST_NODE_ADDRESS, "MASTER_ADDR"].into_iter().find_map(|name| self.env.get(name));
        let launcher = ["SLURM_LAUNCH_NODE_IPADDR", "SLURM_SRUN_COMM_HOST"]
            .into_iter()
            .filter_map(|name| Some((name, address?.clone())));
        let stays_as_in_job = |name: &str| {
            self.is_shell && OF_JOB.contains(&name)
                || self.preserves_counts && COUNTS.contains(&name) && self.env.contains_key(name)
        };
        let values = values.into_iter().filter(|(name, _)| !stays_as_in_job(name));
        let on_node = (!task.part.place.gpus.is_empty()).then(|| ("SLURM_GPUS_ON_NODE", gpus.to_string()));
        values.chain(launcher).chain(on_node).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// What is typed or piped here goes to one task, or to all.
    fn input(&self, task: &Task<'_>, shared: &mut Vec<PipeWriter>) -> Result<OwnedFd, SlurmError> {
        Ok(match &self.stdin {
            Sink::Own => {
                let (reader, writer) = io::pipe()?;
                shared.push(writer);
                reader.into()
            }
            // A terminal cannot keep a task in another session from reading while srun is in the background.
            Sink::OfTask(rank) if *rank == task.rank && is_in_front() => io::stdin().as_fd().try_clone_to_owned()?,
            Sink::File(pattern) => File::open(self.dir.join(self.name(pattern, task)?))?.into(),
            _ => File::open("/dev/null")?.into(),
        })
    }

    /// `own`: the same stream of srun.
    fn sink(&self, sink: &Sink, task: &Task<'_>, opened: &mut Opened, own: impl AsFd) -> Result<File, SlurmError> {
        Ok(match sink {
            Sink::File(pattern) => self.file(pattern, task, opened, self.appends)?,
            _ if [Sink::Own, Sink::OfTask(task.rank)].contains(sink) => own.as_fd().try_clone_to_owned()?.into(),
            _ => OpenOptions::new().write(true).open("/dev/null")?,
        })
    }

    /// The file of a task. Unless it `appends`, the first task of those that share a file replaces it.
    fn file(&self, pattern: &str, task: &Task<'_>, opened: &mut Opened, appends: bool) -> Result<File, SlurmError> {
        let name = self.name(pattern, task)?;
        let path = self.dir.join(&name);
        let unwritable =
            |error: io::Error| SlurmError::new(format!("cannot write its output to {}: {error}", path.display()));
        path.parent().map_or(Ok(()), create_dir_all).map_err(unwritable)?;
        let is_first = opened.outputs.insert(name);
        if !appends && is_first && !(self.keeps_earlier_attempts && LockDir::here()?.note_output(&path)) {
            File::create(&path).map_err(unwritable)?;
        }
        // All append, so that tasks that share a file don't overwrite each other's lines.
        OpenOptions::new().create(true).append(true).open(&path).map_err(unwritable)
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
                'u' if self.env.contains_key("USER") => variable("USER"),
                // Cron jobs and containers often lack the variable.
                'u' => User::from_uid(getuid()).ok()??.name,
                _ => return None,
            })
        };
        expand_pattern(pattern, value)
            .map_err(|what| SlurmError::new(format!("{what} in {pattern} is not a known placeholder")))
    }
}

fn wait_for_local_task(mut connection: Connection, rank: u32) -> io::Result<TaskExit> {
    loop {
        match connection.receive()? {
            Reply::Ended { exit, write_error } => {
                write_error.iter().for_each(|error| eprintln!("srun: error: cannot write a task's output: {error}"));
                return Ok(exit);
            }
            Reply::Unhandled(number) => {
                eprintln!("srun: warning: task {rank} does not handle {}", Signal::try_from(number)?);
            }
            _ => {}
        }
    }
}

/// Starts the proxy of a task on another node. It exits as its task does, and then `report` is called.
fn start_proxy(
    mut command: Command,
    Streams { stdin, stdout, stderr, label }: Streams,
    report: impl FnOnce(io::Result<TaskExit>) + Send + 'static,
) -> io::Result<Pid> {
    // It ends its task when srun is killed.
    let prepare = || -> io::Result<()> {
        SigSet::empty().thread_set_mask()?;
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
        Ok(())
    };
    // SAFETY: between fork and exec it only makes system calls.
    unsafe { command.pre_exec(prepare) };
    // Unless they are labelled, the proxy writes its lines itself.
    let mut relay = Relay::new(label, false, None);
    let [stdout, stderr] = relay.connect(stdout, stderr)?;
    let mut proxy = command.stdin(stdin).stdout(stdout).stderr(stderr).spawn()?;
    let (pid, mut relay) = (Pid::from_raw(proxy.id() as i32), relay.start()?);
    thread::spawn(move || {
        let exit = proxy.wait().map(|status| TaskExit {
            code: status.code().unwrap_or(0),
            signal: status.signal().unwrap_or(0).unsigned_abs(),
            stopped: false,
        });
        let written =
            relay.flush().inspect_err(|error| eprintln!("srun: error: cannot write a task's output: {error}"));
        // The task never saw the write error, and `srun cmd >result` must not succeed on a full disk.
        let is_lost_success = |exit: &TaskExit| written.is_err() && *exit == TaskExit::default();
        report(exit.map(|exit| if is_lost_success(&exit) { TaskExit { code: 1, ..exit } } else { exit }));
    });
    Ok(pid)
}

/// Whether a variable follows a task to another node.
pub fn travels(name: &str) -> bool {
    !name.starts_with("ARES_") && !OF_MACHINE.contains(&name)
}

/// Gives the input to each task that still takes it, at the pace of the slowest.
fn hand_out(mut from: impl Read, mut tasks: Vec<PipeWriter>) {
    let mut buffer = vec![0; 64 << 10];
    while !tasks.is_empty() {
        let Ok(count @ 1..) = from.read(&mut buffer) else { return };
        tasks.retain_mut(|task| task.write_all(&buffer[..count]).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::layout::{AllocatedNode, LayoutRequest};

    /// A step of two tasks on this machine.
    fn step(dir: &std::path::Path) -> Step {
        let place = AllocatedNode { name: "n1".into(), cores: 4, is_here: true, ..AllocatedNode::default() };
        let wanted = LayoutRequest { tasks: Some(2), overlaps: true, ..LayoutRequest::default() };
        let locks = LockDir::alone().expect("a directory");
        let parts = wanted.place(&[place], &locks).expect("its files").expect("room");
        let env = [("PATH", "/usr/bin:/bin"), ("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b")];
        Step {
            job_id: 17,
            number: 3,
            name: "true".to_owned(),
            shim: None,
            access: None,
            process: ProcessState::current(),
            wrappers: Vec::new(),
            command: vec!["true".to_owned()],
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
            keeps_earlier_attempts: false,
            labelled: false,
            buffers_lines: false,
            is_shell: false,
            is_visitor: false,
            names_job: false,
            is_recorded: false,
            ends_together: false,
            exit_wait: None,
            limit: None,
        }
    }

    /// The values of these variables for each task on srun's node.
    fn values(step: &Step, names: &[&str]) -> Vec<String> {
        let (tasks, shared) = (step.tasks(), step.shared());
        let of_task = |task| {
            let env = step.local_environment(task, &shared);
            names.iter().map(|name| env.get(*name).map_or("unset", String::as_str)).collect::<Vec<_>>().join(" ")
        };
        tasks.iter().map(of_task).collect()
    }

    #[test]
    fn each_tasks_environment_has_its_slurm_rank_and_gpus() {
        let mut step = step("/".as_ref());
        step.parts[0].gpus = ["GPU-a", "GPU-b"].map(str::to_owned).to_vec();
        let names = ["SLURM_PROCID", "SLURM_NTASKS", "SLURM_STEP_ID", "SLURM_TASKS_PER_NODE", "CUDA_VISIBLE_DEVICES"];
        assert_eq!(values(&step, &names), ["0 2 3 2 GPU-a", "1 2 3 2 GPU-b"]);

        step.env.insert("SLURM_STEP_GPUS".to_owned(), "inherited".to_owned());
        step.parts[0].place.gpus = std::mem::take(&mut step.parts[0].gpus);
        for (gpus, expected) in [(Gpus::Any, "GPU-a"), (Gpus::Hidden, "unset")] {
            step.gpus = gpus;
            assert_eq!(values(&step, &["SLURM_STEP_GPUS"])[0], expected);
        }
    }

    #[test]
    fn the_last_of_8000_tasks_gets_correct_slurm_variables() {
        let node = |rank: u32| AllocatedNode { name: format!("n{rank}"), rank, cores: 8, ..AllocatedNode::default() };
        let nodes: Vec<AllocatedNode> = (0..1_000).map(node).collect();
        let wanted = LayoutRequest { on_node: Some(8), overlaps: true, ..LayoutRequest::default() };
        let parts = wanted.place(&nodes, &LockDir::alone().expect("a directory")).expect("its files").expect("room");
        let step = Step { parts, ..step("/".as_ref()) };
        let env = step.local_environment(&step.tasks()[7_999], &step.shared());
        let names = ["SLURM_NTASKS", "SLURM_STEP_NODELIST", "SLURM_TASKS_PER_NODE", "SLURM_GTIDS"];
        let expected = ["8000", "n[0-999]", "8(x1000)", "7992,7993,7994,7995,7996,7997,7998,7999"];
        assert_eq!(names.map(|name| env[name].as_str()), expected);
    }

    #[test]
    fn the_user_placeholder_in_a_file_name_falls_back_to_the_account_name() {
        let step = step("/".as_ref());
        let account = User::from_uid(getuid()).ok().flatten();
        assert_eq!(step.name("%u", &step.tasks()[0]).ok(), account.map(|account| account.name));
    }

    #[test]
    fn tasks_that_share_an_output_file_do_not_overwrite_each_other() {
        let dir = tempfile::tempdir().expect("a directory");
        for appends in [false, true, false] {
            let step = Step { appends, ..step(dir.path()) };
            let mut opened = Opened::default();
            for task in &step.tasks() {
                let mut file =
                    step.sink(&Sink::File("new/%J".into()), task, &mut opened, io::stdout()).expect("opened");
                file.write_all(b"line\n").expect("written");
            }
            let lines = std::fs::read_to_string(dir.path().join("new/17.3")).unwrap_or_default().lines().count();
            assert_eq!(lines, if appends { 4 } else { 2 });
        }
    }
}
