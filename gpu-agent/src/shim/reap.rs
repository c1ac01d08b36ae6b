//! Reaps children and adopted orphans.

use nix::errno::Errno;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;

use crate::ipc::record::Exit;

pub enum Reaped {
    Ended(Pid, Exit),
    /// Children exist, but none has exited.
    NoneYet,
    /// No children remain.
    AllGone,
}

/// Reaps one exited child without blocking.
pub fn reap() -> nix::Result<Reaped> {
    loop {
        return match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) => Ok(Reaped::Ended(pid, Exit { code, signal: 0 })),
            Ok(WaitStatus::Signaled(pid, signal, _)) => {
                Ok(Reaped::Ended(pid, Exit { code: 0, signal: signal as i32 as u8 }))
            }
            Ok(WaitStatus::StillAlive) => Ok(Reaped::NoneYet),
            Err(Errno::ECHILD) => Ok(Reaped::AllGone),
            Ok(_) | Err(Errno::EINTR) => continue,
            Err(errno) => Err(errno),
        };
    }
}

/// Whether any child remains, including zombies.
pub fn has_children() -> bool {
    waitid(Id::All, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT) != Err(Errno::ECHILD)
}
