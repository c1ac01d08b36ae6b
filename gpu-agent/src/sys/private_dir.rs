//! Lets a single account pass through a directory that stays the agent's.
//!
//! A job owns its work directory, and `tar x` or `cp -a` gives that directory the mode of the one that they copy. So the
//! barrier against other users has to be a parent that the job cannot change.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;

/// The format of this attribute is in Linux's `posix_acl_xattr.h`.
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
const ACL_VERSION: u32 = 2;
const OWNER: u16 = 0x01;
const NAMED_USER: u16 = 0x02;
const GROUP: u16 = 0x04;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;
const NO_ID: u32 = u32::MAX;

/// Closes `dir` to all but its owner and `uid`, who may enter it but not list or change it. On a file system without
/// ACLs, all members of `gid` may enter.
pub fn admit_only(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let entries: [(u16, u16, u32); 5] =
        [(OWNER, 0o7, NO_ID), (NAMED_USER, 0o1, uid), (GROUP, 0, NO_ID), (MASK, 0o1, NO_ID), (OTHERS, 0, NO_ID)];
    let mut acl = ACL_VERSION.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        acl.extend(tag.to_le_bytes());
        acl.extend(rights.to_le_bytes());
        acl.extend(id.to_le_bytes());
    }
    match setxattr(dir, ACL_ATTRIBUTE, &acl, XattrFlags::empty()) {
        Err(Errno::NOTSUP) => {
            chown(dir, None, Some(gid))?;
            fs::set_permissions(dir, Permissions::from_mode(0o710))
        }
        result => Ok(result?),
    }
}
