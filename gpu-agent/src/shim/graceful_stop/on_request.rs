//! `shim --signal NUMBER PID...` delivers a user's signal like a warning. `ares cancel --signal` and srun run it in a
//! step, so it has only the job's privileges.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::Pid;

use super::{POLL_INTERVAL_MS, SignalScope, warn};
use crate::shim::process_tree::ProcessTree;

pub const SIGNAL_FLAG: &str = "--signal";

pub fn main(args: &[OsString]) -> io::Result<()> {
    let numbers: Option<Vec<i32>> = args.iter().map(|arg| arg.to_str()?.parse().ok()).collect();
    let Some([signal, handlers @ ..]) = numbers.as_deref() else {
        return Err(io::Error::other(format!("{SIGNAL_FLAG} takes a signal number and process IDs")));
    };
    // An interrupted delivery would leave processes stopped.
    SigSet::all().thread_block()?;
    let tree = ProcessTree::with_handlers(handlers);
    let mut delivery = warn(&tree, Pid::this(), Signal::try_from(*signal)?, SignalScope::Auto);
    while delivery.as_mut().is_some_and(|delivery| delivery.advance()) {
        std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
    }
    Ok(())
}
