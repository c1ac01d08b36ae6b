//! Access to the files of an attempt's job. The agent only checks whether there are any, and leaves the rest to a worker.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use job_runtime::steps::SCRATCH_DIR;
use rustix::fs::OFlags;
use tokio::task::block_in_place;

use super::attempts::{AttemptRecord, Attempts};
use crate::agent::workers::{Frame, Owner, malformed};
use crate::sys::credentials::Credentials;
use crate::sys::dir_tree;
use crate::worker::read::ReadFile;
use crate::worker::tree::Delete;
use crate::worker::work_place;

impl Owner {
    pub fn of_dir(dir: &Path) -> io::Result<Self> {
        // A FUSE mount could claim any owner.
        let meta = std::fs::File::from(dir_tree::open_dir(dir)?).metadata()?;
        Ok(Self {
            user: String::new(),
            credentials: Credentials { uid: meta.uid(), gid: meta.gid(), groups: Vec::new() },
        })
    }
}

impl Attempts {
    /// Falls back on the work directory's owner if the record is damaged, or an earlier release wrote it without one.
    pub fn owner(&self, token: u64) -> io::Result<Owner> {
        match self.read_record(token) {
            Ok(AttemptRecord { user, credentials: Some(credentials), .. }) => Ok(Owner { user, credentials }),
            _ => Owner::of_dir(&self.work(token)),
        }
    }

    /// Whether the work directory has an entry, or may have one.
    pub fn has_files(&self, token: u64) -> io::Result<bool> {
        Ok(!dir_tree::names(&work_place::open(&self.home(token))?).is_ok_and(|mut names| names.next().is_none()))
    }

    /// The operation that removes what the attempt's steps have unpacked, if there is anything.
    pub(super) fn step_scratch(&self, token: u64) -> Option<Delete> {
        let dir = self.work(token);
        dir_tree::open_entry(&dir_tree::open_dir(&dir).ok()?, Path::new(SCRATCH_DIR), OFlags::empty()).ok()?;
        Some(Delete { dir, entry: Some(SCRATCH_DIR.into()) })
    }

    /// Reads the start of a regular file with the job's credentials. The path must be absolute.
    pub async fn read_file(&self, token: u64, path: PathBuf, max_bytes: u64) -> io::Result<Vec<u8>> {
        let owner = block_in_place(|| self.owner(token))?;
        match self.workers().start(&owner, ReadFile { path, max_bytes }).await?.receive().await? {
            Frame::Data(data) => Ok(data),
            Frame::Done(()) => Err(malformed()),
        }
    }
}
