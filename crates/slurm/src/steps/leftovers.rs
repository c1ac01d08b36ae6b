//! The processes of a step on srun's node that outlive their task, as a program does whose wrapper shell is killed.

use std::time::{Duration, Instant};
use std::{fs, thread};

use job_runtime::step_marker::StepMarker;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::signal::may_save;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long processes that are not saving have to exit by themselves, as `tee` does.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Leftovers {
    /// `None`: srun is not marked, so its tasks are not either.
    marker: Option<StepMarker>,
    savers: Vec<Pid>,
}

impl Leftovers {
    pub fn new(marker: Option<StepMarker>) -> Self {
        Self { marker, savers: Vec::new() }
    }

    /// Call this before sending a signal, because a handler may uninstall itself.
    pub fn note_savers(&mut self) {
        self.savers = self.processes().into_iter().filter(|pid| self.savers.contains(pid) || may_save(*pid)).collect();
    }

    /// Returns whether there was a process.
    pub fn send(&self, signal: Signal) -> bool {
        self.processes().into_iter().filter(|pid| kill(*pid, signal).is_ok()).count() > 0
    }

    /// Sends SIGTERM to the processes that do not exit by themselves.
    pub fn terminate(&mut self) {
        self.wait(DRAIN_TIMEOUT);
        self.send(Signal::SIGTERM);
    }

    /// Gives the processes `grace` to save their work, then kills them. Returns when none is left.
    pub fn finish(mut self, grace: Duration) {
        self.wait(grace);
        while self.send(Signal::SIGKILL) {
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn wait(&mut self, timeout: Duration) {
        let began = Instant::now();
        let mut saver_seen_at = began;
        while began.elapsed() < timeout && !self.processes().is_empty() {
            self.note_savers();
            if !self.savers.is_empty() {
                saver_seen_at = Instant::now();
            } else if saver_seen_at.elapsed() >= DRAIN_TIMEOUT {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn processes(&self) -> Vec<Pid> {
        let Some(marker) = self.marker else { return Vec::new() };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw);
        pids.filter(|&pid| StepMarker::of_process(pid) == Some(marker) && is_alive(pid)).collect()
    }
}

/// A process whose main thread has exited looks like a zombie, but has further threads.
fn is_alive(pid: Pid) -> bool {
    fs::read(format!("/proc/{pid}/status")).is_ok_and(|status| {
        let status = String::from_utf8_lossy(&status);
        !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
    })
}
