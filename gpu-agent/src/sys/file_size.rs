//! The largest size that this process may give a file: `ulimit -f`, or `LimitFSIZE` of a service. Replicas and shims raise
//! their soft limit to the hard one. Ranks keep the limit that the agent was started with.

use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit as far as it may go, and returns it in bytes; `None` = no limit. A write beyond it is an error from then
/// on, and no longer the end of the process.
pub fn raise() -> Option<u64> {
    // SAFETY: no handler is installed.
    let _ = unsafe { signal(Signal::SIGXFSZ, SigHandler::SigIgn) };
    let limit = getrlimit(Resource::Fsize);
    let _ = setrlimit(Resource::Fsize, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Fsize).current
}
