//! What a child inherits from its parent. srun forks no task, so it captures this for the tasks on its own node.

use std::mem::MaybeUninit;
use std::os::fd::RawFd;

use nix::libc;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use serde::{Deserialize, Serialize};

/// Linux numbers its resource limits from 0.
const LIMIT_COUNT: u8 = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProcessState {
    umask: libc::mode_t,
    /// The number of a resource, its soft limit and its hard one.
    limits: Vec<(u8, libc::rlim_t, libc::rlim_t)>,
    ignored_signals: Vec<i32>,
}

impl ProcessState {
    pub fn current() -> Self {
        // The mask can only be read by setting it. Meanwhile, another thread creates at worst a private file.
        let mask = umask(Mode::S_IRWXG | Mode::S_IRWXO);
        umask(mask);
        let limits = (0..LIMIT_COUNT).filter_map(|resource| {
            let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
            // SAFETY: the call only fills in `limit`.
            let is_known = unsafe { libc::getrlimit(resource.into(), &raw mut limit) } == 0;
            is_known.then_some((resource, limit.rlim_cur, limit.rlim_max))
        });
        // Every Rust program ignores SIGPIPE.
        let ignored = Signal::iterator().filter(|signal| *signal != Signal::SIGPIPE && is_ignored(*signal));
        Self {
            umask: mask.bits(),
            limits: limits.collect(),
            ignored_signals: ignored.map(|signal| signal as i32).collect(),
        }
    }

    /// Applies the state to this process, which is about to execute a task.
    pub fn apply(&self) {
        umask(Mode::from_bits_truncate(self.umask));
        for &(resource, rlim_cur, rlim_max) in &self.limits {
            // SAFETY: the call only reads the limit.
            unsafe { libc::setrlimit(resource.into(), &libc::rlimit { rlim_cur, rlim_max }) };
        }
        for &signal in &self.ignored_signals {
            // SAFETY: ignoring a signal installs no handler.
            unsafe { libc::signal(signal, libc::SIG_IGN) };
        }
    }
}

pub fn is_ignored(signal: Signal) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action, the call only fills in the old one, for which all zeros are valid too.
    unsafe {
        libc::sigaction(signal as i32, std::ptr::null(), action.as_mut_ptr());
        action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// The descriptors beside the standard streams that a program executed now would inherit.
pub fn descriptors() -> Vec<RawFd> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // SAFETY: only asks for a flag; a number that is not open any more gives an error.
    numbers.filter(|number| *number > 2 && unsafe { libc::fcntl(*number, libc::F_GETFD) } == 0).collect()
}
