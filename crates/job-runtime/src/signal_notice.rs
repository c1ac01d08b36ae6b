//! Before a shim signals a job's tasks, it notifies srun and its proxies for remote tasks, so that they do not forward a
//! second copy. The notice is a SIGURG with a value: it needs no disk, and older releases ignore it.

use std::ffi::{CStr, c_int, c_void};
use std::io;
use std::sync::atomic::{AtomicI32, AtomicI64, Ordering};

use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use rustix::time::{ClockId, clock_gettime};

/// The name of the processes that get notices.
pub const PROCESS_NAME: &CStr = c"srun";
const STOP_FLAG: usize = 0x100;
const WARNING_FLAG: usize = 0x200;
const SIGNAL_MASK: usize = 0xff;
/// For this long after a warning, the same signal counts as a copy of it.
const WARNING_WINDOW_SECS: i64 = 10;

static STOP_SIGNAL: AtomicI32 = AtomicI32::new(0);
static WARNING_SIGNAL: AtomicI32 = AtomicI32::new(0);
static WARNED_AT: AtomicI64 = AtomicI64::new(0);

#[derive(Clone, Copy, Debug)]
pub enum Notice {
    /// The grace period begins.
    Stop(Signal),
    /// The time limit is near.
    Warning(Signal),
}

impl Notice {
    /// Notifies the listeners among these processes.
    #[cfg(target_os = "linux")]
    pub fn send(self, pids: impl IntoIterator<Item = i32>) {
        let value = match self {
            Self::Stop(signal) => STOP_FLAG | signal as usize,
            Self::Warning(signal) => WARNING_FLAG | signal as usize,
        };
        for pid in pids {
            let name = std::fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
            if name.trim_ascii_end() == PROCESS_NAME.to_bytes() {
                // SAFETY: the pointer only carries a number, and is never dereferenced.
                unsafe { libc::sigqueue(pid, libc::SIGURG, libc::sigval { sival_ptr: value as *mut c_void }) };
            }
        }
    }
}

/// Makes this process receive notices. Call it on the main thread.
pub fn listen() -> io::Result<()> {
    let action = SigAction::new(SigHandler::SigAction(record), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler only reads the clock and stores atomics.
    unsafe { sigaction(Signal::SIGURG, &action) }?;
    #[cfg(target_os = "linux")]
    rustix::thread::set_name(PROCESS_NAME)?;
    Ok(())
}

extern "C" fn record(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid siginfo, whose value is zero if the sender gave none.
    let value = unsafe { (*info).si_value() }.sival_ptr as usize;
    let signal = (value & SIGNAL_MASK) as i32;
    match value & !SIGNAL_MASK {
        STOP_FLAG => STOP_SIGNAL.store(signal, Ordering::SeqCst),
        WARNING_FLAG => {
            WARNED_AT.store(now_secs(), Ordering::SeqCst);
            WARNING_SIGNAL.store(signal, Ordering::SeqCst);
        }
        _ => {}
    }
}

fn now_secs() -> i64 {
    clock_gettime(ClockId::Monotonic).tv_sec
}

/// The signal with which the job is being stopped, if it is.
pub fn stop_signal() -> Option<Signal> {
    Signal::try_from(STOP_SIGNAL.load(Ordering::SeqCst)).ok()
}

/// Whether this signal repeats a warning that the tasks already have.
pub fn repeats_warning(signal: Signal) -> bool {
    WARNING_SIGNAL.load(Ordering::SeqCst) == signal as i32
        && now_secs() - WARNED_AT.load(Ordering::SeqCst) <= WARNING_WINDOW_SECS
}
