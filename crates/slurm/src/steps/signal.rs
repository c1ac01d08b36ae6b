//! Sends a signal to a job's processes, with Slurm's error messages.

use std::fs;
use std::path::PathBuf;

use client::agents::signal::{SignalTarget, reached, sender};
use client::output::humanize::{signal_name, signal_number};
use job_runtime::signal_notice::PROCESS_NAME;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::error::SlurmError;

/// The signals that ask a program to save its work.
pub(super) const SAVE_SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2];

/// Returns the number of processes that got the signal.
pub fn send(job_id: u64, rank: u32, signal: &str, whom: SignalTarget) -> Result<usize, SlurmError> {
    let number = signal_number(signal).filter(|number| signal_name(*number).is_some());
    let number = number.ok_or_else(|| SlurmError::new(format!("Unknown job signal: {signal}")))?;
    reached(&mut sender(job_id, rank, number, whom))
        .map_err(|why| SlurmError::new(format!("Kill job error on job id {job_id}: {why}")))
}

/// Whether this process or one of its descendants has a handler for SIGTERM.
pub(super) fn handles_sigterm(pid: Pid) -> bool {
    catches(pid, Signal::SIGTERM) || children(pid).into_iter().any(handles_sigterm)
}

/// Sends SIGTERM to a task. A process without a handler cannot forward it, so its children get it too. Returns
/// all that got it.
pub(super) fn terminate(pid: Pid) -> Vec<Pid> {
    let mut orphans = if catches(pid, Signal::SIGTERM) || is_srun(pid) { Vec::new() } else { children(pid) };
    if orphans.iter().copied().any(handles_sigterm) {
        // A program that is saving needs its `tee`, which exits at the end of its input.
        orphans.retain(|&child| handles_sigterm(child) || [None, stdin_pipe(pid)].contains(&stdin_pipe(child)));
    }
    let _ = kill(pid, Signal::SIGTERM);
    orphans.into_iter().flat_map(terminate).chain([pid]).collect()
}

/// Whether this process may be saving its work. A handler may ignore further signals meanwhile.
pub(super) fn may_save(pid: Pid) -> bool {
    SAVE_SIGNALS.into_iter().any(|signal| catches(pid, signal))
        || is_in_mask(pid, "SigIgn:", Signal::SIGTERM)
        || is_srun(pid)
}

/// A nested srun forwards signals without a handler.
fn is_srun(pid: Pid) -> bool {
    fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_ascii_end() == PROCESS_NAME.to_bytes())
}

fn stdin_pipe(pid: Pid) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/fd/0")).ok().filter(|file| file.to_string_lossy().starts_with("pipe:"))
}

fn catches(pid: Pid, signal: Signal) -> bool {
    is_in_mask(pid, "SigCgt:", signal)
}

fn is_in_mask(pid: Pid, field: &str, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal as u32 - 1)) != 0)
}

pub(super) fn children(pid: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    children.split_ascii_whitespace().flat_map(str::parse).map(Pid::from_raw).collect()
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
