//! Gives the work directory of a job with `--persist` the same path in every attempt. Frameworks store absolute paths
//! and resolve links, so the directory itself must be there.
//!
//! It is `attempts/persist/JOB`, and the attempt's `work` is a link to it. `JOB.attempt` beside it names that attempt. When
//! the job's next attempt starts on this node, the directory moves to where the link was.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use job_runtime::atomic_file::{self, Durability};

use super::attempts::{Attempts, WORK, make_dir};
use crate::ipc::record::is_gone;
use crate::sys::dir_tree;

const DIR: &str = "persist";
const OWNER_EXTENSION: &str = "attempt";
/// In the attempt's directory, until the checkpoint version after its exit has been taken or given up. It has the persistent path.
const AWAITS_CAPTURE: &str = "awaits-capture";

impl Attempts {
    /// Where the attempt's `work` leads, if it is a link.
    pub(super) fn pinned_work(&self, token: u64) -> Option<PathBuf> {
        let target = fs::read_link(self.dir(token).join(WORK)).ok()?;
        let job: u64 = target.strip_prefix(Path::new("..").join(DIR)).ok()?.to_str()?.parse().ok()?;
        Some(self.pinned_path(job))
    }

    pub fn pinned_path(&self, job: u64) -> PathBuf {
        self.root().join(DIR).join(job.to_string())
    }

    /// Moves the attempt's complete work directory to the job's place.
    pub fn pin_work(&self, token: u64, job: u64, persistent_path: &str) -> io::Result<()> {
        let (link, pinned) = (self.dir(token).join(WORK), self.pinned_path(job));
        make_dir(&self.root().join(DIR), 0o711)?;
        self.vacate(&pinned)?;
        // Synced, or a power cut could leave a directory that belongs to no attempt.
        atomic_file::write_private(
            &pinned.with_extension(OWNER_EXTENSION),
            token.to_string().as_bytes(),
            Durability::Full,
        )?;
        fs::rename(&link, &pinned)?;
        symlink(Path::new("..").join(DIR).join(job.to_string()), link)?;
        atomic_file::write_private(
            &self.dir(token).join(AWAITS_CAPTURE),
            persistent_path.as_bytes(),
            Durability::Unsynced,
        )
    }

    /// Returns the directory of an earlier attempt to that attempt.
    fn vacate(&self, pinned: &Path) -> io::Result<()> {
        if !pinned.try_exists()? {
            return Ok(());
        }
        let token = fs::read_to_string(pinned.with_extension(OWNER_EXTENSION))?.parse().map_err(io::Error::other)?;
        make_dir(&self.dir(token), 0o711)?;
        dir_tree::remove(&self.dir(token).join(WORK))?;
        fs::rename(pinned, self.dir(token).join(WORK))
    }

    /// The attempt's work directory is gone, and its link is about to go.
    pub(super) fn unpin_work(&self, token: u64) {
        let Some(owner) = self.pinned_work(token).map(|pinned| pinned.with_extension(OWNER_EXTENSION)) else { return };
        let _ = fs::remove_file(owner);
    }

    /// The attempt's persistent path, while its work directory must stay as it is.
    pub fn path_to_capture(&self, token: u64) -> Option<PathBuf> {
        let path = fs::read_to_string(self.dir(token).join(AWAITS_CAPTURE)).ok()?;
        (!path.is_empty()).then(|| path.into())
    }

    /// Lets [`Self::seal`] reduce the work directory to its results.
    pub fn end_capture(&self, token: u64) -> io::Result<()> {
        fs::remove_file(self.dir(token).join(AWAITS_CAPTURE))
            .or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
    }
}
