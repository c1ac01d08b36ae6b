//! Helpers for unit tests.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigHandler, Signal, signal};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Also use it after closing a socket or a locked file: a fork in another test holds a copy until its exec.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A command that, like a rank, does not inherit the signals that `nohup` and a shell's `&` ignore.
pub fn command_with_default_signals(program: &str) -> Command {
    let mut command = Command::new(program);
    // SAFETY: `signal` is async-signal-safe, and no handler is installed.
    unsafe {
        command.pre_exec(|| {
            for ignored in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT] {
                signal(ignored, SigHandler::SigDfl)?;
            }
            Ok(())
        });
    }
    command
}

/// Runs `work` in a thread with this uid, if the test runs as root.
pub fn in_thread_of<T: Send>(uid: u32, work: impl FnOnce() -> T + Send) -> T {
    let run = || {
        crate::sys::credentials::Credentials { uid, gid: uid, groups: Vec::new() }.assume().unwrap();
        work()
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}
