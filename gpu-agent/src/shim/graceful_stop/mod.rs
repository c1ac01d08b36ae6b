//! Stops a rank or a step so that each process that saves work gets one signal, and the whole grace period.
//!
//! 1. The *savers* get the signal first ([`roles`]). Copies that they forward to each other are merged ([`delivery`]).
//! 2. A *launcher* gets it when the handlers below it have exited. Any earlier, it would forward a second signal or
//!    start its own kill timer. It may have work to save too, so it also gets it near the end of the grace period.
//! 3. Processes without a handler get it last, because savers may need them: `tee`, or a data loader's workers.
//!
//! A shell or `make` that waits for a saver is frozen meanwhile, or it would start its next command. A saver that is
//! blocked on a child without a handler would wait until both are killed, so that child gets the signal sooner: after
//! 300 ms under a shell, which runs its trap only then, and otherwise for the last quarter of the grace period.
//!
//! srun counts as a saver while it has tasks. Their supervisors stop them by the same rule.
//!
//! Stopped processes are continued, so that they can save. An interactive shell ignores the signal and gets SIGHUP.

mod delivery;
pub mod on_request;
mod roles;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

pub use self::delivery::Delivery;
use self::roles::Roles;
use super::process_tree::{Process, ProcessTree, pids};
use crate::sys::processes::ProcessTable;

/// Interval between calls of [`GracefulStop::advance`] or [`Delivery::advance`].
pub const POLL_INTERVAL_MS: u64 = 50;
/// How long a shell's foreground command has to exit by itself, as the `sleep` in a loop does.
const SHELL_CHILD_TIMEOUT: Duration = Duration::from_millis(300);
/// The most grace that a launcher gets while its workers still run. It is less than torchrun's 30 s kill timer.
const MAX_LAUNCHER_GRACE: Duration = Duration::from_secs(25);
/// The same for a launcher whose workers have clearly done the work.
const IDLE_LAUNCHER_GRACE: Duration = Duration::from_secs(2);
const MAX_LOGGED_NAMES: usize = 8;

/// Which processes get a job's signals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalScope {
    #[default]
    Auto,
    /// The first process, and the others when it has exited.
    First,
    /// All processes at once.
    All,
}

/// A stop that waits for processes to save their work.
#[derive(Debug)]
pub struct GracefulStop {
    signal: Signal,
    first: i32,
    /// The processes before the signal.
    tree: ProcessTree,
    daemons: Vec<Process>,
    /// Live handlers that have the signal.
    savers: Vec<Process>,
    /// Handlers that don't have it yet, and when they get it at the latest.
    launchers: Vec<(Process, Instant)>,
    frozen: Vec<Process>,
    delivery: Delivery,
    waits: Vec<Wait>,
    last_quarter: Instant,
    /// Processes without a handler that have the signal.
    terminated: HashSet<i32>,
}

/// A saver that may be blocked on its children.
#[derive(Debug)]
struct Wait {
    saver: Process,
    children: Vec<Process>,
    deadline: Instant,
}

/// Keeps the waits whose savers are blocked. `tree`: the processes before the signal.
fn retain_blocked(waits: &mut Vec<Wait>, tree: &ProcessTree) {
    waits.retain(|wait| wait.saver.is_shell || wait.saver.waits_for_child());
    // A child that started after the signal is part of the save. This scan comes second, so that it has those children.
    let table = LazyCell::new(ProcessTable::now);
    waits.retain(|wait| wait.saver.is_shell || table.below(wait.saver.pid).iter().all(|pid| tree.get(*pid).is_some()));
}

impl GracefulStop {
    /// Starts to stop the process `first` and its descendants; the caller kills them after `grace`. Returns `None` if
    /// all of them got the signal at once.
    pub fn begin(first: Pid, signal: Signal, grace: Duration, scope: SignalScope) -> Option<Self> {
        let (group, kill_at) = (first.as_raw(), Instant::now() + grace);
        let tree = ProcessTree::of(group);
        let daemons = tree.daemons(group);
        let Roles { savers, launchers } = match scope {
            SignalScope::Auto => Roles::of(&tree, signal),
            SignalScope::First => {
                let first = tree.get(group).filter(|it| !it.ends_with_terminal(signal));
                Roles { savers: first.cloned().into_iter().collect(), launchers: Vec::new() }
            }
            SignalScope::All => Roles::default(),
        };
        if savers.is_empty() {
            terminate(daemons.iter(), signal);
            // This also reaches processes that started after the scan. The ID of an empty group may have been reused.
            let has_group = tree.iter().any(|it| it.group == group);
            let signal_group = |signal| has_group && killpg(first, signal).is_ok();
            signal_group(signal);
            terminate(tree.iter().filter(|it| it.group != group || it.ends_with_terminal(signal)), signal);
            signal_group(Signal::SIGCONT);
            return None;
        }
        let frozen = tree.waiting_ancestors(&savers, signal);
        let (saver_pids, frozen_pids) = (pids(&savers), pids(&frozen));
        for process in tree.iter().filter(|it| !saver_pids.contains(&it.pid)) {
            process.send(if frozen_pids.contains(&process.pid) { Signal::SIGSTOP } else { Signal::SIGCONT });
        }
        let deadline = |launcher: Process| {
            let limit = if roles::only_launches(&tree, &launcher) { IDLE_LAUNCHER_GRACE } else { MAX_LAUNCHER_GRACE };
            (launcher, kill_at - limit.min(grace / 4))
        };
        let launchers = launchers.into_iter().map(deadline).collect();
        let last_quarter = kill_at - grace / 4;
        let waits = savers.iter().filter(|_| scope == SignalScope::Auto);
        let waits = waits.map(|saver| wait_of(&tree, saver, last_quarter)).collect();
        let delivery = Delivery::begin(&tree, &savers, &frozen, signal, grace / 4);
        let terminated = HashSet::new();
        Some(Self {
            signal,
            first: group,
            tree,
            daemons,
            savers,
            launchers,
            frozen,
            delivery,
            waits,
            last_quarter,
            terminated,
        })
    }

    /// The line for the job's log that names the savers and launchers. Call it before [`Self::advance`]. `None` if the
    /// only saver is srun: the supervisors of its tasks report their own choice.
    pub fn choice(&self) -> Option<String> {
        let savers = names(self.savers.iter())?;
        let launchers = names(self.launchers.iter().map(|(launcher, _)| launcher));
        let later = launchers.map(|names| format!("; later, as launchers, to {names}")).unwrap_or_default();
        Some(format!("\n[ares: {} goes first to {savers}{later}]\n", self.signal))
    }

    /// Returns whether a handler is still running. If none is, signals the remaining processes.
    pub fn advance(&mut self) -> bool {
        self.delivery.advance();
        self.savers.retain(Process::is_alive);
        self.launchers.retain(|(launcher, _)| launcher.is_alive());
        self.signal_due_launchers();
        if self.handlers().next().is_some() {
            self.unblock_handlers();
            return true;
        }
        let current = ProcessTree::of(self.first);
        let detached =
            self.tree.iter().chain(&self.daemons).filter(|it| current.get(it.pid).is_none() && it.is_alive());
        terminate(current.iter().chain(detached).filter(|it| !self.terminated.contains(&it.pid)), self.signal);
        false
    }

    fn handlers(&self) -> impl Iterator<Item = &Process> {
        self.savers.iter().chain(self.launchers.iter().map(|(launcher, _)| launcher))
    }

    fn signal_due_launchers(&mut self) {
        let (now, above_handlers) = (Instant::now(), self.tree.pids_above(self.handlers()));
        let is_due =
            |(launcher, deadline): &(Process, Instant)| now >= *deadline || !above_handlers.contains(&launcher.pid);
        let (due, later): (Vec<_>, Vec<_>) = self.launchers.iter().cloned().partition(is_due);
        self.launchers = later;
        for (launcher, _) in due {
            self.waits.push(wait_of(&self.tree, &launcher, self.last_quarter));
            terminate([&launcher].into_iter(), self.signal);
            self.frozen.retain(|frozen| *frozen != launcher);
            self.savers.push(launcher);
        }
    }

    /// Signals the processes without a handler that keep a handler from exiting.
    fn unblock_handlers(&mut self) {
        let now = Instant::now();
        let waits = std::mem::take(&mut self.waits);
        let (savers, handlers) = (pids(&self.savers), pids(self.handlers()));
        let is_due = |wait: &Wait| now >= wait.deadline && !wait.children.iter().any(|it| handlers.contains(&it.pid));
        let (mut due, later): (Vec<Wait>, Vec<Wait>) = waits.into_iter().partition(is_due);
        self.waits = later;
        due.retain(|wait| savers.contains(&wait.saver.pid));
        retain_blocked(&mut due, &self.tree);
        let above_handlers = self.tree.pids_above(self.handlers());
        let thawed = self.frozen.iter().filter(|frozen| {
            !above_handlers.contains(&frozen.pid) && self.tree.ancestors(frozen).any(|it| savers.contains(&it.pid))
        });
        let candidates = pids(due.iter().flat_map(|wait| &wait.children).chain(thawed));
        let is_target = |it: &&Process| candidates.contains(&it.pid) && !self.terminated.contains(&it.pid);
        let targets: Vec<&Process> = self.tree.iter().filter(is_target).collect();
        terminate(targets.iter().copied().filter(|it| it.is_alive()), self.signal);
        self.terminated.extend(targets.iter().map(|it| it.pid));
    }
}

/// Such as `bash, python3 (4 processes)`. `None` if there is no process but srun.
fn names<'a>(processes: impl Iterator<Item = &'a Process>) -> Option<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for process in processes.filter(|it| !it.is_srun()) {
        *counts.entry(&process.name).or_default() += 1;
    }
    let describe = |(name, count): (&&str, &usize)| match count {
        1 => name.escape_debug().to_string(),
        _ => format!("{} ({count} processes)", name.escape_debug()),
    };
    let mut names: Vec<String> = counts.iter().take(MAX_LOGGED_NAMES).map(describe).collect();
    names.extend((counts.len() > MAX_LOGGED_NAMES).then(|| "others".to_owned()));
    (!names.is_empty()).then(|| names.join(", "))
}

fn wait_of(tree: &ProcessTree, saver: &Process, last_quarter: Instant) -> Wait {
    let deadline = if saver.is_shell { Instant::now() + SHELL_CHILD_TIMEOUT } else { last_quarter };
    Wait { saver: saver.clone(), children: tree.awaited(saver), deadline }
}

/// Sends a warning to the handlers in `tree`; it would kill other processes. Returns `None` if there is no handler.
pub fn warn(tree: &ProcessTree, first: Pid, signal: Signal, scope: SignalScope) -> Option<Delivery> {
    // The tasks of srun are warned on their own nodes.
    let tree = &tree.with_handlers(|it| !it.is_srun());
    let automatic = || {
        // No process exits after a warning, so a launcher that may have work of its own can't wait for its turn.
        let Roles { savers, mut launchers } = Roles::of(tree, signal);
        let saver_pids = pids(&savers);
        launchers.retain(|it| !roles::only_launches(tree, it) && !roles::would_duplicate(tree, it, &saver_pids));
        savers.into_iter().chain(launchers)
    };
    let targets: Vec<Process> = match scope {
        SignalScope::Auto => automatic().collect(),
        SignalScope::First => match tree.get(first.as_raw())? {
            first if first.catches(signal) || first.is_srun_that_forwards(signal) => vec![first.clone()],
            // Forward it on the script's behalf.
            first => {
                let sruns = tree.iter().filter(|it| it.is_srun_that_forwards(signal)).cloned();
                let is_direct = |it: &Process| {
                    tree.is_below(it, first) && !tree.ancestors(it).any(|it| it.is_srun_that_forwards(signal))
                };
                automatic().chain(sruns).filter(is_direct).collect()
            }
        },
        SignalScope::All => tree.iter().filter(|it| it.catches(signal)).cloned().collect(),
    };
    let max_delay = if scope == SignalScope::All { Duration::ZERO } else { Duration::MAX };
    (!targets.is_empty()).then(|| Delivery::begin(tree, &targets, &[], signal, max_delay))
}

/// All processes get the signal before a stopped one is continued.
fn terminate<'a>(processes: impl Iterator<Item = &'a Process>, signal: Signal) {
    let processes: Vec<&Process> = processes.collect();
    processes.iter().for_each(|it| it.send(if it.ends_with_terminal(signal) { Signal::SIGHUP } else { signal }));
    processes.iter().for_each(|it| it.send(Signal::SIGCONT));
}
