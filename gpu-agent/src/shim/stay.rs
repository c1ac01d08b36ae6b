//! A shim stays a moment after its rank, and takes the next one of the same user: its namespaces, its fork and its exit cost more than
//! a short task does. It has one rank at a time. It stays only if the last one has ended by itself, that is on disk, and nothing of it
//! is left: no process, no thread, no mount, and no change of what ranks inherit.
//!
//! Orders come by its *line*, a socket to the agent that made it. So the shim of an agent that is gone ends with its rank, as every
//! later agent expects.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::libc;
use nix::sys::signal::SigSet;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{SendFlags, Shutdown, send, shutdown};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::Timespec;

use super::backstop::Alarm;
use super::heritage::Heritage;
use super::record::{Containment, Outcome, Spec};
use crate::clock::boot_ms;

/// How long it waits for the next rank.
pub const STAYS: Duration = Duration::from_secs(1);
/// Most ranks of one shim: the agent's limit of CPU time holds for it, too.
const RANKS: u32 = 1_000;

/// Whether the shim of such a rank gets a line.
pub fn may_stay(spec: &Spec) -> bool {
    matches!(spec.containment, Containment::PidNamespace { .. })
        && spec.inside.is_none()
        && !spec.input
        && !spec.terminal
}

/// The mounts of a process's namespace.
pub struct Mounts(File);

impl Mounts {
    pub fn of_self() -> Option<Self> {
        File::open("/proc/self/mountinfo").ok().map(Self)
    }

    /// Since the last call.
    pub fn have_changed(&self) -> bool {
        poll(&mut [PollFd::new(&self.0, PollFlags::PRI)], Some(&Timespec::default())) != Ok(0)
    }
}

pub(super) struct Stay {
    line: OwnedFd,
    mounts: Mounts,
    /// An order must not wait for a shim that was stopped.
    alarm: Alarm,
    /// Ranks get it, and the shim raises its own for their logs.
    file_size: Rlimit,
    heritage: Heritage,
    ranks: u32,
}

impl Stay {
    /// Call it in the shim's namespaces, before its first rank.
    pub fn new(line: OwnedFd) -> Option<Self> {
        let (mounts, alarm) = (Mounts::of_self()?, Alarm::new().ok()?);
        Some(Self { line, mounts, alarm, file_size: getrlimit(Resource::Fsize), heritage: Heritage::now(), ranks: 0 })
    }

    /// Tells the agent how the last rank ended, and waits. Returns the line once a read of it does not block: that finds an order, or
    /// its end. `None` = the shim must exit.
    pub fn offer(&mut self, last: &Outcome) -> Option<&OwnedFd> {
        self.ranks += 1;
        setrlimit(Resource::Fsize, self.file_size).ok()?;
        if self.ranks >= RANKS || self.mounts.have_changed() || self.heritage.has_changed() {
            return None;
        }
        self.alarm.set(boot_ms() + STAYS.as_millis() as u64);
        send(&self.line, &serde_json::to_vec(last).ok()?, SendFlags::NOSIGNAL).ok()?;
        if poll(&mut [PollFd::new(&self.line, PollFlags::IN)], Timespec::try_from(STAYS).ok().as_ref()) != Ok(1) {
            // From here on the agent's send fails, and an order that came before is still read.
            shutdown(&self.line, Shutdown::Read).ok()?;
        }
        drop_signals();
        Some(&self.line)
    }
}

/// They were meant for the last rank, and one may carry its deadline. The agent sends an order only after its last such signal.
fn drop_signals() {
    let (all, now) = (SigSet::all(), libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: the set and the time are valid for the call, which need not tell more of a signal than its number.
    while unsafe { libc::sigtimedwait(all.as_ref(), std::ptr::null_mut(), &now) } > 0 {}
}
