//! Sends a deadline as a signal's payload. The control page is a mapped file, so a hung disk blocks stores to it and
//! would expire a healthy rank's lease. Older shims treat the signal as a wake-up and read their page.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::libc::{self, signalfd_siginfo};

/// Marks a deadline in the upper bits, so that another sender's value is not taken for one.
const MARK: u64 = 0xa7e5 << 48;
const DEADLINE: u64 = (1 << 48) - 1;

/// The kernel's `siginfo_t` of a signal with a value.
#[repr(C)]
struct SigInfo {
    signal: i32,
    errno: i32,
    code: i32,
    _gap: i32,
    pid: i32,
    uid: u32,
    value: u64,
    _rest: [u64; 12],
}

/// `deadline`: ms of CLOCK_BOOTTIME.
pub fn send(shim: impl AsFd, deadline: u64) -> io::Result<()> {
    let info = SigInfo {
        signal: libc::SIGUSR1,
        errno: 0,
        code: libc::SI_QUEUE,
        _gap: 0,
        pid: std::process::id() as i32,
        uid: rustix::process::getuid().as_raw(),
        value: MARK | deadline.min(DEADLINE),
        _rest: [0; 12],
    };
    // SAFETY: the kernel reads a whole siginfo_t of 128 bytes, which `info` is.
    let sent = unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, shim.as_fd().as_raw_fd(), libc::SIGUSR1, &raw const info, 0)
    };
    if sent == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// `None` = the signal is only a wake.
pub fn deadline(info: &signalfd_siginfo) -> Option<u64> {
    let is_it = info.ssi_signo as i32 == libc::SIGUSR1 && info.ssi_code == libc::SI_QUEUE;
    (is_it && info.ssi_ptr & !DEADLINE == MARK).then_some(info.ssi_ptr & DEADLINE)
}

const _: () = assert!(size_of::<SigInfo>() == 128);
