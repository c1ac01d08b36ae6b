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
use crate::worker::read::{FileData, MAX_PATHS, MAX_TOTAL_BYTES, ReadFiles, Span};
use crate::worker::tree::Delete;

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
    /// Falls back on the work directory's owner if the record is damaged, or was written by 0.2.0 or earlier.
    pub fn owner(&self, token: u64) -> io::Result<Owner> {
        match self.read_record(token) {
            Ok(AttemptRecord { user, credentials: Some(credentials), .. }) => Ok(Owner { user, credentials }),
            _ => Owner::of_dir(&self.work(token)),
        }
    }

    /// Whether the work directory has an entry, or may have one.
    pub fn has_files(&self, token: u64) -> io::Result<bool> {
        Ok(!dir_tree::names(&dir_tree::open_dir(&self.work(token))?).is_ok_and(|mut names| names.next().is_none()))
    }

    /// The operation that removes what the attempt's steps have unpacked, if there is anything.
    pub(super) fn step_scratch(&self, token: u64) -> Option<Delete> {
        let dir = self.work(token);
        dir_tree::open_entry(&dir_tree::open_dir(&dir).ok()?, Path::new(SCRATCH_DIR), OFlags::empty()).ok()?;
        Some(Delete { dir, entry: Some(SCRATCH_DIR.into()) })
    }

    /// One result for each of the first [`MAX_PATHS`] absolute paths; `None` = missing or inaccessible to the job.
    /// Reads only regular files, up to [`MAX_TOTAL_BYTES`] in all.
    pub async fn read_files(&self, token: u64, mut files: Vec<(PathBuf, Span)>) -> io::Result<Vec<Option<FileData>>> {
        files.truncate(MAX_PATHS);
        let (count, owner) = (files.len(), block_in_place(|| self.owner(token))?);
        let mut worker = self.workers().start(&owner, ReadFiles(files)).await?;
        let (mut contents, mut bytes) = (Vec::new(), 0);
        loop {
            match worker.receive().await? {
                Frame::Data(data) if contents.len() < count && bytes + data.len() <= MAX_TOTAL_BYTES => {
                    bytes += data.len();
                    contents.push(data);
                }
                Frame::Done(files) if files.len() == count && contents.len() == count => {
                    return Ok(files
                        .into_iter()
                        .zip(contents)
                        .map(|(file, data)| Some(FileData { data, ..file? }))
                        .collect());
                }
                _ => return Err(malformed()),
            }
        }
    }
}
