//! Delivers a signal once to processes that may also forward it to each other. The kernel keeps one pending copy of a
//! standard signal, so a descendant is stopped while its ancestors run their handlers.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::shim::process_tree::{Process, ProcessTree, pids};

/// How long each ancestor has to forward the signal.
const FORWARD_WINDOW: Duration = Duration::from_secs(1);
/// How long to wait for SIGSTOP to take effect.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Processes that are stopped with the signal pending, and when they continue. Dropping it continues them all.
#[derive(Debug)]
pub struct Delivery {
    paused: Vec<(Process, Instant)>,
    /// How many processes got the signal.
    pub target_count: usize,
}

impl Delivery {
    pub(super) fn begin(
        tree: &ProcessTree,
        targets: &[Process],
        frozen: &[Process],
        signal: Signal,
        max_delay: Duration,
    ) -> Self {
        let (target_pids, frozen) = (pids(targets), pids(frozen));
        let depth = |target| tree.ancestors(target).filter(|it| target_pids.contains(&it.pid)).count() as u32;
        let window = FORWARD_WINDOW.min(max_delay / targets.iter().map(depth).fold(1, u32::max));
        let (held, outermost): (Vec<_>, Vec<_>) =
            targets.iter().partition(|it| !(window * depth(it)).is_zero() && it.can_be_paused());
        held.iter().for_each(|process| process.send(Signal::SIGSTOP));
        // While SIGSTOP is only pending, the kernel would deliver a signal with a lower number first.
        let deadline = Instant::now() + STOP_TIMEOUT.min(window);
        while held.iter().any(|process| process.is_running()) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        held.iter().chain(&outermost).for_each(|process| process.send(signal));
        outermost.iter().for_each(|process| process.send(Signal::SIGCONT));
        let mut schedule = Vec::new();
        for process in held {
            // su and sudo stop themselves when their child stops.
            let stopped = tree.ancestors(process).filter(|it| !frozen.contains(&it.pid)).chain([process]);
            schedule.extend(stopped.map(|it| (it.clone(), Instant::now() + window * depth(process))));
        }
        Self { paused: schedule, target_count: targets.len() }
    }

    /// Continues the processes that are due. Returns whether any is still stopped.
    pub fn advance(&mut self) -> bool {
        let now = Instant::now();
        self.paused.extract_if(.., |(_, due)| now >= *due).for_each(|(process, _)| resume(&process));
        !self.paused.is_empty()
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.paused.iter().for_each(|(process, _)| resume(process));
    }
}

fn resume(process: &Process) {
    if process.is_alive() {
        process.send(Signal::SIGCONT);
    }
}
