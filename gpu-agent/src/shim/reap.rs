//! The ends of a process's children, and of orphans below it.

use nix::errno::Errno;
use nix::libc;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use super::record::Exit;

/// What a process has used, with those that it has waited for.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub cpu_us: u64,
    /// The most memory of any one of them, in bytes.
    pub largest: u64,
}

pub enum Reaped {
    Ended(Pid, Exit, Usage),
    /// None has ended since.
    NoneYet,
    /// None is left.
    AllGone,
}

/// The next one that has ended. Does not wait.
pub fn reap() -> nix::Result<Reaped> {
    loop {
        // SAFETY: all zeros are a valid rusage.
        let (mut status, mut used) = (0, unsafe { std::mem::zeroed::<libc::rusage>() });
        // SAFETY: both pointers are valid for the call.
        let pid = match Errno::result(unsafe { libc::wait4(-1, &mut status, libc::WNOHANG, &mut used) }) {
            Ok(0) => return Ok(Reaped::NoneYet),
            Ok(pid) => Pid::from_raw(pid),
            Err(Errno::ECHILD) => return Ok(Reaped::AllGone),
            Err(Errno::EINTR) => continue,
            Err(errno) => return Err(errno),
        };
        let exit = match status {
            _ if libc::WIFEXITED(status) => Exit { code: libc::WEXITSTATUS(status), signal: 0 },
            _ if libc::WIFSIGNALED(status) => Exit { code: 0, signal: libc::WTERMSIG(status) as u8 },
            _ => continue,
        };
        let cpu_us = micros(TimeVal::from(used.ru_utime) + TimeVal::from(used.ru_stime));
        return Ok(Reaped::Ended(pid, exit, Usage { cpu_us, largest: used.ru_maxrss.unsigned_abs() << 10 }));
    }
}

/// CPU time of all that this process has reaped so far.
pub fn reaped_ms() -> u64 {
    getrusage(UsageWho::RUSAGE_CHILDREN).map_or(0, |used| micros(used.user_time() + used.system_time()) / 1_000)
}

fn micros(time: TimeVal) -> u64 {
    u64::try_from(time.num_microseconds()).unwrap_or(0)
}

/// Whether any is left, ended or not.
pub fn has_children() -> bool {
    waitid(Id::All, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT) != Err(Errno::ECHILD)
}
