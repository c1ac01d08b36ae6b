//! Tracks the checkpoint files in attempts' work directories, so that they can be deleted once they are superseded.
//!
//! Each such attempt has a list, `checkpoint-files/TOKEN-JOB`, of the files that its last version copied. The list is
//! empty if a checkpoint was only restored there; the attempt's manifest names those files. Lists are not synced, since
//! a lost one only keeps files for longer.
//!
//! An attempt may also have kept earlier saves, such as its best epoch. No later checkpoint replaces those, so they stay
//! while the disk has room. Their list is then renamed to `TOKEN.earlier`.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use proto::v1::CheckpointDirectory;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::task::block_in_place;

use crate::agent::data_dir::attempts::Attempts;
use crate::ipc::record::is_gone;
use crate::sys::disk_space::DiskSpace;
use crate::worker::manifest;
use crate::worker::transfer::{FindUnsaved, Prune, Source};

const EARLIER: &str = "earlier";
/// A file beside the lists that holds space for a capture after an exit.
const RESERVE: &str = "reserve";
/// Such a capture links the job's files, and writes only directories and lists. This holds those of about 10,000 files.
const RESERVE_BYTES: u64 = 4 << 20;

#[derive(Clone)]
pub(in crate::agent::files) struct Directories {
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
            let (token, job_id) = (token.parse().ok()?, job_id.parse().ok()?);
            Some(CheckpointDirectory {
                token,
                job_id,
                has_saved,
                awaits_capture: self.attempts.path_to_capture(token).is_some(),
            })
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

    /// Whether the leader has yet to say that the directory need not be captured.
    pub fn awaits_capture(&self, token: u64, job_id: u64) -> bool {
        self.attempts.path_to_capture(token).is_some() && self.list(token, job_id).exists()
    }

    /// Sets space aside, so that a job that fills the disk can still be captured. Call this after [`Self::track`].
    pub fn reserve_space(&self) -> io::Result<()> {
        if self.spare_bytes() < RESERVE_BYTES {
            return Ok(());
        }
        let file =
            File::options().write(true).create(true).truncate(false).mode(0o600).open(self.lists.join(RESERVE))?;
        Ok(fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?)
    }

    /// Returns whether there was a reserve.
    pub fn release_reserve(&self) -> bool {
        fs::remove_file(self.lists.join(RESERVE)).is_ok()
    }

    /// The index of the attempt's shard on this node, if it has been captured and its files are still in its directory.
    pub fn captured_shard(&self, token: u64, job_id: u64) -> Option<u32> {
        let has_saved = fs::metadata(self.list(token, job_id)).is_ok_and(|list| list.len() > 0);
        if !has_saved || self.attempts.path_to_capture(token).is_some() {
            return None;
        }
        let live = self.attempts.read_record(token).ok()?.live;
        live.first_rank.checked_div(live.ranks)
    }

    /// Whether the attempt has written files that its successor would lack. Any error counts as no.
    pub async fn has_unsaved_files(&self, token: u64) -> bool {
        let request = block_in_place(|| {
            let persistent = self.attempts.path_to_capture(token);
            if !self.attempts.has_files(token).ok()? || persistent.as_deref() == Some(Path::new(".")) {
                return None;
            }
            let saved = self.list(token, self.attempts.read_record(token).ok()?.live.job_id);
            Some((self.attempts.owner(token).ok()?, FindUnsaved { work: self.work(token), saved, persistent }))
        });
        let Some((owner, find)) = request else { return false };
        self.attempts.workers().run(&owner, find).await.unwrap_or(false)
    }

    fn work(&self, token: u64) -> Source {
        let manifest = Some(self.attempts.dir(token).join(manifest::FILE));
        Source { root: self.attempts.work(token), manifest, ..Source::default() }
    }

    /// Reduces the work directory to its results, which was put off for the capture after the attempt's exit.
    pub async fn end_capture(&self, token: u64) {
        let sealed = match block_in_place(|| self.attempts.end_capture(token)) {
            Ok(()) => self.attempts.seal(token).await,
            error => error,
        };
        if let Some(error) = sealed.err().filter(|error| !is_gone(error)) {
            tracing::warn!(token, %error, "failed to clean up the directory of an attempt");
        }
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
        let list = self.list(token, job_id);
        match self.delete_files(token, list.clone(), false).await {
            // An epilog may kill all of the user's processes.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return false,
            Err(error) if !is_gone(&error) => tracing::warn!(token, %error, "failed to delete superseded checkpoints"),
            Ok(true) => _ = block_in_place(|| fs::rename(list, self.earlier_list(token))),
            _ => {}
        }
        block_in_place(|| self.untrack(directory));
        true
    }

    fn earlier_list(&self, token: u64) -> PathBuf {
        self.lists.join(format!("{token}.{EARLIER}"))
    }

    /// The superseded attempts that have kept earlier saves. Forgets those whose directory has been removed.
    pub fn with_earlier_saves(&self) -> BTreeSet<u64> {
        let mut tokens = BTreeSet::new();
        for path in fs::read_dir(&self.lists).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let stem = path.file_stem().filter(|_| path.extension().is_some_and(|extension| extension == EARLIER));
            let Some(token) = stem.and_then(|stem| stem.to_str()?.parse().ok()) else { continue };
            match self.attempts.dir(token).try_exists() {
                Ok(false) => _ = fs::remove_file(path),
                _ => _ = tokens.insert(token),
            }
        }
        tokens
    }

    /// Deletes earlier saves, oldest attempt first, until more than `needed_bytes` are spare.
    pub async fn free_space(&self, needed_bytes: u64) {
        for token in block_in_place(|| self.with_earlier_saves()) {
            if block_in_place(|| self.spare_bytes()) > needed_bytes {
                return;
            }
            match self.delete_files(token, self.earlier_list(token), true).await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => continue,
                Err(error) if !is_gone(&error) => tracing::warn!(token, %error, "failed to delete earlier saves"),
                _ => tracing::info!(token, "deleted an attempt's earlier saves, because the disk is low"),
            }
            let _ = block_in_place(|| fs::remove_file(self.earlier_list(token)));
        }
    }

    /// A disk that cannot be checked counts as having room, so that nothing is deleted.
    pub fn spare_bytes(&self) -> u64 {
        DiskSpace::at(self.attempts.root()).map_or(u64::MAX, |space| space.spare())
    }

    /// Returns whether earlier saves are left.
    async fn delete_files(&self, token: u64, saved: PathBuf, includes_earlier: bool) -> io::Result<bool> {
        let (owner, work) = block_in_place(|| io::Result::Ok((self.attempts.owner(token)?, self.work(token))))?;
        self.attempts.workers().run(&owner, Prune { work, saved, includes_earlier }).await
    }
}
