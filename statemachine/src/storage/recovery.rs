//! Loads a replica's state at its start: from the image; else from the newest snapshot that verifies; else from the log
//! alone, if that has its first entry; else from the leader's snapshot. So damage costs time but loses no entries, and
//! a replica never starts empty by mistake. raft-node checks log and vote before.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use vocabulary::log_event::DAMAGED_FILE;

use super::codec::CodecError;
use super::error::{Cause, ErrorContext, StorageError};
use super::history_format::HistoryKey;
use super::image::StateImage;
use super::sled_store;
use super::snapshot::{self, Snapshot, SnapshotId};
use crate::record::LogPosition;
use crate::state::State;

const IMAGE: &str = "image";
/// An unusable image, kept for inspection.
const DAMAGED: &str = "image.damaged";
const SNAPSHOTS: &str = "snapshots";
const DAMAGED_SNAPSHOTS: &str = "snapshots.damaged";

/// The range of the log on this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogBounds {
    /// The last entry purged; `None` = the log has its first entry.
    pub purged: Option<LogPosition>,
    /// The last entry, or the last purged one if none is left; `None` = the log never had an entry.
    pub last: Option<LogPosition>,
}

impl LogBounds {
    fn purged_index(&self) -> u64 {
        self.purged.map_or(0, |position| position.index)
    }
}

/// Where the state came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Image,
    Snapshot(SnapshotId),
    /// There was no usable state on disk, but the log is complete: replay it from its first entry.
    Empty,
    /// There was no usable state on disk, and the log lacks its first entries. The state is **not** the cluster's: this
    /// replica must not campaign or serve, and needs the leader's snapshot. If it is the only replica, it must stop.
    NeedsLeaderSnapshot,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Image => write!(f, "the image"),
            Source::Snapshot(id) => write!(f, "snapshot {id}"),
            Source::Empty => write!(f, "the log alone"),
            Source::NeedsLeaderSnapshot => write!(f, "nothing: the leader's snapshot is needed"),
        }
    }
}

/// A loaded state: continue by replaying the log after `state.meta.applied`.
#[must_use]
pub struct Recovered {
    pub state: State,
    pub image: StateImage,
    pub source: Source,
}

pub fn snapshots_dir(dir: &Path) -> PathBuf {
    dir.join(SNAPSHOTS)
}

/// Recovers the state of the replica whose directory is `dir` (created if absent). The caller holds the directory's
/// lock.
///
/// After an error the replica must stop: the disk fails, the image is ahead of the log, or a newer binary wrote it.
pub fn open(dir: &Path, log: LogBounds) -> Result<Recovered, StorageError> {
    fs::create_dir_all(dir).at(dir, "create")?;
    for path in [dir.join(IMAGE), snapshots_dir(dir)].iter().filter(|path| path.is_symlink()) {
        // Fail on a dangling link, such as one to an unmounted disk, instead of replacing it.
        fs::metadata(path).at(path, "open")?;
    }
    snapshot::remove_unfinished(&snapshots_dir(dir))?;
    if let Some((state, image)) = from_image(dir, log)? {
        return Ok(Recovered { state, image, source: Source::Image });
    }
    if let Some((state, image, id)) = from_snapshot(dir, log)? {
        return Ok(Recovered { state, image, source: Source::Snapshot(id) });
    }
    // Without a head: unless the caller flushes, the next start takes the same path.
    let image = StateImage::open(&dir.join(IMAGE))?;
    let source = if log.purged_index() == 0 { Source::Empty } else { Source::NeedsLeaderSnapshot };
    if source == Source::NeedsLeaderSnapshot {
        let index = log.purged_index();
        tracing::error!(dir = %dir.display(), purged = index, "neither the database nor a snapshot reaches the start of the log");
    }
    Ok(Recovered { state: State::default(), image, source })
}

/// Opens the image again after a flush failed because the disk was full; it holds the flush before that. All handles to
/// the old one must be dropped.
pub fn reopen(dir: &Path) -> Result<StateImage, StorageError> {
    let image = StateImage::open(&dir.join(IMAGE))?;
    image.load()?;
    Ok(image)
}

/// Moves all snapshots aside, for inspection, before one arrives from another replica: since only the newest are kept,
/// an older one that arrives would be removed.
pub fn set_snapshots_aside(dir: &Path) -> Result<(), StorageError> {
    let (path, aside) = (snapshots_dir(dir), dir.join(DAMAGED_SNAPSHOTS));
    if snapshot::list(&path)?.is_empty() {
        return Ok(());
    }
    remove_dir(&aside)?;
    fs::rename(&path, &aside).at(&path, "move aside")?;
    tracing::warn!(event = DAMAGED_FILE, kept_as = %aside.display(), "no snapshot is usable: they were moved aside");
    Ok(())
}

/// Makes a received snapshot this replica's state: writes a new image from it, including finished jobs. Every handle to
/// the old image must be dropped. Until the new one is complete, a restart begins from the snapshot.
pub fn install(dir: &Path, snapshot: &Snapshot) -> Result<(State, StateImage), StorageError> {
    let path = dir.join(IMAGE);
    remove_dir(&path)?;
    let mut state = snapshot.load()?;
    let image = StateImage::open(&path)?;
    put_history(&image, snapshot)?;
    image.fill(&mut state)?;
    Ok((state, image))
}

fn from_image(dir: &Path, log: LogBounds) -> Result<Option<(State, StateImage)>, StorageError> {
    let path = dir.join(IMAGE);
    if !path.exists() {
        return Ok(None);
    }
    match load_image(&path) {
        // The replica never joined a group, so the image never held anything.
        Ok(None) if log.last.is_none() && log.purged.is_none() => {
            remove_dir(&path)?;
            Ok(None)
        }
        Ok(None) => {
            set_unfinished_aside(&path)?;
            Ok(None)
        }
        Ok(Some((state, image))) => {
            refuse_ahead_of_log(dir, &path, state.meta.applied, log)?;
            if state.meta.applied.index >= log.purged_index() {
                return Ok(Some((state, image)));
            }
            drop(image);
            let error = format!("it is at log index {}, but the log starts later", state.meta.applied.index);
            move_aside(&path, &error)?;
            Ok(None)
        }
        Err(error) if is_newer(&error) || error.is_system_error() => Err(error),
        // Write and read failures give the same error, so check whether the image is readable.
        Err(error) if error.is_disk_error() && sled_store::is_readable(&path) => Err(error),
        Err(error) => {
            move_aside(&path, &error)?;
            Ok(None)
        }
    }
}

fn load_image(path: &Path) -> Result<Option<(State, StateImage)>, StorageError> {
    let image = StateImage::open(path)?;
    if let Some(head) = image.head()?
        && head.meta.level > crate::LEVEL
    {
        let cause = Cause::NewerLevel { found: head.meta.level, known: crate::LEVEL };
        return Err(StorageError { file: path.into(), operation: "load", cause });
    }
    let Some(mut state) = image.load()? else { return Ok(None) };
    state.rebuild_indexes();
    Ok(Some((state, image)))
}

/// The image must not be ahead of the log: flush batches are written only when the log is durable up to them, so the
/// log has lost entries. The exception is an image made from the leader's snapshot, whose entries this log never had.
fn refuse_ahead_of_log(dir: &Path, path: &Path, applied: LogPosition, log: LogBounds) -> Result<(), StorageError> {
    let last = log.last.or(log.purged).map_or(0, |position| position.index);
    if applied.index <= last || snapshot::list(&snapshots_dir(dir))?.contains(&SnapshotId(applied)) {
        return Ok(());
    }
    let cause = Cause::AheadOfLog { image: applied.index, log: last };
    Err(StorageError { file: path.into(), operation: "recover", cause })
}

/// The files come from a newer binary: they are not damaged, and must not be moved aside.
fn is_newer(error: &StorageError) -> bool {
    matches!(
        error.cause,
        Cause::NewerLevel { .. } | Cause::Codec(CodecError::Schema(_) | CodecError::Codec(_) | CodecError::Field(_))
    )
}

fn from_snapshot(dir: &Path, log: LogBounds) -> Result<Option<(State, StateImage, SnapshotId)>, StorageError> {
    let snapshots = snapshots_dir(dir);
    for id in snapshot::list(&snapshots)?.into_iter().filter(|id| id.0.index >= log.purged_index()) {
        let verified = Snapshot::open(&snapshots, id).and_then(|found| found.verify().map(|()| found));
        match verified.and_then(|found| install(dir, &found)) {
            Ok((state, image)) => return Ok(Some((state, image, id))),
            Err(error) if is_newer(&error) || error.is_system_error() => return Err(error),
            // The snapshot is intact, but the new image can't be written.
            Err(error) if error.is_disk_error() && error.file.starts_with(dir.join(IMAGE)) => return Err(error),
            Err(error) => {
                tracing::warn!(event = DAMAGED_FILE, %error, snapshot = %id, "snapshot is damaged, trying an older one");
            }
        }
    }
    Ok(None)
}

/// Copies the history rows of a snapshot into a new image.
fn put_history(image: &StateImage, snapshot: &Snapshot) -> Result<(), StorageError> {
    const BATCH: usize = 4 << 20;
    let index = snapshot.id.0.index;
    let mut rows: Vec<(HistoryKey, Vec<u8>)> = Vec::new();
    let mut bytes = 0;
    snapshot.history(&mut |key, row| {
        let group = |key: HistoryKey| (key.bucket, key.job.0 / super::history_format::GROUP_SIZE);
        // A group of ids is one value, so a batch ends between groups.
        if rows
            .last()
            .is_some_and(|(last, _)| last.bucket != key.bucket || (bytes > BATCH && group(*last) != group(key)))
        {
            image.put_history(&std::mem::take(&mut rows), index)?;
            bytes = 0;
        }
        bytes += row.len();
        rows.push((key, row.to_vec()));
        Ok(())
    })?;
    image.put_history(&rows, index)
}

/// Keeps a damaged image for inspection. Only the newest is kept, as it may be large.
fn move_aside(path: &Path, why: &dyn fmt::Display) -> Result<(), StorageError> {
    let aside = path.with_file_name(DAMAGED);
    remove_dir(&aside)?;
    fs::rename(path, &aside).at(path, "move aside")?;
    tracing::warn!(event = DAMAGED_FILE, error = %why, kept_as = %aside.display(), "the database is unusable and was moved aside");
    Ok(())
}

/// Sets aside an image without a head: it was never finished, or is so damaged that sled finds nothing in it. It never
/// replaces an image kept earlier.
fn set_unfinished_aside(path: &Path) -> Result<(), StorageError> {
    if path.with_file_name(DAMAGED).exists() {
        tracing::warn!(event = DAMAGED_FILE, path = %path.display(), "deleting a database that holds no complete state");
        return remove_dir(path);
    }
    move_aside(path, &"it holds no complete state")
}

fn remove_dir(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Err(err) if err.kind() != std::io::ErrorKind::NotFound => Err(err).at(path, "remove"),
        _ => Ok(()),
    }
}
