//! The processes of a running step, from the fork of its command until none is left.
//!
//! The step's supervisor is their subreaper, so they are exactly its descendants. It calls [`Running::advance`] whenever
//! a signal or a request arrives, or [`Running::timeout`] has passed. However many parties ask for a stop, the processes
//! get one [`Termination`].

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use job_runtime::steps::task_log::TaskUsage;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;

use super::USE_CHECKPOINT_SIGNAL;
use super::session::POLL_INTERVAL;
use super::termination::Termination;
use crate::ipc::record::{Containment, Exit, Spec};
use crate::shim::graceful_stop::{self, Delivery, SignalScope};
use crate::shim::isolation::containment;
use crate::shim::process_tree::ProcessTree;
use crate::shim::reap::{Reaped, reap};
use crate::shim::usage::task_meter::TaskMeter;

pub const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(3_600);
/// How long leftover processes may keep forwarding output after the command exits.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The grace period of an srun task whose job goes on, unless the job's is longer.
const MIN_TASK_GRACE: Duration = Duration::from_secs(30);
/// The signals that ask a program to save its work.
const SAVE_SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2];

/// The signals by which a supervisor hears of exits, and of the stop of its rank.
pub struct SupervisorSignals(SignalFd);

impl SupervisorSignals {
    pub fn open() -> io::Result<Self> {
        let mask = Signal::SIGCHLD | Signal::SIGTERM | USE_CHECKPOINT_SIGNAL;
        mask.thread_block()?;
        Ok(Self(SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?))
    }

    /// Takes the pending signals. With SIGTERM, the rank's shim ends the step.
    pub fn take(&self) -> SigSet {
        let pending = std::iter::from_fn(|| self.0.read_signal().ok().flatten());
        pending.filter_map(|info| Signal::try_from(info.ssi_signo as i32).ok()).collect()
    }
}

impl AsFd for SupervisorSignals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A command from `ares exec`. It does not expect the job's checkpoint signal.
    Command,
    /// A task of srun, which does the job's work and must be able to save it.
    RemoteTask,
    /// The same on srun's own node. If it exits by itself, its background processes keep running.
    LocalTask,
}

/// What becomes of the processes that outlive the command, unless the step is being stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leftovers {
    Killed,
    /// The command died of a signal that they have probably got too, as a wrapper shell does. They may be saving.
    Awaited,
    Kept,
}

impl Leftovers {
    fn after(exit: Exit, kind: Kind) -> Self {
        let number = if exit.signal == 0 { exit.code - 128 } else { i32::from(exit.signal) };
        match kind {
            Kind::Command => Self::Killed,
            _ if SAVE_SIGNALS.iter().any(|signal| *signal as i32 == number) => Self::Awaited,
            Kind::LocalTask if exit.signal == 0 => Self::Kept,
            _ => Self::Killed,
        }
    }
}

pub struct Running<'a> {
    spec: &'a Spec,
    kind: Kind,
    command: Pid,
    exit: Option<(Exit, Instant)>,
    /// The command has exited, and its output has ended or had its time.
    has_drained: bool,
    termination: Option<Termination>,
    /// Set while a forwarded signal is being delivered.
    delivery: Option<Delivery>,
    stop_signal: Signal,
    /// Set for a task of srun.
    meter: Option<TaskMeter>,
    /// The rank's shim has stopped the step.
    pub ends_with_job: bool,
    /// The termination's line for the job's log, until the supervisor takes it.
    pub notice: Option<String>,
}

impl<'a> Running<'a> {
    /// `command` leads its own session.
    pub fn new(spec: &'a Spec, kind: Kind, command: Pid) -> Self {
        Self {
            spec,
            kind,
            command,
            exit: None,
            has_drained: false,
            termination: None,
            delivery: None,
            stop_signal: Signal::SIGTERM,
            meter: (kind != Kind::Command).then(TaskMeter::start),
            ends_with_job: false,
            notice: None,
        }
    }

    /// Call this before [`Self::advance`], so that a SIGCHLD in between causes another wake-up.
    pub fn read_signals(&mut self, signals: &SupervisorSignals) {
        let received = signals.take();
        if received.contains(USE_CHECKPOINT_SIGNAL) && self.kind != Kind::Command {
            self.stop_signal = Signal::try_from(i32::from(self.spec.checkpoint_signal)).unwrap_or(Signal::SIGTERM);
        }
        self.ends_with_job |= received.contains(Signal::SIGTERM);
        if self.ends_with_job {
            self.terminate();
        }
    }

    /// Stops the step gracefully, unless its processes have had a stop signal already.
    pub fn terminate(&mut self) {
        let is_needed = match self.leftovers() {
            None => true,
            Some(Leftovers::Kept) => self.ends_with_job,
            Some(Leftovers::Awaited) => self.ends_with_job && !self.died_of(self.stop_signal),
            Some(Leftovers::Killed) => false,
        };
        if is_needed {
            self.begin_termination();
        }
    }

    /// Like [`Self::terminate`], with SIGINT as the stop signal.
    pub fn interrupt(&mut self) {
        if self.termination.is_none() && self.exit.is_none() {
            self.stop_signal = Signal::SIGINT;
            self.begin_termination();
        }
    }

    pub fn signal_group(&self, signal: Signal) {
        // The command's PID may be reused once it has been reaped.
        if self.exit.is_none() {
            let _ = killpg(self.command, signal);
        }
    }

    /// Sends a signal to the processes that handle it. Returns false if there is none.
    pub fn signal_handlers(&mut self, signal: Signal) -> bool {
        drop(self.delivery.take());
        self.delivery = graceful_stop::warn(&ProcessTree::here(), self.command, signal, SignalScope::Auto);
        self.delivery.is_some()
    }

    /// Sends the signals that are due, and reaps. Returns true once no process is left. `is_drained`: no process can write
    /// output any more.
    pub fn advance(&mut self, is_drained: bool) -> bool {
        self.delivery.take_if(|delivery| !delivery.advance());
        if let Some(meter) = self.meter.as_mut().filter(|_| self.exit.is_none()) {
            meter.sample_if_due();
        }
        if self.leftovers() == Some(Leftovers::Awaited) && self.since_exit() >= Some(self.grace()) {
            self.begin_termination();
        }
        let has_drained = self.since_exit().is_some_and(|time| is_drained || time >= OUTPUT_DRAIN_TIMEOUT);
        self.has_drained = has_drained;
        let must_kill = match &mut self.termination {
            // As in a rank, a launcher's exit does not end the grace period of the processes below it.
            Some(termination) => {
                termination.advance() || has_drained && !self.ends_with_job && !termination.is_saving()
            }
            None => has_drained && self.leftovers() == Some(Leftovers::Killed),
        };
        if must_kill {
            containment::kill_all(&Containment::Weak, self.exit.is_none().then_some(self.command));
        }
        self.reap()
    }

    /// The delay until the next call of [`Self::advance`], if nothing happens.
    pub fn timeout(&self) -> Duration {
        match &self.termination {
            _ if self.delivery.is_some() || self.exit.is_some() && !self.has_only_background() => POLL_INTERVAL,
            Some(termination) => termination.wait().max(POLL_INTERVAL),
            None => self.meter.as_ref().filter(|_| self.exit.is_none()).map_or(IDLE_POLL_INTERVAL, TaskMeter::wait),
        }
    }

    /// What a task of srun used, once its command has exited.
    pub fn usage(&self) -> Option<TaskUsage> {
        self.meter.as_ref().map(TaskMeter::total)
    }

    pub fn exit(&self) -> Option<Exit> {
        self.exit.map(|(exit, _)| exit)
    }

    pub fn was_stopped(&self) -> bool {
        self.termination.is_some()
    }

    /// Whether the task is over, although processes that it started in the background go on.
    pub fn has_only_background(&self) -> bool {
        self.leftovers() == Some(Leftovers::Kept) && self.has_drained
    }

    /// `None` while the command runs, and during a termination.
    fn leftovers(&self) -> Option<Leftovers> {
        self.exit().filter(|_| self.termination.is_none()).map(|exit| Leftovers::after(exit, self.kind))
    }

    fn died_of(&self, signal: Signal) -> bool {
        self.exit().is_some_and(|exit| exit.signal == signal as u8 || exit.code == 128 + signal as i32)
    }

    fn since_exit(&self) -> Option<Duration> {
        self.exit.map(|(_, at)| at.elapsed())
    }

    fn grace(&self) -> Duration {
        let of_job = Duration::from_millis(self.spec.grace_ms);
        if self.ends_with_job || self.kind == Kind::Command { of_job } else { of_job.max(MIN_TASK_GRACE) }
    }

    fn begin_termination(&mut self) {
        if self.termination.is_none() {
            self.delivery = None;
            let termination = Termination::begin(self.command, self.stop_signal, self.grace(), self.spec.signal_scope);
            self.notice = termination.choice();
            self.termination = Some(termination);
        }
    }

    /// True = no process of the step is left.
    fn reap(&mut self) -> bool {
        loop {
            match reap() {
                Ok(Reaped::Ended(pid, exit)) if pid == self.command => self.exit = Some((exit, Instant::now())),
                Ok(Reaped::Ended(..)) => {}
                Ok(Reaped::NoneYet) => return false,
                Ok(Reaped::AllGone) | Err(_) => return true,
            }
        }
    }
}
