//! The limit of open files. The agent needs several for each rank and each reader of a log, a replica one for each
//! connection: both raise their soft limit to the hard one. Ranks get the limit that the agent was started with, since
//! a program that uses select(2) breaks above 1024.
//!
//! Descriptors that a daemon inherits, such as a lock from `flock`, are not passed to its children. A shim receives
//! some as its standard streams, and moves them aside.

use std::fs::File;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::OnceLock;

use nix::libc::{F_SETFD, FD_CLOEXEC, fcntl};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

static ORIGINAL_LIMIT: OnceLock<u64> = OnceLock::new();
static INHERITED: OnceLock<Vec<RawFd>> = OnceLock::new();

/// Marks all inherited descriptors except the standard streams close-on-exec.
pub fn set_cloexec_on_inherited() {
    set_flags(INHERITED.get_or_init(job_runtime::steps::inherited::descriptors), FD_CLOEXEC);
}

/// Undoes [`set_cloexec_on_inherited`] and [`raise`] before the daemon re-executes itself.
pub fn restore() {
    set(original_limit());
    set_flags(INHERITED.get().map_or(&[], Vec::as_slice), 0);
}

fn set_flags(files: &[RawFd], flags: i32) {
    for file in files {
        // SAFETY: the file stays open, and no value of this program owns it.
        unsafe { fcntl(*file, F_SETFD, flags) };
    }
}

/// Raises the soft limit of this process.
pub fn raise() {
    let limit = getrlimit(Resource::Nofile);
    ORIGINAL_LIMIT.get_or_init(|| limit.current.unwrap_or(0));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, limit = limit.current, "failed to raise the open file limit");
    }
}

/// The soft limit before [`raise`]; 0 = not raised, or no limit.
pub fn original_limit() -> u64 {
    ORIGINAL_LIMIT.get().copied().unwrap_or(0)
}

/// Sets the soft limit of a rank's process, where the hard limit allows it.
pub fn set(files: u64) {
    let limit = getrlimit(Resource::Nofile);
    if files > 0 {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..limit });
    }
}

/// The lock arrives as standard input, so it is held without a gap from before this process existed. It moves to
/// another descriptor, since the rank needs standard input.
pub(crate) fn take_stdin() -> io::Result<OwnedFd> {
    let lock = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 10)?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(lock)
}

/// If the rank reads input, the socket for it arrives as standard output.
pub(crate) fn take_stdout() -> io::Result<OwnedFd> {
    let pipe = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdout(), 10)?;
    rustix::stdio::dup2_stdout(File::options().write(true).open("/dev/null")?)?;
    Ok(pipe)
}
