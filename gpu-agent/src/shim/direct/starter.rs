//! Starts a process without a copy of the shim's memory, as `vfork` does. The shim stands still until the process has become its command. If
//! that takes long, as on a file server that does not answer, a second thread ends the process before the command has run.
//!
//! A process that takes on a user's rights makes the shared memory one that only root may read or trace, and the shim leaves it so.

use std::ffi::c_void;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::command::Command;
use crate::kernel_text;
use crate::shim::entry::{Ends, Entry};
use crate::shim::record::{Spec, is_fork};

const STACK_BYTES: usize = 256 << 10;
/// Time between two looks of the second thread.
const LOOK: Duration = Duration::from_millis(100);

pub(in crate::shim) struct Starter {
    /// Only its room is used.
    stack: Vec<u128>,
    shared: Arc<Shared>,
    sentry: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    /// Of the start under way, written by the kernel; 0 = none. The process is not reaped before this is cleared under the lock.
    pid: AtomicI32,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    was_ended: bool,
    is_over: bool,
}

struct Child<'a> {
    entry: &'a Entry<'a>,
    ends: &'a Ends,
    command: &'a Command,
    executes: AtomicBool,
}

impl Starter {
    /// Whether a process with a user's rights can't reach memory that it shares with root.
    fn is_safe_for_users() -> bool {
        kernel_text::read("/proc/sys/fs/suid_dumpable").is_ok_and(|setting| setting.trim() != "1")
    }

    /// For ranks with this one's user.
    pub(in crate::shim) fn of(spec: &Spec) -> io::Result<Self> {
        if spec.user.is_some() && !Self::is_safe_for_users() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let shared = Arc::<Shared>::default();
        let theirs = shared.clone();
        let sentry = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || theirs.watch())?;
        Ok(Self { stack: Vec::with_capacity(STACK_BYTES / size_of::<u128>()), shared, sentry: Some(sentry) })
    }

    /// `None` = nothing of the command has run, and no process is left.
    pub(in crate::shim) fn start(&mut self, entry: &Entry<'_>, ends: &Ends, command: &Command) -> Option<Pid> {
        extern "C" fn run(child: *mut c_void) -> libc::c_int {
            // SAFETY: the value from below, whose owner waits.
            unsafe { &*child.cast::<Child<'_>>() }.become_the_command();
            127
        }
        let child = Child { entry, ends, command, executes: AtomicBool::new(false) };
        let top = self.stack.spare_capacity_mut().as_mut_ptr_range().end;
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_PARENT_SETTID | libc::SIGCHLD;
        // SAFETY: this thread waits until the process has left its memory. That has a stack of its own, allocates nothing, and writes only
        // an atomic value and this thread's errno, so it may be killed at any moment.
        let made = unsafe {
            libc::clone(run, top.cast(), flags, (&raw const child).cast_mut().cast(), self.shared.pid.as_ptr())
        };
        let mut state = self.shared.lock();
        self.shared.pid.store(0, Ordering::SeqCst);
        let was_ended = std::mem::take(&mut state.was_ended);
        drop(state);
        let pid = (made > 0).then_some(Pid::from_raw(made))?;
        if child.executes.load(Ordering::SeqCst) && !was_ended {
            return Some(pid);
        }
        let _ = waitpid(pid, None);
        None
    }
}

impl Drop for Starter {
    /// Afterwards the shim has one thread again, and may fork.
    fn drop(&mut self) {
        self.shared.lock().is_over = true;
        self.shared.changed.notify_one();
        let _ = self.sentry.take().map(JoinHandle::join);
    }
}

impl Child<'_> {
    /// Returns only on failure.
    fn become_the_command(&self) {
        if self.entry.prepare(self.ends).and_then(|()| self.entry.take_rights()).is_err() {
            return;
        }
        if let Some(path) = self.command.find(&mut [0; libc::PATH_MAX as usize]) {
            self.executes.store(true, Ordering::SeqCst);
            self.command.execute(path);
            self.executes.store(false, Ordering::SeqCst);
        }
    }
}

impl Shared {
    /// Ends a start that is under way at two looks in a row.
    fn watch(&self) {
        let (mut state, mut last) = (self.lock(), 0);
        while !state.is_over {
            let pid = self.pid.load(Ordering::SeqCst);
            if pid != 0 && pid == last {
                state.was_ended |= end_unless_it_runs(Pid::from_raw(pid));
            }
            last = pid;
            state = self.changed.wait_timeout(state, LOOK).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// True = it was killed, and its command has not run. With a stop pending no command can begin between the look and the kill.
fn end_unless_it_runs(pid: Pid) -> bool {
    let _ = kill(pid, Signal::SIGSTOP);
    let is_waiting = kernel_text::read(format!("/proc/{pid}/stat")).is_ok_and(|stat| is_fork(&stat));
    let _ = kill(pid, if is_waiting { Signal::SIGKILL } else { Signal::SIGCONT });
    is_waiting
}
