//! Takes backups of a running cluster, and restores one as a single-replica group that others can join. The new group
//! is a new generation: it never repeats a fencing token, job ID or revision of the old one (the full rule is in
//! `statemachine`'s `apply::restore`).

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt};
use proto::v1::snapshot_part::What;
use proto::{Client, Failure, Secret, error, reason, v1};
use serde::Serialize;
use statemachine::record::LogPosition;
use statemachine::storage::{self, RestoreOptions, Snapshot, StorageError};
use statemachine::{Rejection, RequestId, State, Token};
use tonic::{Status, Streaming};

use crate::auth::ca_key;
use crate::data_dir::LOG_DIR;
use crate::data_dir::identity::{ClusterId, DataDir, Identity, IdentityError, Stage};
use crate::files::uploads;
use crate::log::{Done, EntryId, Log, LogError, Options, Vote};
use crate::raft::snapshot::transfer;
use crate::raft::state::verification_mark::MarkedState;
use crate::raft::transport::{service, wire};
use crate::replica::{Peer, Replica};
use crate::server;
use crate::wall_clock::wall_ms;

pub use crate::auth::ca_key::is_awaited as awaits_key;

/// 2026-01-01 in Unix ms. Generations count minutes from here.
const EPOCH_MS: i64 = 1_767_225_600_000;

/// A backup leaves this much of its disk free, or a tenth of a small one. A node takes no jobs with half as much.
const RESERVED_BYTES: u64 = 2 << 30;
const RESERVED_FILES: u64 = 10_000;

/// In a replica's directory: when `ares backup rotate` last succeeded on its host, in Unix seconds.
pub const LAST_BACKUP_FILE: &str = "last-backup";

impl Replica {
    /// The time in [`LAST_BACKUP_FILE`].
    pub(crate) fn last_backup_unix_s(&self) -> Option<u64> {
        std::fs::read_to_string(self.dir()?.join(LAST_BACKUP_FILE)).ok()?.trim().parse().ok()
    }

    /// This replica's state at a mark; see [`Mark::of`](crate::raft::state::verification_mark::Mark::of).
    pub(crate) async fn marked(&self, request: RequestId, within: Duration) -> Option<Arc<MarkedState>> {
        self.shared().mark.wait_for_state(request, within).await
    }

    /// Streams a snapshot that includes entry `at_least`. Each part carries the CA fingerprint.
    pub(crate) async fn snapshot_parts(
        &self,
        at_least: u64,
    ) -> Result<impl Stream<Item = v1::SnapshotPart> + Send + 'static, Status> {
        let ca = self.tls().map(|tls| tls.ca().to_string()).unwrap_or_default();
        let parts = transfer::file_parts(service::snapshot_of(self.raft(), self.shared(), at_least).await?);
        Ok(parts.map(move |part| v1::SnapshotPart { ca: ca.clone(), ..part }))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{} exists already: choose a new path", .0.display())]
    Exists(PathBuf),
    #[error("{}: cannot {doing}: {source}", path.display())]
    Io { doing: &'static str, path: PathBuf, source: std::io::Error },
    #[error("the backup arrived incomplete: {}", .0.message())]
    Broken(Status),
    #[error("{}: the backup does not fit: {}", path.display(), refusal.message())]
    NoRoom { path: PathBuf, refusal: Status },
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{} belongs to replica {replica} of cluster {cluster}: restore into a new directory", dir.display())]
    InUse { dir: PathBuf, cluster: ClusterId, replica: u64 },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the backup violates {0} and was not restored")]
    Invalid(statemachine::Violation),
    #[error(
        "this machine's clock is decades ahead, and the new generation is derived from it: correct the clock, or \
         pass --generation"
    )]
    Clock,
    #[error("{}", .0.detail)]
    Refused(Rejection),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("{0}")]
    Server(#[from] server::ServerError),
}

/// Receives a backup into `path`, which must not exist yet. It appears atomically, durable and readable only by its
/// owner. `join_token` is saved in it, so that agents can join a restored cluster with their existing token.
pub async fn receive(
    client: &Client,
    path: &Path,
    join_token: &Secret,
    parts: Streaming<v1::SnapshotPart>,
) -> Result<Snapshot, BackupError> {
    if path.exists() {
        return Err(BackupError::Exists(path.to_owned()));
    }
    let mut staging = path.as_os_str().to_owned();
    staging.push(".unfinished");
    let staging = PathBuf::from(staging);
    let mut ca = None;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let incomplete = |status: Status| {
        if Failure::from(status.clone()).reason == reason::DISK_FULL.name {
            return BackupError::NoRoom { path: parent.to_owned(), refusal: status };
        }
        BackupError::Broken(status)
    };
    let mut state_bytes = 0;
    let parts = parts.inspect_ok(|part| ca = part.ca.parse().ok()).map(|part| {
        if let Ok(v1::SnapshotPart { what: Some(What::Chunk(chunk)), .. }) = &part {
            state_bytes += chunk.data.len() as u64;
            check_room(parent, chunk.data.len() as u64, state_bytes)?;
        }
        part
    });
    let received = transfer::receive_files(&staging, parts).await.map_err(incomplete);
    let moved = async {
        let files = received?;
        // The backup contains the jobs' environment variables.
        close_to_others(files.dir())?;
        let state = Snapshot::kept_at(files.dir())?.load()?;
        let check_upload_fits = |bytes| check_room(parent, bytes, state_bytes);
        uploads::backup::save(client, &state, files.dir(), check_upload_fits).await.map_err(incomplete)?;
        server::keep_old_token(files.dir(), join_token)?;
        ca_key::note_copied(files.dir(), ca).map_err(io_error("note the CA in", path))?;
        std::fs::rename(files.dir(), path).map_err(io_error("rename to", path))?;
        std::fs::File::open(parent).and_then(|dir| dir.sync_all()).map_err(io_error("sync", parent))?;
        Ok(Snapshot::kept_at(path)?)
    }
    .await;
    // Ignore cleanup errors, which would hide the original one.
    let _ = std::fs::remove_dir_all(&staging);
    moved
}

/// Refuses to write `bytes` more to the disk of `dir` unless that leaves enough for a replica, which may share it: the
/// reserve, and room for another snapshot and image of a state of `state_bytes`.
fn check_room(dir: &Path, bytes: u64, state_bytes: u64) -> Result<(), Status> {
    // Writing reports a directory that is missing.
    let Ok(disk) = rustix::fs::statvfs(dir) else { return Ok(()) };
    // Some network file systems report no size.
    if disk.f_blocks == 0 {
        return Ok(());
    }
    let reserved = RESERVED_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 10) + 2 * state_bytes;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes.saturating_add(reserved) {
        let what = format!("it must leave {} MiB of the disk free", reserved.div_ceil(1 << 20));
        return Err(error::refusal(reason::DISK_FULL, what));
    }
    if disk.f_favail < RESERVED_FILES.min(disk.f_files / 10) {
        return Err(error::refusal(reason::DISK_FULL, "the disk has too few inodes left"));
    }
    Ok(())
}

pub(crate) fn close_to_others(dir: &Path) -> Result<(), BackupError> {
    std::fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(io_error("close to others", dir))
}

/// A summary of a backup, for display.
#[derive(Debug, Serialize)]
pub struct BackupInfo {
    /// In hex.
    pub cluster_id: String,
    pub generation: u32,
    /// Log index of the last entry in it.
    pub index: u64,
    pub term: u64,
    pub revision: u64,
    /// Decimal text, since some JSON readers lose precision above 2^53.
    pub last_token: String,
    /// Wall time of the last entry, in Unix ms.
    pub wall_ms: i64,
    pub live_jobs: usize,
    /// Ended jobs that are still in memory.
    pub ended_jobs: usize,
    /// Ended jobs that are only on disk.
    pub history_jobs: u64,
    pub leases: usize,
    pub nodes: usize,
    pub tenants: usize,
    pub uploads: usize,
    /// Uploads that its state lists, but whose archive it lacks.
    pub missing_uploads: usize,
    pub level: u16,
    /// In hex.
    pub digest: String,
    pub bytes: u64,
}

/// Summarizes a backup after verifying its file checksums, and the state's digest and invariants.
pub fn inspect(path: &Path) -> Result<BackupInfo, BackupError> {
    let (backup, state) = verified(path)?;
    let live_jobs = state.jobs.iter().filter(|(_, job)| job.value.ended.is_none()).count();
    let (uploads, missing_uploads) =
        uploads::backup::verify(&state, path).map_err(io_error("verify its uploads", path))?;
    Ok(BackupInfo {
        cluster_id: ClusterId(state.meta.cluster).to_string(),
        generation: state.generation(),
        index: backup.id.0.index,
        term: backup.id.0.term,
        revision: state.meta.rev.0,
        last_token: state.meta.token.to_string(),
        wall_ms: state.meta.wall_ms,
        live_jobs,
        ended_jobs: state.jobs.len() - live_jobs,
        history_jobs: state.buckets.iter().map(|(_, bucket)| bucket.rows).sum(),
        leases: state.leases.len(),
        nodes: state.nodes.len(),
        tenants: state.tenants.len(),
        uploads,
        missing_uploads,
        level: state.meta.level,
        bytes: backup.size(),
        digest: backup.manifest.digest,
    })
}

fn verified(path: &Path) -> Result<(Snapshot, State), BackupError> {
    let backup = Snapshot::kept_at(path)?;
    backup.verify()?;
    let state = backup.load()?;
    state.check().map_err(BackupError::Invalid)?;
    Ok((backup, state))
}

/// The parameters of a restore.
pub struct Restore<'a> {
    pub backup: &'a Path,
    /// The new replica's directory: new or empty.
    pub dir: &'a Path,
    /// Where the new replica will listen.
    pub peer: Peer,
    /// `None`: minutes since 2026-01-01, or one above the backup's if that is more.
    pub generation: Option<u32>,
    /// Restores a secure cluster's backup as an open cluster.
    pub opens: bool,
}

/// The result of a restore.
pub struct Restored {
    pub identity: Identity,
    pub generation: u32,
    /// Jobs that are held because the old group may have started them.
    pub held_jobs: usize,
    pub nodes: usize,
    /// Whether the old group's join token stays valid, so that agents need no other.
    pub keeps_token: bool,
    /// Where others reach the new replica.
    pub peer: Peer,
    /// The id of the next job.
    pub next_job: u64,
    /// A secure cluster became an open one.
    pub is_opened: bool,
}

/// Log index offset per millisecond within the minute, which separates restores that get the same generation.
const RESTORE_INDEX_GAP: u64 = 1 << 16;

/// Creates the data directory of a single-replica group from a backup. The identity is written last, so that a partly
/// restored directory cannot start.
pub fn restore(request: &Restore) -> Result<Restored, BackupError> {
    let (backup, old) = verified(request.backup)?;
    let generation = request.generation.map_or_else(|| generation_after(&old, wall_ms()), Ok)?;
    let home = DataDir::lock(request.dir)?;
    if let Some(Identity { cluster, replica, .. }) = home.identity()? {
        return Err(BackupError::InUse { dir: request.dir.to_owned(), cluster, replica });
    }
    let identity = Identity::new(ClusterId(old.meta.cluster), Stage::Member);
    let last = backup.id.0;
    let wall_ms = wall_ms();
    // Agents follow the group with the higher log index, so two restores of one backup in the same minute must start at
    // different indexes.
    let index = last.index + 1 + u64::from(storage::within_minute(wall_ms)) * RESTORE_INDEX_GAP;
    let position = LogPosition { term: last.term + 1, leader: identity.replica, index };
    let peer = server::advertised_addresses(&request.peer);
    let restore_options = RestoreOptions {
        generation,
        position,
        membership: wire::sole_member(position, &peer),
        wall_ms,
        salt: rand::random(),
        opens: request.opens,
    };
    let is_opened = request.opens && old.is_secure();
    drop(old);
    let state = storage::restore_backup(request.dir, &backup, &restore_options)?.map_err(BackupError::Refused)?;
    uploads::backup::restore(&state, request.backup, request.dir)
        .map_err(io_error("restore the uploads", request.dir))?;
    begin_log(&request.dir.join(LOG_DIR), position)?;
    server::note_addresses(request.dir, &request.peer, &peer)?;
    let keeps_token = server::hand_down_token(request.backup, request.dir)?;
    if state.is_secure() {
        ca_key::await_old(request.dir).map_err(io_error("create", &request.dir.join(ca_key::FILE)))?;
        ca_key::note_copied(request.dir, ca_key::copied(request.backup))
            .map_err(io_error("note the CA in", request.dir))?;
    }
    home.close_to_others();
    home.write(&identity)?;
    Ok(Restored {
        identity,
        generation: state.generation(),
        held_jobs: state.index.restoring.len(),
        nodes: state.nodes.len(),
        keeps_token,
        peer,
        next_job: state.meta.next_job,
        is_opened,
    })
}

/// Counts minutes, so that a second restore of one backup gets a generation of its own.
fn generation_after(old: &State, wall_ms: i64) -> Result<u32, BackupError> {
    if wall_ms < old.meta.wall_ms {
        tracing::warn!(
            "this machine's clock is earlier than the backup's last entry. If this backup was restored before, \
             fencing tokens may go backwards: correct the clock and restore again, or pass a higher --generation"
        );
    }
    let minutes = u32::try_from((wall_ms.saturating_sub(EPOCH_MS) / 60_000).max(0)).unwrap_or(u32::MAX);
    if minutes > Token::GENERATION_MAX {
        return Err(BackupError::Clock);
    }
    Ok(minutes.max(old.generation() + 1))
}

/// Creates a log that starts after the snapshot, with a vote that rules out all earlier terms.
fn begin_log(dir: &Path, position: LogPosition) -> Result<(), LogError> {
    let log = Log::open(dir, Options::default())?;
    let vote = Vote { term: position.term, node: position.leader, committed: false };
    durable(|done| log.save_vote(vote, done))?;
    let begins = EntryId { index: position.index, term: position.term, node: position.leader };
    durable(|done| log.purge(begins, done))
}

/// Waits until the log's thread has made the change durable.
fn durable(submit: impl FnOnce(Done) -> Result<(), LogError>) -> Result<(), LogError> {
    let (done, ended) = std::sync::mpsc::channel();
    submit(Box::new(move |result| drop(done.send(result))))?;
    ended.recv().map_err(|_| LogError::Stopped("its IO thread ended".into()))?
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> BackupError {
    move |source| BackupError::Io { doing, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restores_generation_is_derived_from_the_clock_in_minutes() {
        const YEAR_MS: i64 = 365 * 24 * 3_600_000;
        let after = |wall_ms| generation_after(&State::default(), wall_ms);
        assert_eq!([EPOCH_MS + 180_000, 0].map(|wall_ms| after(wall_ms).ok()), [Some(3), Some(1)]);
        assert!(matches!(after(EPOCH_MS + 73 * YEAR_MS), Err(BackupError::Clock)));
    }
}
