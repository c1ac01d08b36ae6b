//! The processes of a step on srun's node that outlive their task, as a program does whose wrapper shell is killed.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{fs, thread};

use job_runtime::step_marker::StepMarker;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getuid};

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
        let pids = pids.filter(|&pid| kill(pid, None).is_ok());
        let marked: Vec<Pid> =
            pids.filter(|&pid| StepMarker::of_process(pid) == Some(marker) && is_alive(pid) && is_ours(pid)).collect();
        // Step numbers repeat if the job deletes their counter, and then the marker is another step's too.
        let is_shared = marked.iter().filter_map(|pid| start_ticks(*pid)).any(|start| start < self.start_ticks);
        if is_shared { Vec::new() } else { marked }
    }
}

/// Any user can copy a marker, and root may signal them all. So another user's process must also descend from srun's first
/// unmarked ancestor: the shim process that started its rank, task or `ares exec`, and adopts their orphans.
fn is_ours(pid: Pid) -> bool {
    let shim = || ancestors(Pid::this()).find(|ancestor| StepMarker::of_process(ancestor).is_none());
    status_field(pid, "Uid:") == Some(getuid().as_raw())
        || shim().is_some_and(|shim| ancestors(pid).any(|ancestor| ancestor == shim))
}

/// Starts with `pid` itself, and ends with 0, which stands for any process outside the PID namespace.
fn ancestors(pid: Pid) -> impl Iterator<Item = Pid> {
    std::iter::successors(Some(pid), |&pid| status_field(pid, "PPid:").map(Pid::from_raw))
}

fn status_field<T: FromStr>(pid: Pid, name: &str) -> Option<T> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix(name))?.split_ascii_whitespace().next()?.parse().ok()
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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::{BufRead, BufReader, ErrorKind};
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use job_runtime::step_marker::Origin;

    use super::*;

    const NOBODY: u32 = 65_534;

    #[test]
    fn a_marker_of_another_user_counts_only_within_the_job() {
        if !getuid().is_root() || StepMarker::of_process("self").is_some() {
            eprintln!("SKIPPED: copied step markers, which need root outside a job");
            return;
        }
        let marker = StepMarker::of_attempt(std::process::id()).with_step(Origin::Srun, 0);
        // This process stands for the shim. The subshell leaves an orphan outside its tree. Both end with their input.
        let script = format!("ulimit -Sx {}; exec 3<&0; (cat <&3 &); echo; read", marker.limit());
        let mut command = Command::new("bash");
        command.args(["-c", &script]).uid(NOBODY).current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = match command.spawn() {
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                return eprintln!("SKIPPED: UID {NOBODY} is not mapped");
            }
            spawned => spawned.expect("bash"),
        };
        BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut String::new()).expect("a line");
        let found = Leftovers::new(Some(marker)).processes();
        child.wait().expect("its exit");
        assert_eq!(found, [Pid::from_raw(child.id() as i32)]);
    }
}
