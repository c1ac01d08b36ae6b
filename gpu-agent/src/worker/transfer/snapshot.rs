//! Copies a tree within the node. The kernel clones the files where it can. Hard links would not do, because jobs
//! overwrite files in place.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};

use super::check_space;
use super::source::{Handles, Item, Source, truncated};
use crate::sys::dir_tree;
use crate::worker::unpack::copied_mode;
use crate::worker::{Channel, Class, Operation};

/// Returns the bytes copied, or fails with `EFBIG` above `max_bytes`.
#[derive(Serialize, Deserialize)]
pub struct Snapshot {
    pub source: Source,
    /// An empty directory.
    pub target: PathBuf,
    pub max_bytes: u64,
}

impl Operation for Snapshot {
    const NAME: &'static str = "snapshot";
    const CLASS: Class = Class::Launch;
    type Handles = (Handles, OwnedFd);
    type Output = u64;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((self.source.open()?, dir_tree::open_dir(&self.target)?))
    }

    fn run(self, (handles, target): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        fchdir(target)?;
        copy(&self.source, handles, Path::new("."), self.max_bytes)
    }
}

pub(super) fn copy(source: &Source, handles: Handles, root: &Path, max_bytes: u64) -> io::Result<u64> {
    let mut bytes = 0u64;
    source.for_each(handles, |path, item| match item {
        Item::Directory => fs::create_dir(root.join(path)),
        Item::Link(target) => symlink(target, root.join(path)),
        Item::File(file, meta) => {
            bytes = bytes.checked_add(meta.len()).filter(|bytes| *bytes <= max_bytes).ok_or(Errno::FBIG)?;
            check_space(root, meta.len())?;
            let mut copy = File::create_new(root.join(path))?;
            if io::copy(&mut file.take(meta.len()), &mut copy)? < meta.len() {
                return Err(truncated(path));
            }
            copy.set_permissions(Permissions::from_mode(copied_mode(meta.mode())))?;
            copy.set_modified(meta.modified()?)
        }
    })?;
    Ok(bytes)
}
