//! Tracks the checkpoint files in attempts' work directories, so that they can be deleted once they are superseded.
//!
//! Each such attempt has a list, `checkpoint-files/TOKEN-JOB`, of the files that its last snapshot copied. The list is
//! empty if a checkpoint was only restored there; the attempt's manifest names those files. Lists are not synced, since
//! a lost one only keeps files for longer.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use proto::v1::CheckpointDirectory;
use tokio::task::block_in_place;

use crate::agent::data_dir::attempts::Attempts;
use crate::ipc::record::is_gone;
use crate::worker::manifest;
use crate::worker::transfer::{Prune, Source};

#[derive(Clone)]
pub(super) struct Directories {
    lists: PathBuf,
    attempts: Attempts,
}

impl Directories {
    pub fn new(data_dir: &Path, attempts: Attempts) -> Self {
        Self { lists: data_dir.join("checkpoint-files"), attempts }
    }

    pub fn load(&self) -> Vec<CheckpointDirectory> {
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let (token, job_id) = name.to_str()?.split_once('-')?;
            let has_saved = entry.metadata().ok()?.len() > 0;
            Some(CheckpointDirectory { token: token.parse().ok()?, job_id: job_id.parse().ok()?, has_saved })
        };
        fs::read_dir(&self.lists).into_iter().flatten().flatten().filter_map(parse).collect()
    }

    fn list(&self, token: u64, job_id: u64) -> PathBuf {
        self.lists.join(format!("{token}-{job_id}"))
    }

    /// Creates the attempt's list if it is missing, and returns its path.
    pub fn track(&self, token: u64, job_id: u64) -> io::Result<PathBuf> {
        let list = self.list(token, job_id);
        DirBuilder::new().recursive(true).mode(0o700).create(&self.lists)?;
        File::options().append(true).create(true).mode(0o600).open(&list)?;
        Ok(list)
    }

    pub fn untrack(&self, directory: CheckpointDirectory) {
        let _ = fs::remove_file(self.list(directory.token, directory.job_id));
    }

    /// Deletes the directory's checkpoint files. Returns false if that is to be tried again.
    pub async fn prune(&self, directory: CheckpointDirectory) -> bool {
        let CheckpointDirectory { token, job_id, .. } = directory;
        // A node that was cut off may still be stopping the attempt.
        if block_in_place(|| self.attempts.may_run(token)) {
            return false;
        }
        let manifest = Some(self.attempts.dir(token).join(manifest::FILE));
        let work = Source { root: self.attempts.work(token), manifest, ..Source::default() };
        let pruned = match block_in_place(|| self.attempts.owner(token)) {
            Ok(owner) => self.attempts.workers().run(&owner, Prune { work, saved: self.list(token, job_id) }).await,
            Err(error) => Err(error),
        };
        match pruned {
            // An epilog may kill all of the user's processes.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return false,
            Err(error) if !is_gone(&error) => tracing::warn!(token, %error, "failed to delete superseded checkpoints"),
            _ => {}
        }
        block_in_place(|| self.untrack(directory));
        true
    }
}
