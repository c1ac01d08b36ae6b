//! Records what was unpacked, to tell an upload's files from those that the job created or changed.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

use crate::agent::data_dir::attempts::Attempts;
use crate::sys::credentials::as_user;

/// In the attempt's directory.
pub const FILE: &str = "upload-manifest";
const MAX_BYTES: u64 = 128 << 20;

/// A fingerprint, a space, the relative path and a NUL.
pub fn entry(path: &Path, meta: &Metadata) -> Vec<u8> {
    let fingerprint = format!("{}:{}:{}.{} ", meta.ino(), meta.len(), meta.mtime(), meta.mtime_nsec());
    [fingerprint.as_bytes(), path.as_os_str().as_bytes(), b"\0"].concat()
}

#[derive(Default)]
pub struct Manifest(HashSet<Vec<u8>>);

impl Manifest {
    /// Empty if the attempt has none.
    pub fn read(attempts: &Attempts, token: u64) -> Self {
        // A job with the agent's own account can put a link or a pipe in its place.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
        let file = File::options().read(true).custom_flags(flags).open(attempts.dir(token).join(FILE));
        let mut bytes = Vec::new();
        let _ = file.and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes));
        Self(bytes.split_inclusive(|byte| *byte == 0).map(<[u8]>::to_vec).collect())
    }

    pub fn is_unchanged(&self, path: &Path, meta: &Metadata) -> bool {
        !self.0.is_empty() && self.0.contains(&entry(path, meta))
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let paths = self.0.iter().filter_map(|entry| entry.strip_suffix(b"\0")?.splitn(2, |byte| *byte == b' ').nth(1));
        paths.map(|path| Path::new(OsStr::from_bytes(path)))
    }
}

/// Removes the unchanged files of an ended attempt, or an array would keep a copy of them for each task.
pub fn prune(attempts: &Attempts, token: u64) -> io::Result<()> {
    let (manifest, work) = (Manifest::read(attempts, token), attempts.work(token).canonicalize()?);
    let Some(user) = attempts.read_record(token)?.credentials else { return Ok(()) };
    as_user(Some(user), || {
        for path in manifest.paths() {
            let file = work.join(path);
            // The job may have moved a directory elsewhere, and left a link in its place.
            let is_in_place = file.parent().is_some_and(|dir| dir.canonicalize().is_ok_and(|real| real == dir));
            if is_in_place && file.symlink_metadata().is_ok_and(|meta| manifest.is_unchanged(path, &meta)) {
                fs::remove_file(&file)?;
                let _ = file.ancestors().skip(1).take_while(|dir| *dir != work).try_for_each(fs::remove_dir);
            }
        }
        io::Result::Ok(())
    })??;
    fs::remove_file(attempts.dir(token).join(FILE))
}
