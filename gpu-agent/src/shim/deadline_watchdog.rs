//! Enforces the lease deadline when the shim's main thread is stopped or blocked on I/O.
//!
//! A timer with SIGKILL is not enough: a namespace's init ignores SIGKILL from its own timer, and a namespace ends only
//! when all threads of its init have left the kernel. Instead, a timer resumes a stopped shim, and a thread that does
//! no file I/O kills the rank. The shim survives both, and records the exit as soon as it can.

use std::io;
use std::ptr::null_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::errno::Errno;
use nix::libc;
use planted::{Bug, planted};
use rustix::thread::clock_nanosleep_absolute;

use super::isolation::containment;
use crate::clock::{self, boot_ms};
use crate::ipc::control_page::ControlPage;
use crate::ipc::record::Containment;

/// The main thread's head start. Even twice this is well within the leader's 2 s lease margin.
const WATCHDOG_DELAY_MS: u64 = 250;
const STACK_BYTES: usize = 256 << 10;

/// A rank's deadline, as both threads see it. Clones share it.
#[derive(Clone)]
pub struct Deadline(Arc<Shared>);

struct Shared {
    control: Arc<ControlPage>,
    /// The latest deadline that arrived by a signal ([`crate::ipc::deadline_signal`]).
    signalled: AtomicU64,
    is_enforced: AtomicBool,
}

impl Deadline {
    pub fn from_control(control: Arc<ControlPage>) -> Self {
        Self(Arc::new(Shared { control, signalled: AtomicU64::new(0), is_enforced: AtomicBool::new(false) }))
    }

    pub fn extend(&self, deadline: u64) {
        self.0.signalled.fetch_max(deadline, Ordering::AcqRel);
    }

    /// The deadline in ms of CLOCK_BOOTTIME. Once enforced it is 0, regardless of later extensions.
    pub fn at(&self) -> u64 {
        if self.is_enforced() { 0 } else { self.0.control.deadline().max(self.0.signalled.load(Ordering::Acquire)) }
    }

    /// Call it immediately before the fork: any earlier step may have blocked on a disk indefinitely.
    pub fn allows_start(&self) -> io::Result<()> {
        match boot_ms() < self.at() {
            true => Ok(()),
            false => Err(io::Error::other("its startup hung until its lease expired")),
        }
    }

    /// Whether the thread has begun to kill the rank.
    pub fn is_enforced(&self) -> bool {
        self.0.is_enforced.load(Ordering::SeqCst)
    }

    /// Starts the thread that kills the rank shortly after the deadline. Call it after forking the rank.
    pub fn enforce(&self, containment: Containment) -> io::Result<()> {
        if planted(Bug::ShimTrustsAgent) {
            return Ok(());
        }
        let deadline = self.clone();
        let enforce = move || {
            let due = || deadline.at().saturating_add(WATCHDOG_DELAY_MS);
            let mut at = due();
            while boot_ms() < at {
                let _ = clock_nanosleep_absolute(clock::sleep_clock(), &clock::timespec(at));
                at = due();
            }
            deadline.0.is_enforced.store(true, Ordering::SeqCst);
            containment::kill_all(&containment, None);
        };
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn(enforce)?;
        // This may block on the disk, so the thread starts first.
        self.0.control.keep_in_memory();
        Ok(())
    }
}

/// A kernel timer that sends SIGCONT to this process.
pub struct Alarm {
    timer: libc::timer_t,
    set_for: Option<u64>,
}

impl Alarm {
    /// Fails where the user may queue no more signals (`ulimit -i`), or a filter forbids the call.
    pub fn new() -> io::Result<Self> {
        // SAFETY: all zeros are a valid sigevent.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGCONT;
        let mut timer: libc::timer_t = null_mut();
        // SAFETY: both pointers are valid for the call.
        Errno::result(unsafe { libc::timer_create(clock::sleep_clock() as libc::clockid_t, &mut event, &mut timer) })?;
        Ok(Self { timer, set_for: None })
    }

    /// Schedules SIGCONT for shortly after `wake`, replacing the previous setting.
    pub fn set(&mut self, wake: u64) {
        if self.set_for.replace(wake) == Some(wake) {
            return;
        }
        let at = clock::timespec(wake.saturating_add(WATCHDOG_DELAY_MS));
        // SAFETY: all zeros are a valid itimerspec, without an interval.
        let mut once: libc::itimerspec = unsafe { std::mem::zeroed() };
        once.it_value.tv_sec = at.tv_sec as _;
        once.it_value.tv_nsec = at.tv_nsec as _;
        // SAFETY: the timer exists until the drop, and the old-value pointer may be null.
        unsafe { libc::timer_settime(self.timer, libc::TIMER_ABSTIME, &once, null_mut()) };
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // SAFETY: made by `new`, and not used any more.
        unsafe { libc::timer_delete(self.timer) };
    }
}
