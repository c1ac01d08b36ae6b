//! The IDs of a job's account, and the permanent switch to them.

use std::io;

use nix::sys::prctl;
use rustix::process::{getegid, geteuid, getgroups};
use rustix::thread::{
    CapabilitySet, CapabilitySets, Gid, Uid, set_capabilities, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};
use serde::{Deserialize, Serialize};

use crate::ipc::record::User;

/// Distributions give lower IDs to root and to the accounts of daemons.
pub const FIRST_USER_UID: u32 = 1_000;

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

    pub fn gids(&self) -> Vec<Gid> {
        self.groups.iter().copied().map(Gid::from_raw).collect()
    }

    /// Switches a single-threaded process to these IDs for good. The user can then signal it, but not trace it. Does
    /// nothing if they are root's, or if the caller is not root.
    pub fn assume(&self) -> io::Result<()> {
        if self.uid == 0 || !geteuid().is_root() {
            return Ok(());
        }
        let (uid, gid, none) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid), CapabilitySet::empty());
        set_thread_groups(&self.gids())?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        // Whatever fs.suid_dumpable says.
        prctl::set_dumpable(false)?;
        // With SECBIT_NO_SETUID_FIXUP the change of uid has not cleared them.
        Ok(set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?)
    }
}
