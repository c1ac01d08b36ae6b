//! Account lookups with a timeout, since a directory service such as LDAP may hang.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use nix::errno::Errno;

/// Timeout for an account lookup, which may query a remote service such as LDAP.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// With this many lookups pending, the service counts as hung and further ones fail at once.
pub const MAX_PENDING_LOOKUPS: usize = 4;

/// Runs a lookup with a timeout. `pending` counts unfinished lookups, each of which occupies a thread.
pub fn in_time<T: Send + 'static>(
    pending: &'static AtomicUsize,
    timeout: Duration,
    name: String,
    ask: fn(&str) -> io::Result<T>,
) -> io::Result<T> {
    let silent =
        || io::Error::new(io::ErrorKind::TimedOut, "the account lookup service on this host is not responding");
    if pending.fetch_add(1, Ordering::Relaxed) >= MAX_PENDING_LOOKUPS {
        pending.fetch_sub(1, Ordering::Relaxed);
        return Err(silent());
    }
    let (tell, answer) = mpsc::channel();
    let asking = std::thread::Builder::new().name("accounts".to_owned()).spawn(move || {
        let found = ask(&name);
        pending.fetch_sub(1, Ordering::Relaxed);
        let _ = tell.send(found);
    });
    if let Err(error) = asking {
        pending.fetch_sub(1, Ordering::Relaxed);
        return Err(error);
    }
    answer.recv_timeout(timeout).unwrap_or_else(|_| Err(silent()))
}

/// Whether this machine has the account. Fails if the directory service times out.
pub fn exists(name: &str) -> io::Result<bool> {
    static PENDING: AtomicUsize = AtomicUsize::new(0);
    Ok(in_time(&PENDING, LOOKUP_TIMEOUT, name.to_owned(), passwd_entry)?.is_some())
}

/// Blocks until the directory service responds.
pub fn passwd_entry(name: &str) -> io::Result<Option<nix::unistd::User>> {
    match nix::unistd::User::from_name(name) {
        // Some directory services report a missing account as an error.
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        found => Ok(found?),
    }
}
