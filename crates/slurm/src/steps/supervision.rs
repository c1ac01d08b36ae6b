//! Waits for the tasks of a step, and decides when the remaining ones are terminated. Their supervisors on the nodes
//! carry that out, and enforce the grace period.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use client::array::{all_indexes, join};
use client::exit::TERMINATED;
use job_runtime::steps::shim_socket::SignalSender;
use job_runtime::steps::task_log::TaskExit;
use nix::sys::signal::{Signal, kill, raise};
use nix::unistd::Pid;
use proto::v1::IndexRange;

use super::signal::{description, die_of_interrupt};
use super::tasks::Step;

/// Nodes stop a job at slightly different times. srun waits this long for its own node before it reacts to an exit.
const STOP_SKEW: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) enum Event {
    TaskExit {
        rank: u32,
        exit: io::Result<TaskExit>,
    },
    /// srun got SIGTERM, perhaps as the signal with which the job is being stopped.
    Terminate {
        is_job_stop: bool,
    },
    /// srun got SIGINT.
    Interrupt,
    /// srun got SIGTSTP. A task that went on would read what is typed for the shell.
    Suspend,
    /// srun got a signal for the handlers of its tasks.
    Forward(Signal),
}

/// How srun reaches a running task.
pub(super) enum Handle {
    /// The connection to its supervisor on this node.
    Local(SignalSender),
    /// The `ares exec` that stands in for it.
    Proxy(Pid),
}

impl Handle {
    pub(super) fn terminate(&self) {
        match self {
            Self::Local(supervisor) => supervisor.send(Signal::SIGTERM),
            Self::Proxy(pid) => _ = kill(*pid, Signal::SIGTERM),
        }
    }
}

pub(super) struct RunningTask<'a> {
    pub node: &'a str,
    pub handle: Handle,
}

/// Returns the highest exit code once all of these tasks, by their ranks, have ended.
pub(super) fn wait(step: &Step, mut running: BTreeMap<u32, RunningTask<'_>>, events: &Receiver<Event>) -> u8 {
    let skew = if step.parts.iter().all(|part| part.place.is_here) { Duration::ZERO } else { STOP_SKEW };
    let (mut highest, mut is_terminating, mut is_interrupted) = (0, false, false);
    let mut first_exit: Option<Instant> = None;
    let mut deadline = step.limit.map(|limit| Instant::now() + limit);
    while !running.is_empty() {
        let timeout = deadline.map_or(IDLE_TIMEOUT, |at| at.saturating_duration_since(Instant::now()));
        match events.recv_timeout(timeout.min(IDLE_TIMEOUT)) {
            Ok(Event::TaskExit { rank, exit }) => {
                let node = running.remove(&rank).map_or("", |task| task.node);
                let code = report_failure(node, rank, exit);
                highest = highest.max(code);
                first_exit.get_or_insert_with(Instant::now);
                let exit_wait = if code != 0 && step.ends_together { Some(Duration::ZERO) } else { step.exit_wait };
                let at = exit_wait.filter(|_| !is_terminating).map(|wait| Instant::now() + wait.max(skew));
                deadline = deadline.into_iter().chain(at).min();
            }
            Ok(Event::Terminate { is_job_stop: true }) => running.values().for_each(|task| task.handle.terminate()),
            Ok(Event::Terminate { is_job_stop: false }) => {
                highest = highest.max(TERMINATED);
                if !std::mem::replace(&mut is_terminating, true) {
                    deadline = None;
                    terminate(step, &running);
                }
            }
            Ok(Event::Interrupt) if is_interrupted => {
                send_to_local_tasks(&running, Signal::SIGKILL);
                break;
            }
            Ok(Event::Interrupt) => {
                (is_interrupted, is_terminating, deadline) = (true, true, None);
                // Local tasks then ignore the second request: SIGINT is their stop signal.
                send_to_local_tasks(&running, Signal::SIGINT);
                running.values().for_each(|task| task.handle.terminate());
            }
            Ok(Event::Suspend) => {
                send_to_local_tasks(&running, Signal::SIGSTOP);
                let _ = raise(Signal::SIGSTOP);
                send_to_local_tasks(&running, Signal::SIGCONT);
            }
            Ok(Event::Forward(signal)) => send_to_local_tasks(&running, signal),
            Err(RecvTimeoutError::Timeout) if deadline.is_some_and(|at| at <= Instant::now()) => {
                deadline = None;
                // If the job is being stopped, the tasks have its signal and its grace period.
                if !step.is_job_stopping() {
                    is_terminating = true;
                    if let Some(wait) = step.exit_wait.filter(|wait| first_exit.is_some_and(|at| at.elapsed() >= *wait))
                    {
                        report_stragglers(step, &running, wait);
                    }
                    terminate(step, &running);
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    if is_interrupted {
        die_of_interrupt();
    }
    highest
}

/// Says why `--wait` ends the step.
fn report_stragglers(step: &Step, running: &BTreeMap<u32, RunningTask<'_>>, waited: Duration) {
    let mut ranks = running.keys().map(|rank| IndexRange { first: *rank, last: *rank }).collect();
    join(&mut ranks);
    eprintln!("srun: First task exited {}s ago", waited.as_secs());
    let noun = if running.len() == 1 { "task" } else { "tasks" };
    eprintln!("srun: StepId={}.{} {noun} {}: running", step.job_id, step.number, all_indexes(&ranks));
}

fn terminate(step: &Step, running: &BTreeMap<u32, RunningTask<'_>>) {
    if !step.is_job_stopping() {
        eprintln!("srun: Terminating StepId={}.{}", step.job_id, step.number);
    }
    running.values().for_each(|task| task.handle.terminate());
}

fn send_to_local_tasks(running: &BTreeMap<u32, RunningTask<'_>>, signal: Signal) {
    for task in running.values() {
        if let Handle::Local(supervisor) = &task.handle {
            supervisor.send(signal);
        }
    }
}

/// Reports a task's failure, and returns its exit code.
fn report_failure(node: &str, rank: u32, exit: io::Result<TaskExit>) -> u8 {
    let (code, what) = match exit {
        Ok(TaskExit { code: 0, signal: 0, .. }) => return 0,
        Ok(TaskExit { code, signal: 0, .. }) => ((code & 0xff) as u8, format!("Exited with exit code {code}")),
        Ok(TaskExit { signal, .. }) => match Signal::try_from(signal as i32) {
            Ok(known) => (128u8.saturating_add(known as u8), description(known).to_owned()),
            Err(_) => (1, format!("Killed by signal {signal}")),
        },
        Err(error) => (1, error.to_string()),
    };
    eprintln!("srun: error: {node}: task {rank}: {what}");
    code
}
