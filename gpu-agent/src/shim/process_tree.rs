//! Reads a rank's process tree from /proc, to decide which process gets a signal when. No read blocks on a process that
//! hangs in the kernel.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::time::Duration;

use job_runtime::own_binary::SELF_EXE;
use job_runtime::steps::shim_socket::SRUN_PROCESS_NAME;
use nix::sys::prctl::get_child_subreaper;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::steps::process_name;
use crate::sys::processes::{self, Stat, descendants};

const SHELLS: [&str; 12] =
    ["sh", "bash", "dash", "ash", "zsh", "ksh", "mksh", "yash", "fish", "busybox", "csh", "tcsh"];
/// Catches signals only to forward them to its whole group, so a warning would kill the processes without a handler.
const TIMEOUT: &str = "timeout";
/// The commands that start DeepSpeed's node launcher.
const DEEPSPEED: [&str; 2] = ["deepspeed", "ds"];
/// Prefixes of process names.
const LIBRARY_WORKERS: [&str; 3] = ["pt_data_worker", "VLLM::Engine", "VLLM::Worker"];
/// /proc reports CPU time in units of `USER_HZ`, which is 100.
const MS_PER_TICK: u64 = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    pub group: i32,
    pub is_shell: bool,
    pub cpu_time: Duration,
    pub name: String,
    pub parent: i32,
    /// In clock ticks since boot.
    pub started: u64,
    session: i32,
    has_terminal: bool,
    caught: u64,
    ignored: u64,
    blocked: u64,
    /// `None` if it is hidden, as for another user's process.
    executable: Option<PathBuf>,
    is_fork: bool,
    is_traced: bool,
    threads: i64,
}

impl Process {
    /// `None` = the process is gone, or is a zombie.
    pub fn read(pid: i32) -> Option<Self> {
        let stat = live_stat(pid)?;
        let executable = processes::executable(pid);
        Some(Self {
            pid,
            group: stat.pgrp,
            is_shell: is_shell(executable.as_deref(), &stat.comm),
            cpu_time: Duration::from_millis((stat.utime + stat.stime) * MS_PER_TICK),
            parent: stat.ppid,
            started: stat.starttime,
            session: stat.session,
            has_terminal: stat.tty_nr != 0,
            // These masks lack the real-time signals, which Ares never sends.
            caught: stat.sigcatch,
            ignored: stat.sigignore,
            blocked: stat.blocked,
            executable,
            is_fork: processes::is_fork(&stat),
            is_traced: processes::is_traced(pid),
            threads: stat.num_threads,
            name: stat.comm,
        })
    }

    /// Whether the process is alive. The start time guards against PID reuse.
    pub fn is_alive(&self) -> bool {
        live_stat(self.pid).is_some_and(|now| now.starttime == self.started)
    }

    pub fn catches(&self, signal: Signal) -> bool {
        self.caught & bit(signal) != 0 && self.name != TIMEOUT
    }

    /// Whether it is alive and not stopped.
    pub fn is_running(&self) -> bool {
        live_stat(self.pid).is_some_and(|now| now.starttime == self.started && !matches!(now.state, 'T' | 't'))
    }

    /// Whether it is in its session's first group. If another group has a stopped process, a shell with job control
    /// moves on, and the kernel sends it SIGHUP when its parent exits.
    pub fn can_be_paused(&self) -> bool {
        self.group == self.session
    }

    pub fn send(&self, signal: Signal) {
        let _ = kill(Pid::from_raw(self.pid), signal);
    }

    /// Whether it handles SIGHUP or SIGQUIT. Launchers do, to forward them; programs that save rarely do.
    pub fn handles_terminal_signals(&self) -> bool {
        self.catches(Signal::SIGHUP) || self.catches(Signal::SIGQUIT)
    }

    pub fn is_fork_of(&self, parent: &Self) -> bool {
        self.is_fork && self.parent == parent.pid
    }

    pub fn shares_executable_with(&self, other: &Self) -> bool {
        self.executable.is_some() && self.executable == other.executable
    }

    /// Whether it is Ares's srun, or its proxy for a task on another node.
    pub fn is_srun(&self) -> bool {
        self.name.as_bytes() == SRUN_PROCESS_NAME.to_bytes()
    }

    /// Whether it is srun itself, which blocks the signals that it forwards to its tasks.
    pub fn is_srun_that_forwards(&self, signal: Signal) -> bool {
        self.blocked & bit(signal) != 0 && self.is_srun()
    }

    /// On a terminal a shell ignores the signal, and ends when the terminal is closed.
    pub fn ends_with_terminal(&self, signal: Signal) -> bool {
        self.has_terminal && self.ignored & bit(signal) != 0
    }

    /// Whether the main thread is blocked waiting for a child. False if the kernel does not expose this.
    pub fn waits_for_child(&self) -> bool {
        processes::wait_channel(self.pid).starts_with("do_wait")
    }

    /// A command started with `&` ignores SIGINT and SIGQUIT, while its shell does not ignore SIGINT.
    fn is_background_job_of(&self, shell: &Self) -> bool {
        let keyboard = bit(Signal::SIGINT) | bit(Signal::SIGQUIT);
        self.ignored & keyboard == keyboard && shell.ignored & bit(Signal::SIGINT) == 0
    }
}

fn live_stat(pid: i32) -> Option<Stat> {
    processes::stat(pid).ok().filter(|stat| !matches!(stat.state, 'Z' | 'X'))
}

pub fn pids<'a>(processes: impl IntoIterator<Item = &'a Process>) -> HashSet<i32> {
    processes.into_iter().map(|process| process.pid).collect()
}

/// Prefers the executable, because a directly executed script gives the process its own name. Falls back to the name,
/// because another user's executable may be hidden.
fn is_shell(executable: Option<&Path>, name: &str) -> bool {
    let name = if name.ends_with(".sh") { "sh" } else { name };
    let program = executable.and_then(Path::file_name).map_or(name.into(), |program| program.to_string_lossy());
    let is_version = |letter: char| letter.is_ascii_digit() || ".-".contains(letter);
    SHELLS.contains(&program.trim_end_matches(" (deleted)").trim_end_matches(is_version))
}

fn bit(signal: Signal) -> u64 {
    1 << (signal as i32 - 1)
}

/// A listing of processes. Parents come before their children.
#[derive(Clone, Debug, Default)]
pub struct ProcessTree {
    processes: Vec<Process>,
    /// Positions in `processes`, by PID.
    by_pid: HashMap<i32, usize>,
    /// The same by the parent's PID.
    by_parent: HashMap<i32, Vec<usize>>,
}

impl FromIterator<Process> for ProcessTree {
    fn from_iter<I: IntoIterator<Item = Process>>(processes: I) -> Self {
        let mut tree = Self::default();
        for (position, process) in processes.into_iter().enumerate() {
            tree.by_pid.insert(process.pid, position);
            tree.by_parent.entry(process.parent).or_default().push(position);
            tree.processes.push(process);
        }
        tree
    }
}

impl ProcessTree {
    /// The descendants of the calling process.
    pub fn here() -> Self {
        Self::below(Pid::this().as_raw())
    }

    pub fn below(ancestor: i32) -> Self {
        descendants(ancestor).into_iter().filter_map(Process::read).collect()
    }

    /// The processes of a rank or a step. `first` is the ID of its first process, its group and its session.
    pub fn of(first: i32) -> Self {
        let all = Self::here();
        let belongs = |it: &Process| it.pid == first || it.group == first || it.has_terminal && it.session == first;
        all.iter().filter(|it| belongs(it) || all.ancestors(it).any(belongs)).cloned().collect()
    }

    /// The same tree, in which only the processes that `counts` accepts have signal handlers.
    pub fn with_handlers(&self, counts: impl Fn(&Process) -> bool) -> Self {
        self.iter().map(|it| Process { caught: if counts(it) { it.caught } else { 0 }, ..it.clone() }).collect()
    }

    /// Processes outside this tree that daemonised and were adopted by this process. Step supervisors don't count.
    pub fn daemons(&self, first: i32) -> Vec<Process> {
        if Pid::this().as_raw() != 1 && get_child_subreaper() != Ok(true) {
            return Vec::new();
        }
        let (all, own) = (Self::here(), fs::read_link(SELF_EXE).ok());
        let is_supervisor = |it: &Process| it.executable == own || process_name::is_supervisor(&it.name);
        let adopted = all.iter().filter(|it| all.parent(it).is_none() && it.pid != first && !is_supervisor(it));
        let is_other = |process: &&Process| self.get(process.pid).is_none();
        all.with_descendants(adopted.collect()).into_iter().filter(is_other).cloned().collect()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Process> {
        self.processes.iter()
    }

    pub fn get(&self, pid: i32) -> Option<&Process> {
        self.by_pid.get(&pid).map(|position| &self.processes[*position])
    }

    pub fn is_below(&self, process: &Process, ancestor: &Process) -> bool {
        self.ancestors(process).any(|it| it.pid == ancestor.pid)
    }

    /// Whether its parent is a shell with job control, which would take a stop for the end of the command.
    fn is_under_job_control(&self, process: &Process) -> bool {
        self.parent(process).is_some_and(|it| it.is_shell && it.group != process.group && it.session == process.session)
    }

    fn parent(&self, process: &Process) -> Option<&Process> {
        self.get(process.parent)
    }

    /// The ancestors of `process`, nearest first.
    pub fn ancestors(&self, process: &Process) -> impl Iterator<Item = &Process> {
        successors(self.parent(process), move |above| self.parent(above))
    }

    /// The PIDs of all that have one of these processes below them.
    pub fn pids_above<'a>(&self, processes: impl IntoIterator<Item = &'a Process>) -> HashSet<i32> {
        let mut above = HashSet::new();
        for process in processes {
            above.extend(self.ancestors(process).map(|ancestor| ancestor.pid));
        }
        above
    }

    fn children(&self, pid: i32) -> impl Iterator<Item = &Process> {
        self.by_parent.get(&pid).into_iter().flatten().map(move |position| &self.processes[*position])
    }

    pub fn descendants_of(&self, process: &Process) -> Vec<&Process> {
        self.with_descendants(self.children(process.pid).collect())
    }

    fn with_descendants<'a>(&'a self, mut found: Vec<&'a Process>) -> Vec<&'a Process> {
        let mut at = 0;
        while at < found.len() {
            let above = found[at].pid;
            found.extend(self.children(above));
            at += 1;
        }
        found
    }

    /// The savers' ancestors that only wait for a child, so that freezing them holds up nothing. A debugger also waits,
    /// but its child needs it. A process that ignores the signal is meant to continue.
    pub fn waiting_ancestors(&self, savers: &[Process], signal: Signal) -> Vec<Process> {
        let is_traced = self.iter().any(|process| process.is_traced);
        let waits = |it: &&Process| it.is_shell || !is_traced && it.threads == 1 && it.waits_for_child();
        let (above, savers) = (self.pids_above(savers), pids(savers));
        let ancestors = self.iter().filter(|it| above.contains(&it.pid) && !savers.contains(&it.pid));
        let stoppable = ancestors.filter(|it| it.ignored & bit(signal) == 0 && !self.is_under_job_control(it));
        stoppable.filter(waits).cloned().collect()
    }

    /// Whether this is DeepSpeed's node launcher. Its interpreter, handlers and startup time are those of a trainer,
    /// but it forwards a signal to all its descendants, including data loaders.
    pub fn is_deepspeed_launcher(&self, process: &Process) -> bool {
        self.parent(process).is_some_and(|it| DEEPSPEED.contains(&&*it.name) && process.shares_executable_with(it))
    }

    pub fn has_library_worker(&self, process: &Process) -> bool {
        self.children(process.pid).any(|child| self.is_library_worker(child))
    }

    /// Whether this belongs to a PyTorch DataLoader or a vLLM engine. It has nothing to save, and its program fails
    /// without it; it catches SIGTERM only to end quietly. Older DataLoaders don't name their workers, which are known
    /// by three fault handlers that the parent lacks. A crash reporter such as Python's faulthandler adds more.
    pub fn is_library_worker(&self, process: &Process) -> bool {
        let faults = bit(Signal::SIGBUS) | bit(Signal::SIGSEGV) | bit(Signal::SIGFPE);
        let crashes = faults | bit(Signal::SIGABRT) | bit(Signal::SIGILL);
        LIBRARY_WORKERS.iter().any(|prefix| process.name.starts_with(prefix))
            || self
                .parent(process)
                .is_some_and(|it| it.name == process.name && process.caught & !it.caught & crashes == faults)
    }

    /// The descendants that `by` may be waiting for, except library workers. A shell runs no `trap` until its
    /// foreground commands exit. Readers of its output, as in `exec > >(tee log)`, outlive it and are excluded.
    pub fn awaited(&self, by: &Process) -> Vec<Process> {
        let children = self.children(by.pid).filter(|child| !(by.is_shell && child.is_background_job_of(by)));
        let written = if by.is_shell { processes::written_pipes(by.pid) } else { Vec::new() };
        let reads_it =
            |child: &&Process| processes::stdin_pipe(child.pid).is_some_and(|input| written.contains(&input));
        let found = self.with_descendants(children.filter(|child| !reads_it(child)).collect());
        found.into_iter().filter(|process| !self.is_library_worker(process)).cloned().collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const TERM: Signal = Signal::SIGTERM;

    /// Linux's PID limit. Test PIDs lie above it, so they match no real process.
    const MAX_PID: i32 = 1 << 22;

    pub fn process(number: i32, parent: i32, name: &str, catches: &[Signal]) -> Process {
        let caught = catches.iter().fold(0, |mask, signal| mask | bit(*signal));
        let (pid, parent, is_shell) = (MAX_PID + number, MAX_PID + parent, SHELLS.contains(&name));
        Process {
            pid,
            parent,
            name: name.to_owned(),
            executable: Some(name.into()),
            is_shell,
            caught,
            ..Process::default()
        }
    }

    pub fn python(process: Process) -> Process {
        Process { executable: Some("python3".into()), ..process }
    }

    pub fn numbers(processes: &[Process]) -> Vec<i32> {
        processes.iter().map(|process| process.pid - MAX_PID).collect()
    }

    #[test]
    fn a_shell_is_recognised_by_its_executable_before_its_name() {
        assert!(is_shell(Some(Path::new("/usr/bin/dash")), "train"));
        assert!(!is_shell(Some(Path::new("/usr/bin/python3")), "bash"));
        assert!(is_shell(None, "job.sh") && is_shell(None, "ksh93") && !is_shell(None, "python3.12"));
    }

    #[test]
    fn a_process_tree_separates_savers_waiting_shells_and_data_loaders() {
        let all = ProcessTree::from_iter([
            process(2, 1, "bash", &[Signal::SIGCHLD]),
            process(3, 2, "python3", &[TERM]),
            process(4, 2, "tee", &[]),
            process(5, 3, "python3", &[TERM, Signal::SIGBUS, Signal::SIGSEGV, Signal::SIGFPE]),
            process(6, 3, "pt_data_worker", &[TERM]),
            process(7, 3, "python3", &[TERM]),
            process(8, 2, "timeout", &[TERM]),
        ]);
        let savers: Vec<Process> =
            all.iter().filter(|it| it.catches(TERM) && !all.is_library_worker(it)).cloned().collect();
        assert_eq!(numbers(&savers), [3, 7]);
        assert_eq!(numbers(&all.waiting_ancestors(&savers, TERM)), [2]);
        assert_eq!(numbers(&all.awaited(&all.processes[1])), [7]);
    }

    #[test]
    fn a_shell_waits_only_for_its_foreground_children() {
        let keyboard = bit(Signal::SIGINT) | bit(Signal::SIGQUIT);
        let all = ProcessTree::from_iter([
            Process { ignored: bit(Signal::SIGQUIT), ..process(2, 1, "bash", &[TERM]) },
            process(3, 2, "python3", &[]),
            Process { ignored: keyboard, ..process(4, 2, "rclone", &[]) },
            process(5, 3, "nvcc", &[]),
        ]);
        assert_eq!(numbers(&all.awaited(&all.processes[0])), [3, 5]);
    }
}
