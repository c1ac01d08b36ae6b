//! Freezes the rank while the agent copies files that would not hold still.
//!
//! The agent asks in the control page for a short time, and renews that. So the rank thaws soon after the agent's crash. Only
//! the freezer of cgroup v2 is used, because SIGKILL does not reach a process in that of v1.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::Pid;

use super::isolation::cgroups;
use crate::clock::boot_ms;
use crate::ipc::control_page::ControlPage;
use crate::ipc::record::{Containment, Group, Spec};
use crate::sys::processes::{self, descendants};

/// Processes freeze when they leave the kernel.
const POLL_INTERVAL_MS: u64 = 2;
/// How many times in a row to look for processes that were forked meanwhile.
const MAX_SCANS: usize = 10;

/// The default refuses every freeze.
#[derive(Default)]
pub(super) struct Freezer {
    group: Option<PathBuf>,
    /// The rank starts in the group. Otherwise it moves there only for a freeze, since a move stalls all forks on the node.
    holds_rank: bool,
    is_frozen: bool,
}

impl Freezer {
    /// `held`: the rank's resource cgroups.
    pub fn new(spec: &Spec, held: &[Group]) -> Self {
        let holds_rank = spec.limits.is_marked
            || matches!(spec.containment, Containment::Cgroup(_))
            || held.iter().any(|group| group.is_v2);
        Self { group: spec.limits.freezer.clone(), holds_rank, is_frozen: false }
    }

    /// Freezes or thaws as the page says. Returns when to call this again.
    pub fn follow(&mut self, control: &ControlPage) -> Option<u64> {
        let until = control.freeze_until();
        let now = boot_ms();
        if until <= now || self.freeze().is_err() {
            // The agent may have renewed it just now.
            if until != 0 && !control.replace_freeze(until, 0) {
                return Some(now);
            }
            self.thaw();
            return None;
        }
        if !self.group.as_deref().is_some_and(has_frozen) {
            return Some(now + POLL_INTERVAL_MS);
        }
        control.confirm_freeze(until);
        Some(until)
    }

    /// Ends a freeze early, so that the rank can act on a signal.
    pub fn interrupt(&mut self, control: &ControlPage) {
        if self.is_frozen {
            control.set_freeze_until(0);
            self.thaw();
        }
    }

    fn freeze(&mut self) -> io::Result<()> {
        if self.is_frozen {
            return Ok(());
        }
        let group = self.group.as_deref().ok_or(io::ErrorKind::Unsupported)?;
        cgroups::create(group)?;
        fs::write(group.join("cgroup.freeze"), "1")?;
        self.is_frozen = true;
        if self.holds_rank { Ok(()) } else { move_descendants(group) }
    }

    fn thaw(&mut self) {
        if std::mem::take(&mut self.is_frozen)
            && let Some(group) = &self.group
        {
            let _ = fs::write(group.join("cgroup.freeze"), "0");
        }
    }
}

fn has_frozen(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.events")).is_ok_and(|events| events.lines().any(|line| line == "frozen 1"))
}

/// The name of a process's cgroup in v2.
fn cgroup_of(pid: i32) -> Option<String> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    groups.lines().find_map(|line| line.strip_prefix("0::")).map(str::to_owned)
}

/// Moves the processes that are in the shim's cgroup. One that a container runtime has put elsewhere must stay there.
fn move_descendants(group: &Path) -> io::Result<()> {
    let shim = Pid::this().as_raw();
    let own = cgroup_of(shim).ok_or(io::ErrorKind::Unsupported)?;
    for _ in 0..MAX_SCANS {
        let mut outside = descendants(shim);
        outside.retain(|pid| cgroup_of(*pid).as_ref() == Some(&own) && !is_zombie(*pid));
        if outside.is_empty() {
            return Ok(());
        }
        for pid in outside {
            // It may have exited. Otherwise the next scan finds it again.
            let _ = fs::write(group.join("cgroup.procs"), pid.to_string());
        }
    }
    Err(io::ErrorKind::PermissionDenied.into())
}

/// It cannot be moved, and its frozen parent does not reap it.
fn is_zombie(pid: i32) -> bool {
    processes::stat(pid).is_ok_and(|stat| stat.state == 'Z')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory stands in for the cgroup.
    fn fake_freezer(dir: &Path) -> (Freezer, ControlPage) {
        fs::write(dir.join("cgroup.events"), "populated 1\nfrozen 1\n").unwrap();
        ControlPage::create(&dir.join("control"), 0, true).unwrap();
        let freezer = Freezer { group: Some(dir.to_owned()), holds_rank: true, is_frozen: false };
        (freezer, ControlPage::open(&dir.join("control")).unwrap())
    }

    #[test]
    fn a_freeze_ends_when_it_is_not_renewed_or_a_signal_is_due_and_the_agent_can_tell() {
        let dir = tempfile::tempdir().unwrap();
        let (mut freezer, control) = fake_freezer(dir.path());
        let state = || fs::read_to_string(dir.path().join("cgroup.freeze")).unwrap();
        let until = boot_ms() + 60_000;
        for has_expired in [true, false] {
            control.set_freeze_until(until);
            assert_eq!(freezer.follow(&control), Some(until));
            assert_eq!((state().as_str(), control.confirmed_freeze()), ("1", until));
            if has_expired {
                control.set_freeze_until(1);
            } else {
                freezer.interrupt(&control);
            }
            assert_eq!(freezer.follow(&control), None);
            assert_eq!((state().as_str(), control.freeze_until()), ("0", 0));
        }
    }

    #[test]
    fn a_rank_without_a_cgroup_refuses_a_freeze() {
        let dir = tempfile::tempdir().unwrap();
        let (_, control) = fake_freezer(dir.path());
        control.set_freeze_until(boot_ms() + 60_000);
        assert_eq!(Freezer::default().follow(&control), None);
        assert_eq!((control.freeze_until(), control.confirmed_freeze()), (0, 0));
    }
}
