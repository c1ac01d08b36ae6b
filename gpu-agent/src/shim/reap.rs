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

impl Usage {
    fn of(used: &libc::rusage) -> Self {
        let cpu_us = micros(TimeVal::from(used.ru_utime) + TimeVal::from(used.ru_stime));
        Self { cpu_us, largest: used.ru_maxrss.unsigned_abs() << 10 }
    }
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
        return Ok(Reaped::Ended(pid, exit, Usage::of(&used)));
    }
}

/// How this child has ended, if it has. It is left for [`reap`].
pub fn peek(pid: Pid) -> Option<(Exit, Usage)> {
    // SAFETY: all zeros are valid for both.
    let (mut info, mut used) = unsafe { std::mem::zeroed::<(libc::siginfo_t, libc::rusage)>() };
    let flags = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: both pointers are valid for the call. The C library's own does not tell what the child has used.
    unsafe { libc::syscall(libc::SYS_waitid, libc::P_PID, pid.as_raw(), &raw mut info, flags, &raw mut used) };
    // SAFETY: the kernel has written the news of a child, or nothing.
    let status = unsafe { info.si_status() };
    let exit = match info.si_code {
        libc::CLD_EXITED => Exit { code: status, signal: 0 },
        libc::CLD_KILLED | libc::CLD_DUMPED => Exit { code: 0, signal: status as u8 },
        _ => return None,
    };
    Some((exit, Usage::of(&used)))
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
