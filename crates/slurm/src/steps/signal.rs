//! What srun does with the signals that it gets. It signals no process itself: it asks the supervisors of its tasks.

use std::sync::{Mutex, mpsc};
use std::{io, thread};

use client::agents::signal::{self, Target};
use client::agents::steps::current;
use client::connect::follow::Follower;
use client::connect::{client, runtime};
use client::exit::{Failure, TERMINATED};
use client::global::Global;
use client::output::humanize::signal_number;
use futures::future::join_all;
use job_runtime::steps::inherited::is_ignored;
use job_runtime::steps::shim_socket::name_process_srun;
use nix::libc::c_int;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};

use super::supervision::Event;
use super::tasks::Step;
use crate::sync::unpoisoned;

/// Reaches the step's supervision from the signal thread, once tasks are being started.
static EVENTS: Mutex<Option<mpsc::Sender<Event>>> = Mutex::new(None);

pub(super) fn send_events_to(events: mpsc::Sender<Event>) {
    *unpoisoned(EVENTS.lock()) = Some(events);
}

/// Returns false if no task has been started, or all have ended.
fn send_event(event: Event) -> bool {
    unpoisoned(EVENTS.lock()).as_ref().is_some_and(|events| events.send(event).is_ok())
}

/// From now on, signals for srun go to its tasks, unless the shims have already delivered them. Call this while there is
/// no other thread.
pub fn forward_to_tasks(step: &Step, global: &Global) -> io::Result<()> {
    name_process_srun();
    let mut signals = Signal::SIGUSR1 | Signal::SIGUSR2 | Signal::SIGTERM;
    if step.parts.iter().any(|part| step.shim_of(part).is_some()) {
        // Tasks on this node are in sessions of their own, which Ctrl-C and Ctrl-Z do not reach.
        signals.extend((!is_ignored(Signal::SIGINT)).then_some(Signal::SIGINT));
        // With handlers, srun counts as saving work while the job stops, so its script and pipeline wait for the tasks.
        signals.iter().try_for_each(|signal| set_handler(signal, SigHandler::Handler(never_called)))?;
        signals.add(Signal::SIGTSTP);
    }
    signals.thread_block()?;
    let remote = step.parts.iter().filter(|part| step.shim_of(part).is_none());
    let remote_nodes: Vec<String> = remote.map(|part| part.place.name.clone()).collect();
    let (shim, global, job_id, number) = (step.shim.clone(), global.clone(), step.job_id, step.number);
    thread::spawn(move || {
        while let Ok(signal) = signals.wait() {
            let status = shim.as_ref().map(|shim| shim.stop_status()).unwrap_or_default();
            match signal {
                _ if status.has_warned_with(signal) && !status.is_stopping() => {}
                // A task that was started during the grace period has had no signal, and the others get no second one.
                Signal::SIGTERM => {
                    if !send_event(Event::Terminate { is_job_stop: status.stops_with(signal) }) {
                        std::process::exit(TERMINATED.into());
                    }
                }
                _ if status.stops_with(signal) => {}
                Signal::SIGTSTP => _ = send_event(Event::Suspend),
                Signal::SIGINT => {
                    if !send_event(Event::Interrupt) {
                        die_of_interrupt();
                    }
                }
                _ => {
                    send_event(Event::Forward(signal));
                    if !remote_nodes.is_empty() {
                        // An unreachable node must not delay the next signal.
                        let (global, nodes) = (global.clone(), remote_nodes.clone());
                        thread::spawn(move || {
                            if let Err(failure) = forward_to_nodes(&global, (job_id, number), &nodes, signal) {
                                eprintln!("srun: error: cannot forward {signal}: {}", failure.message);
                            }
                        });
                    }
                }
            }
        }
    });
    Ok(())
}

/// The signals stay blocked, and one thread waits for them.
extern "C" fn never_called(_: c_int) {}

fn set_handler(signal: Signal, handler: SigHandler) -> nix::Result<()> {
    // SAFETY: the only handler does nothing.
    unsafe { sigaction(signal, &SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty())) }.map(drop)
}

/// A shell ends its loop only if the command has died of SIGINT.
pub(super) fn die_of_interrupt() {
    let _ = set_handler(Signal::SIGINT, SigHandler::SigDfl);
    let _ = SigSet::from(Signal::SIGINT).thread_unblock();
    let _ = raise(Signal::SIGINT);
}

/// Sends the signal to the handlers among the step's processes on these nodes.
fn forward_to_nodes(
    global: &Global,
    (job_id, step): (u64, u32),
    nodes: &[String],
    signal: Signal,
) -> Result<(), Failure> {
    let follower = Follower::new(&client(global)?, global).answered();
    let request = signal::request(signal_number(signal.as_str()).unwrap_or_default(), Target::Handlers, Some(step));
    runtime()?.block_on(async {
        let job = current(&follower, job_id).await?;
        let forward = async |part: &proto::v1::PlacedPart| match signal::send(&follower, &job, part, request).await {
            Ok(0) => eprintln!("srun: warning: found no task that handles {signal} on {}", part.node),
            Ok(_) => {}
            Err(failure) => eprintln!("srun: error: cannot forward {signal}: {}", failure.message),
        };
        join_all(job.parts.iter().filter(|part| nodes.contains(&part.node)).map(forward)).await;
        Ok(())
    })
}

/// How srun reports a task that this signal has killed.
pub(super) fn description(signal: Signal) -> &'static str {
    match signal {
        Signal::SIGABRT => "Aborted",
        Signal::SIGALRM => "Alarm clock",
        Signal::SIGBUS => "Bus error",
        Signal::SIGFPE => "Floating point exception",
        Signal::SIGHUP => "Hangup",
        Signal::SIGILL => "Illegal instruction",
        Signal::SIGINT => "Interrupt",
        Signal::SIGKILL => "Killed",
        Signal::SIGPIPE => "Broken pipe",
        Signal::SIGQUIT => "Quit",
        Signal::SIGSEGV => "Segmentation fault",
        Signal::SIGTERM => "Terminated",
        Signal::SIGUSR1 => "User defined signal 1",
        Signal::SIGUSR2 => "User defined signal 2",
        Signal::SIGXCPU => "CPU time limit exceeded",
        Signal::SIGXFSZ => "File size limit exceeded",
        other => other.as_str(),
    }
}
