//! Lets a thread of a root process open, read and write files with a user's rights.
//!
//! Opening as the user is not enough. The kernel also consults the caller on each write: for quotas, for the blocks
//! reserved for root, for clearing setuid bits, and for many files in /proc and /sys.

use std::io;

use rustix::process::{getegid, geteuid, getgroups};
use rustix::thread::{
    CapabilitySet, CapabilitySets, Gid, Uid, capabilities, set_capabilities, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};
use serde::{Deserialize, Serialize};

use crate::ipc::record::User;

/// The IDs that decide file access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl From<&User> for Credentials {
    fn from(user: &User) -> Self {
        Self { uid: user.uid, gid: user.gid, groups: user.groups.clone() }
    }
}

impl Credentials {
    /// The effective credentials of the calling thread.
    pub fn current() -> io::Result<Self> {
        let groups = getgroups()?.into_iter().map(Gid::as_raw).collect();
        Ok(Self { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups })
    }

    fn set_groups(&self) -> rustix::io::Result<()> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        set_thread_res_gid(None, Gid::from_raw(self.gid), None)
    }
}

/// Runs `work` with the user's effective IDs and without capabilities, in the calling thread only. The real and saved
/// IDs stay root's, so the user can neither signal nor trace the thread.
///
/// Nothing changes if `user` is `None` or root, or if the caller is not root. `work` must not start a thread or a
/// process, nor rely on access(2), which checks the real IDs.
pub fn as_user<T>(user: Option<impl Into<Credentials>>, work: impl FnOnce() -> T) -> io::Result<T> {
    let user: Option<Credentials> = user.map(Into::into);
    let Some(user) = user.filter(|user| user.uid != 0 && geteuid().is_root()) else { return Ok(work()) };
    let saved = RestoreGuard { credentials: Credentials::current()?, capabilities: capabilities(None)? };
    user.set_groups()?;
    set_thread_res_uid(None, Uid::from_raw(user.uid), None)?;
    // With SECBIT_NO_SETUID_FIXUP the change of uid has not cleared them.
    set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..saved.capabilities })?;
    Ok(work())
}

/// Restores root's rights when dropped, also after an error or a panic.
struct RestoreGuard {
    credentials: Credentials,
    capabilities: CapabilitySets,
}

impl RestoreGuard {
    fn restore(&self) -> io::Result<()> {
        set_thread_res_uid(None, Uid::ROOT, None)?;
        set_capabilities(None, self.capabilities)?;
        // Without CAP_SETGID nothing was changed, and even setting the same groups would fail.
        if Credentials::current()? != self.credentials {
            self.credentials.set_groups()?;
        }
        Ok(())
    }
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        if let Err(error) = self.restore() {
            // A pooled thread would serve later requests as this user.
            tracing::error!(%error, "a thread could not restore its credentials");
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_dropped_and_restored_even_after_a_panic() {
        if !geteuid().is_root() {
            return eprintln!("SKIPPED: rights_are_dropped_and_restored_even_after_a_panic: needs root");
        }
        let state = || (Credentials::current().unwrap(), capabilities(None).unwrap().effective);
        let before = state();
        let user = Credentials { uid: 54_321, gid: 54_322, groups: vec![54_323] };
        let inside = as_user(Some(user.clone()), || (state(), rustix::process::getuid())).unwrap();
        assert_eq!(inside, ((user.clone(), CapabilitySet::empty()), Uid::ROOT));
        assert_eq!(state(), before);
        assert!(std::panic::catch_unwind(|| as_user::<()>(Some(user), || panic!("expected"))).is_err());
        assert_eq!(state(), before);
    }
}
