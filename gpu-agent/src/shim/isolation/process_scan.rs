//! Lists processes through /proc, and kills them.

use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::ipc::record;
use crate::shim::usage::sample::ProcessSnapshot;
use crate::sys::kernel_text;

/// Sends SIGKILL to each process. Returns the first PID for which permission was denied.
pub(super) fn kill_each(pids: &[i32]) -> Option<i32> {
    let mut spared = None;
    for pid in pids {
        if kill(Pid::from_raw(*pid), Signal::SIGKILL) == Err(Errno::EPERM) {
            spared.get_or_insert(*pid);
        }
    }
    spared
}

/// A shim's children. The main thread's list is complete, since a shim forks only from that thread, and orphans are added
/// to it.
pub fn children(proc: &Path, of: i32) -> Vec<i32> {
    let text = fs::read_to_string(proc.join(format!("{of}/task/{of}/children"))).unwrap_or_default();
    text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// All descendants of a process.
pub fn descendants(of: i32) -> Vec<i32> {
    ProcessSnapshot::now().below(of)
}

/// Lists all PIDs.
pub fn processes(proc: &str) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(proc)? {
        found.extend(entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
    }
    if found.is_empty() {
        return Err(io::Error::other(format!("{proc} does not list this process: it is not mounted")));
    }
    Ok(found)
}

pub fn parent(pid: i32) -> Option<i32> {
    let stat = kernel_text::read(format!("/proc/{pid}/stat")).ok()?;
    record::stat_fields(&stat).nth(1)?.parse().ok()
}

/// Why a rank does not count as dead yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remains {
    /// This process was sent SIGKILL, but may not have exited yet.
    Killed(i32),
    /// This process belongs to another user, as after `sudo`.
    Spared(i32),
    /// No process was found, but /proc hides some.
    Hidden,
    /// Processes with unknown PIDs remain, or the scan failed.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_proc_no_process_is_taken_for_gone() {
        let empty = tempfile::tempdir().unwrap();
        assert!(processes(empty.path().to_str().unwrap()).is_err());
    }
}
