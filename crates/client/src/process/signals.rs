//! The signals that stop a command, and those that a daemon ignores.

use std::io::{self, IsTerminal};
use std::time::Duration;

use nix::sys::signal::{SigHandler, SigSet, Signal as Number};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Failure, HUNG_UP, INTERRUPTED, TERMINATED};

/// A cluster that is well answers a submission within this time.
const SUBMIT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Undoes what the parent process may have passed on: blocked signals, and an ignored SIGCHLD, with which no process
/// learns how its children ended. Call it before any thread is made.
pub fn clear_inherited() {
    let _ = SigSet::empty().thread_set_mask();
    // SAFETY: the default action runs no code of this program.
    let _ = unsafe { nix::sys::signal::signal(Number::SIGCHLD, SigHandler::SigDfl) };
}

/// SIGINT and SIGTERM. None is missed once this exists.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// SIGHUP, for a command that has to clean up when the terminal closes.
    hangup: Option<Signal>,
    /// The exit code of a signal deferred by [`Self::outlast`].
    put_off: Option<u8>,
}

impl Signals {
    pub fn listen() -> Result<Self, Failure> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, hangup: None, put_off: None })
    }

    /// For a command whose cluster ends with it: a closed terminal must not leave jobs behind.
    pub fn with_terminal() -> Result<Self, Failure> {
        Ok(Self { hangup: Some(signal(SignalKind::hangup())?), ..Self::listen()? })
    }

    /// The same, unless `nohup` says that the command is to outlive its terminal.
    pub fn unless_nohup() -> Result<Self, Failure> {
        // SAFETY: ignoring runs no code of this program.
        let before = unsafe { nix::sys::signal::signal(Number::SIGHUP, SigHandler::SigIgn) };
        if matches!(before, Ok(SigHandler::SigIgn)) { Self::listen() } else { Self::with_terminal() }
    }

    /// Whether SIGHUP is handled. Otherwise it ends only this process.
    pub fn has_terminal(&self) -> bool {
        self.hangup.is_some()
    }

    /// Awaits a submission, deferring the first signal to [`Self::next`]: cancelling the job requires its ID.
    pub async fn outlast<T>(&mut self, submission: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::pin!(submission);
        let first = tokio::select! {
            biased;
            answer = &mut submission => return Ok(answer),
            code = self.next() => code,
        };
        // One act can send two signals: `timeout` does, and so does a terminal that closes.
        let second = async {
            tokio::time::sleep(SUBMIT_GRACE_PERIOD).await;
            eprintln!(
                "Interrupted: waiting for the cluster to respond so that the job can be cancelled. Press Ctrl-C \
                 again to exit without waiting."
            );
            loop {
                match self.next().await {
                    HUNG_UP => {}
                    code => break code,
                }
            }
        };
        let answer = tokio::select! {
            answer = submission => answer,
            code = second => {
                return Err(Failure::new(code, "the job may have been submitted").advise("ares queue --me lists yours"));
            }
        };
        self.put_off = Some(first);
        Ok(answer)
    }

    /// Waits for the next signal; returns its exit code.
    pub async fn next(&mut self) -> u8 {
        if let Some(code) = self.put_off.take() {
            return code;
        }
        tokio::select! {
            _ = self.interrupt.recv() => INTERRUPTED,
            _ = self.terminate.recv() => TERMINATED,
            () = closed(self.hangup.as_mut()) => HUNG_UP,
        }
    }
}

/// Waits for SIGHUP, then sends all output to /dev/null: a failed write to the closed terminal must not end the program
/// before it has cleaned up.
async fn closed(hangup: Option<&mut Signal>) {
    match hangup {
        Some(hangup) => hangup.recv().await,
        None => std::future::pending().await,
    };
    if let Ok(null) = std::fs::File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(&null).and_then(|()| rustix::stdio::dup2_stderr(&null));
    }
}

/// For a daemon, within its runtime: tools that rotate logs send these signals, and they must not end it. A closed
/// terminal still does. `reloads`: the daemon has a use of its own for SIGHUP.
pub fn outlive_log_rotation(reloads: bool) -> io::Result<()> {
    let kinds = [SignalKind::user_defined1(), SignalKind::user_defined2(), SignalKind::hangup()];
    let count = if reloads || io::stdin().is_terminal() { 2 } else { 3 };
    for kind in kinds.into_iter().take(count) {
        let mut listener = signal(kind)?;
        tokio::spawn(async move {
            while listener.recv().await.is_some() {
                tracing::info!(signal = kind.as_raw_value(), "nothing to reload or reopen: the log goes to stderr");
            }
        });
    }
    tell_of_limits()
}

/// Uncaught, SIGXFSZ and SIGXCPU end the program silently. Caught, a write beyond the largest size fails with an error that says
/// why, and a last line tells why the kernel kills a program that has used up its CPU time, a second later. Must be called
/// within a runtime.
pub fn tell_of_limits() -> io::Result<()> {
    let sizes = "file size limit exceeded: raise ulimit -f, or LimitFSIZE";
    let times = "CPU time limit exceeded, terminating: raise ulimit -t, or LimitCPU";
    tell_at(rustix::process::Signal::XFSZ, sizes)?;
    tell_at(rustix::process::Signal::XCPU, times)
}

fn tell_at(number: rustix::process::Signal, what: &'static str) -> io::Result<()> {
    // Rate-limits the message, since every write may fail.
    const LOG_INTERVAL: Duration = Duration::from_secs(60);
    let mut reached = signal(SignalKind::from_raw(number.as_raw()))?;
    tokio::spawn(async move {
        while reached.recv().await.is_some() {
            tracing::error!("{what}");
            tokio::time::sleep(LOG_INTERVAL).await;
        }
    });
    Ok(())
}
