//! The session keyring survives fork, setuid and exec, and a process may use all keys in it, whoever owns them. So under a
//! root agent each rank gets a new one, which its steps share.
//!
//! An agent without root runs jobs as itself. They keep its keyring, which may hold the keys to that account's files.

use std::io;

use nix::errno::Errno;
use nix::libc::{self, KEY_SPEC_SESSION_KEYRING, KEY_SPEC_USER_KEYRING, c_long};
use nix::unistd::geteuid;

/// Whether a shim with this process's uid replaces the agent's keyring.
pub fn is_per_rank() -> bool {
    geteuid().is_root()
}

/// Call it in the shim, before it has threads. The keyring counts against root's quota: a user's allows only 200 keys.
pub fn start_session() -> io::Result<()> {
    if !is_per_rank() {
        return Ok(());
    }
    match keyctl(Operation::JoinNewSession) {
        // Where the kernel or a seccomp filter allows no keyrings, the job can't reach the agent's either.
        Err(errno) if keyctl(Operation::FindSession).is_ok() => {
            Err(io::Error::other(format!("a new session keyring: {}", errno.desc())))
        }
        _ => Ok(()),
    }
}

/// Makes the user's own keys usable, as pam_keyinit does at a login. Call it after setuid, in a session of [`start_session`].
pub fn link_user_keyring() {
    let _ = keyctl(Operation::LinkUserKeyring);
}

enum Operation {
    JoinNewSession,
    FindSession,
    LinkUserKeyring,
}

/// Neither nix nor rustix wraps keyctl(2).
fn keyctl(operation: Operation) -> nix::Result<c_long> {
    let (code, first, second) = match operation {
        Operation::JoinNewSession => (libc::KEYCTL_JOIN_SESSION_KEYRING, 0, 0),
        Operation::FindSession => (libc::KEYCTL_GET_KEYRING_ID, KEY_SPEC_SESSION_KEYRING, 0),
        Operation::LinkUserKeyring => (libc::KEYCTL_LINK, KEY_SPEC_USER_KEYRING, KEY_SPEC_SESSION_KEYRING),
    };
    // SAFETY: the arguments are numbers, or a null pointer in place of the new keyring's name.
    Errno::result(unsafe { libc::syscall(libc::SYS_keyctl, code, c_long::from(first), c_long::from(second)) })
}
