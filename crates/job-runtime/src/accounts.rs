//! Account lookups with a timeout, since a directory service such as LDAP may hang.

use std::io;
use std::sync::{Condvar, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use nix::errno::Errno;

/// Timeout for an account lookup, which may query a remote service such as LDAP.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Each occupies a thread until the service responds. Further lookups wait for their turn.
const MAX_RUNNING_LOOKUPS: usize = 4;

/// A queue of lookups.
#[derive(Default)]
pub struct Lookups {
    /// One for each running lookup, also after its caller has given up.
    deadlines: Mutex<Vec<Instant>>,
    finished: Condvar,
}

fn silent() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the account lookup service on this host is not responding")
}

impl Lookups {
    pub const fn new() -> Self {
        Self { deadlines: Mutex::new(Vec::new()), finished: Condvar::new() }
    }

    /// Runs a lookup. The time in the queue does not count towards `timeout`.
    pub fn run<T: Send + 'static>(
        &'static self,
        timeout: Duration,
        name: String,
        ask: fn(&str) -> io::Result<T>,
    ) -> io::Result<T> {
        let deadline = self.wait_for_turn(timeout)?;
        let (tell, answer) = mpsc::channel();
        let asking = std::thread::Builder::new().name("accounts".to_owned()).spawn(move || {
            let found = ask(&name);
            self.finish(deadline);
            let _ = tell.send(found);
        });
        asking.inspect_err(|_| self.finish(deadline))?;
        answer.recv_timeout(timeout).unwrap_or_else(|_| Err(silent()))
    }

    /// Returns the new lookup's deadline. Fails only once all running lookups are overdue: the service hangs then.
    fn wait_for_turn(&self, timeout: Duration) -> io::Result<Instant> {
        let mut deadlines = self.deadlines.lock().unwrap_or_else(PoisonError::into_inner);
        while deadlines.len() >= MAX_RUNNING_LOOKUPS {
            let left = deadlines.iter().max().and_then(|last| last.checked_duration_since(Instant::now()));
            let left = left.ok_or_else(silent)?;
            (deadlines, _) = self.finished.wait_timeout(deadlines, left).unwrap_or_else(PoisonError::into_inner);
        }
        let deadline = Instant::now() + timeout;
        deadlines.push(deadline);
        Ok(deadline)
    }

    fn finish(&self, deadline: Instant) {
        let mut deadlines = self.deadlines.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(position) = deadlines.iter().position(|other| *other == deadline) {
            deadlines.swap_remove(position);
        }
        self.finished.notify_one();
    }
}

/// Whether this machine has the account. Fails if the directory service times out.
pub fn exists(name: &str) -> io::Result<bool> {
    static LOOKUPS: Lookups = Lookups::new();
    Ok(LOOKUPS.run(LOOKUP_TIMEOUT, name.to_owned(), passwd_entry)?.is_some())
}

/// Blocks until the directory service responds.
pub fn passwd_entry(name: &str) -> io::Result<Option<nix::unistd::User>> {
    match nix::unistd::User::from_name(name) {
        // Some directory services report a missing account as an error.
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        found => Ok(found?),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn overlapping_lookups_wait_for_their_turn() {
        static LOOKUPS: Lookups = Lookups::new();
        let slow = |name: &str| {
            thread::sleep(Duration::from_millis(20));
            Ok(name.to_owned())
        };
        let callers: Vec<_> =
            (0..40).map(|n| thread::spawn(move || LOOKUPS.run(MINUTE, n.to_string(), slow))).collect();
        for (n, caller) in callers.into_iter().enumerate() {
            assert_eq!(caller.join().unwrap().unwrap(), n.to_string());
        }
    }

    #[test]
    fn a_hung_service_fails_further_lookups_without_more_threads() {
        static LOOKUPS: Lookups = Lookups::new();
        let hangs = |_: &str| {
            thread::sleep(60 * MINUTE);
            Ok(())
        };
        for _ in 0..MAX_RUNNING_LOOKUPS {
            let error = LOOKUPS.run(Duration::from_millis(1), String::new(), hangs).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
        assert_eq!(LOOKUPS.run(MINUTE, String::new(), |_| Ok(())).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
