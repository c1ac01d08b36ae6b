//! The processes of a step on srun's node that outlive their task, as a program does whose wrapper shell is killed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, thread};

use job_runtime::step_marker::StepMarker;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::signal::{children, handles_sigterm, may_save, terminate};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long processes that are not saving have to exit by themselves, as `tee` does.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Leftovers {
    /// `None`: srun is not marked, so its tasks are not either.
    marker: Option<StepMarker>,
    /// When the step's srun started.
    start_ticks: u64,
    savers: Vec<Pid>,
    terminated: Vec<Pid>,
}

impl Leftovers {
    pub fn new(marker: Option<StepMarker>) -> Self {
        let start_ticks = start_ticks(Pid::this()).unwrap_or(0);
        Self { marker, start_ticks, savers: Vec::new(), terminated: Vec::new() }
    }

    /// Identifies the step to [`Self::await_abandoned`].
    pub fn note(&self) -> String {
        self.marker.map(|marker| format!("{} {}", marker.limit(), self.start_ticks)).unwrap_or_default()
    }

    fn from_note(note: &str) -> Option<Self> {
        let (limit, start_ticks) = note.split_once(' ')?;
        Some(Self { start_ticks: start_ticks.parse().ok()?, ..Self::new(StepMarker::from_limit(limit.parse().ok()?)) })
    }

    /// Waits while the steps whose srun was killed may be saving. Their tasks got SIGTERM then.
    pub fn await_abandoned(notes: &BTreeSet<String>, grace: Duration) {
        let (began, own) = (Instant::now(), StepMarker::of_process("self"));
        // Such a task may itself run srun to save.
        for mut step in notes.iter().filter_map(|note| Self::from_note(note)).filter(|step| step.marker != own) {
            if step.processes().into_iter().any(may_save) {
                eprintln!("srun: waiting for the processes of a step whose srun was killed");
                step.wait(grace.saturating_sub(began.elapsed()), Duration::ZERO);
            }
        }
    }

    /// Call this before sending a signal, because a handler may uninstall itself. Returns whether there was a process.
    fn note_savers(&mut self) -> bool {
        let all = self.processes();
        self.savers = all.iter().copied().filter(|pid| self.savers.contains(pid) || may_save(*pid)).collect();
        !all.is_empty()
    }

    /// Returns whether there was a process.
    pub fn send(&self, signal: Signal) -> bool {
        self.processes().into_iter().filter(|pid| kill(*pid, signal).is_ok()).count() > 0
    }

    /// Sends SIGTERM to those of `pids` that have not had it.
    pub fn terminate(&mut self, pids: impl Iterator<Item = Pid>) {
        self.note_savers();
        let signalled: Vec<Pid> = pids.filter(|pid| !self.terminated.contains(pid)).flat_map(terminate).collect();
        self.terminated.extend(signalled);
    }

    /// Gives the processes `grace` to save their work, then kills them. Returns when none is left.
    pub fn finish(mut self, grace: Duration) {
        // A shell with an EXIT trap catches SIGTERM, but exits without forwarding it.
        let all = self.processes();
        let with_parent: Vec<Pid> = all.iter().copied().flat_map(children).collect();
        self.terminate(all.into_iter().filter(|pid| !with_parent.contains(pid) && handles_sigterm(*pid)));
        self.wait(grace, DRAIN_TIMEOUT);
        while self.send(Signal::SIGKILL) {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits for the processes to exit, but only for `drain_timeout` once none seems to be saving.
    pub fn wait(&mut self, timeout: Duration, drain_timeout: Duration) {
        let began = Instant::now();
        let mut saver_seen_at = began;
        while began.elapsed() < timeout && self.note_savers() {
            if !self.savers.is_empty() {
                saver_seen_at = Instant::now();
            } else if saver_seen_at.elapsed() >= drain_timeout {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn processes(&self) -> Vec<Pid> {
        let Some(marker) = self.marker else { return Vec::new() };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw);
        // Any user can copy the marker.
        let pids = pids.filter(|&pid| kill(pid, None).is_ok());
        let marked: Vec<Pid> =
            pids.filter(|&pid| StepMarker::of_process(pid) == Some(marker) && is_alive(pid)).collect();
        // Step numbers repeat if the job deletes their counter, and then the marker is another step's too.
        let is_shared = marked.iter().filter_map(|pid| start_ticks(*pid)).any(|start| start < self.start_ticks);
        if is_shared { Vec::new() } else { marked }
    }
}

fn start_ticks(pid: Pid) -> Option<u64> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()
}

/// A process whose main thread has exited looks like a zombie, but has further threads.
fn is_alive(pid: Pid) -> bool {
    fs::read(format!("/proc/{pid}/status")).is_ok_and(|status| {
        let status = String::from_utf8_lossy(&status);
        !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
    })
}
