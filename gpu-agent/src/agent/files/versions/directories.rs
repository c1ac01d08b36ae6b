//! Tracks the checkpoint files in attempts' work directories, so that they can be deleted once they are superseded.
//!
//! Each such attempt has a list, `checkpoint-files/TOKEN-JOB`, of the files that its last version copied. The list is
//! empty if a checkpoint was only restored there; the attempt's manifest names those files. Lists are not synced, since
//! a lost one only keeps files for longer.
//!
//! Most attempts whose directory persists by default are brief, so such an attempt gets a list only when it restores or
//! saves a version, or ends without being brief.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto::server::Quota;
use proto::v1::CheckpointDirectory;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::block_in_place;
use vocabulary::checkpoint::BRIEF_JOB_MS;

use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::fence::FenceEntry;
use crate::agent::workers::Owner;
use crate::ipc::record::{Cause, Exit, ExitRecord, Outcome, is_gone};
use crate::sys::disk_space::DiskSpace;
use crate::worker::transfer::{FindUnsaved, Prune};

/// The extension of lists that the previous release kept, to delete an attempt's earlier saves when the disk was low.
const EARLIER: &str = "earlier";
/// In the directory of an attempt that has lost its checkpoint files.
const PRUNED: &str = "pruned";
/// A file beside the lists that holds space for a capture after an exit.
const RESERVE: &str = "reserve";
/// Such a capture links the job's files, and writes only directories and lists. This holds those of about 10,000 files.
const RESERVE_BYTES: u64 = 4 << 20;

#[derive(Clone)]
pub(in crate::agent::files) struct Directories {
    lists: PathBuf,
    attempts: Attempts,
    locks: Quota,
    has_reserve: Arc<AtomicBool>,
}

impl Directories {
    pub fn new(data_dir: &Path, attempts: Attempts) -> Self {
        Self { lists: data_dir.join("checkpoint-files"), attempts, locks: Quota::new(1), has_reserve: Arc::default() }
    }

    /// Held while files are deleted from an ended attempt's directory, and by a capture that might meet that.
    pub async fn lock(&self, token: u64) -> Option<OwnedSemaphorePermit> {
        self.locks.of(&token.to_string()).acquire_owned().await.ok()
    }

    pub fn load(&self) -> Vec<CheckpointDirectory> {
        let parse = |entry: fs::DirEntry| {
            if entry.path().extension().is_some_and(|extension| extension == EARLIER) {
                let _ = fs::remove_file(entry.path());
            }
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

    pub fn is_tracked(&self, token: u64, job_id: u64) -> bool {
        self.list(token, job_id).exists()
    }

    /// Tracks the directory if it awaits the capture after its attempt's exit, and returns it for [`Core::track`].
    ///
    /// [`Core::track`]: super::core::Core::track
    pub fn track_until_captured(&self, token: u64) -> io::Result<Option<CheckpointDirectory>> {
        if self.attempts.path_to_capture(token).is_none() {
            return Ok(None);
        }
        let job_id = self.attempts.read_record(token)?.live.job_id;
        self.track(token, job_id)?;
        Ok(Some(CheckpointDirectory { token, job_id, has_saved: false, awaits_capture: true }))
    }

    /// Whether the leader has yet to say that the directory need not be captured.
    pub fn awaits_capture(&self, token: u64, job_id: u64) -> bool {
        self.attempts.path_to_capture(token).is_some() && self.is_tracked(token, job_id)
    }

    /// Sets space aside, so that a job that fills the disk can still be captured.
    pub fn reserve_space(&self) -> io::Result<()> {
        if self.has_reserve.load(Ordering::Relaxed) || self.spare_bytes() < RESERVE_BYTES {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.lists)?;
        let file =
            File::options().write(true).create(true).truncate(false).mode(0o600).open(self.lists.join(RESERVE))?;
        fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
        self.has_reserve.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether there was a reserve.
    pub fn release_reserve(&self) -> bool {
        self.has_reserve.store(false, Ordering::Relaxed);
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

    /// As in `Consumption.left_files`. If in doubt, it has. `has_succeeded` concerns only this node's ranks.
    pub async fn has_left_files(&self, token: u64, has_succeeded: bool) -> bool {
        let result = match block_in_place(|| self.search_for_left_files(token, has_succeeded)) {
            Ok(Some((owner, find))) => self.attempts.workers().run(&owner, find).await,
            Ok(None) => Ok(false),
            Err(error) => Err(error),
        };
        result.unwrap_or_else(|error| !is_gone(&error))
    }

    /// `None` if there can be none.
    fn search_for_left_files(&self, token: u64, has_succeeded: bool) -> io::Result<Option<(Owner, FindUnsaved)>> {
        let record = self.attempts.read_record(token)?;
        let is_default = record.persists_by_default;
        // A failure on another node restarts the gang, with the files of this one.
        let is_gang = record.grant.is_some_and(|grant| grant.nodes > 1);
        if has_succeeded && !(is_default && is_gang) {
            return Ok(None);
        }
        // A directory that persists by default is saved only if it has such files.
        let persistent = if is_default { None } else { self.attempts.path_to_capture(token) };
        if persistent.as_deref() == Some(Path::new(".")) || !self.attempts.has_files(token)? {
            return Ok(None);
        }
        let work = self.attempts.source(token, "");
        let saved = self.list(token, record.live.job_id);
        let find = FindUnsaved { work, saved, persistent, includes_all_kinds: is_default };
        Ok(Some((self.attempts.owner(token)?, find)))
    }

    /// Whether the ended attempt can be sealed without asking the leader. If that wants a version after all, it is
    /// captured from the sealed directory.
    fn is_brief(&self, token: u64) -> bool {
        let Ok(record) = self.attempts.read_record(token) else { return false };
        let FenceEntry { job_id, first_rank, ranks, .. } = record.live;
        if !record.persists_by_default || self.is_tracked(token, job_id) {
            return false;
        }
        let mut has_succeeded = true;
        for rank in first_rank..first_rank + ranks {
            match ExitRecord::read(&self.attempts.rank_dir(token, rank)).ok().flatten().map(|ended| ended.outcome) {
                Some(Outcome::Exited { exit, cause, used, .. }) if used.run_ms < BRIEF_JOB_MS => {
                    has_succeeded &= exit == Exit::OK && cause == Cause::Own;
                }
                _ => return false,
            }
        }
        has_succeeded || self.attempts.has_files(token).is_ok_and(|has_files| !has_files)
    }

    /// Whether nothing is deleted from the ended attempt's directory until the leader has its version.
    pub fn stays_for_capture(&self, token: u64) -> bool {
        self.attempts.path_to_capture(token).is_some() && !self.is_brief(token)
    }

    /// Call this with the [`Self::lock`], before the ended attempt is sealed.
    pub fn end_capture_if_brief(&self, token: u64) -> io::Result<()> {
        if self.attempts.path_to_capture(token).is_some() && self.is_brief(token) {
            self.attempts.end_capture(token)?;
        }
        Ok(())
    }

    /// Reduces the work directory to its results, which was put off for the capture after the attempt's exit.
    pub async fn end_capture(&self, token: u64) {
        let _lock = self.lock(token).await;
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
        match self.delete_files(token, self.list(token, job_id)).await {
            // An epilog may kill all of the user's processes.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return false,
            Err(error) if !is_gone(&error) => tracing::warn!(token, %error, "failed to delete superseded checkpoints"),
            _ => {}
        }
        block_in_place(|| self.untrack(directory));
        true
    }

    /// A job must not resume from such a directory, as a cluster that was restored from a backup might ask.
    pub fn was_pruned(&self, token: u64) -> bool {
        self.attempts.dir(token).join(PRUNED).exists()
    }

    /// A disk that cannot be checked counts as having room, so that nothing is deleted.
    pub fn spare_bytes(&self) -> u64 {
        DiskSpace::at(self.attempts.root()).map_or(u64::MAX, |space| space.spare())
    }

    async fn delete_files(&self, token: u64, saved: PathBuf) -> io::Result<()> {
        let _lock = self.lock(token).await;
        let owner = block_in_place(|| self.attempts.unpin_work(token).and_then(|()| self.attempts.owner(token)))?;
        // The disk may be full, and then the deletion matters more.
        let _ = block_in_place(|| File::create(self.attempts.dir(token).join(PRUNED)));
        let work = block_in_place(|| self.attempts.source(token, ""));
        self.attempts.workers().run(&owner, Prune { work, saved }).await
    }
}
