//! Snapshots: directories of checksummed files with the whole state and all finished jobs. They serve a replica whose
//! log begins too late, and one whose image is damaged. raft-node decides when to take one, and transports them.
//!
//! A directory `INDEX-TERM-LEADER` holds `live` (all records of the state, sorted), `events` (the ring), one file per
//! bucket of history, and the MANIFEST. A bucket's file is named by the sum of its rows, so it never changes: later
//! snapshots share it by a hard link, and a receiver skips files that it has.
//!
//! Everything is written and synced under another directory name and then renamed, so a directory with such a name is
//! complete.

mod history_files;
mod incoming;
mod manifest;
mod writer;

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use incoming::{Incoming, missing};
pub use manifest::{FileEntry, MANIFEST, Manifest};
pub use writer::write;

use planted::{Bug, planted};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::blocks;
use super::codec::{self, CodecError, StoredKey, Tag};
use super::error::{Cause, ErrorContext, StorageError};
use super::history::EachHistoryRow;
use super::history_format::HistoryKey;
use super::rows;
use super::sled_store::sync_dir;
use crate::event::Event;
use crate::id::Token;
use crate::record::LogPosition;
use crate::state::State;

/// Snapshots kept; a newer one removes the oldest.
pub const MAX_SNAPSHOTS: usize = 2;
/// Prefix of directories that are not finished.
const UNFINISHED: &str = ".unfinished-";

/// The log position of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotId(pub LogPosition);

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:020}-{:020}", self.0.index, self.0.term, self.0.leader)
    }
}

impl SnapshotId {
    /// Parses the format of `Display`.
    pub fn parse(name: &str) -> Option<Self> {
        let mut numbers = name.split('-').map(|part| part.parse::<u64>().ok().filter(|_| part.len() == 20));
        let (index, term, leader) = (numbers.next()??, numbers.next()??, numbers.next()??);
        numbers.next().is_none().then_some(Self(LogPosition { term, leader, index }))
    }
}

/// A finished snapshot on this machine. While this value or a clone of it lives, newer snapshots don't remove it.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub id: SnapshotId,
    pub manifest: Manifest,
    dir: PathBuf,
    /// The directory, with a shared lock on it; `None` if the file system has no locks.
    _held: Option<Arc<File>>,
}

impl Snapshot {
    /// Reads the manifest, but not the files.
    pub fn open(snapshots: &Path, id: SnapshotId) -> Result<Self, StorageError> {
        let dir = snapshots.join(id.to_string());
        let manifest = Manifest::read(&dir)?;
        if manifest.position != id.0 {
            return Err(StorageError::damaged(&dir.join(MANIFEST), "read", "it belongs to another directory"));
        }
        Ok(Self { id, manifest, _held: hold(&dir), dir })
    }

    /// Opens a snapshot in a directory of any name, such as a backup.
    pub fn kept_at(dir: &Path) -> Result<Self, StorageError> {
        let manifest = Manifest::read(dir)?;
        Ok(Self { id: SnapshotId(manifest.position), manifest, dir: dir.into(), _held: None })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Names and sizes of all files, in the order in which they are sent: the MANIFEST is last.
    pub fn files(&self) -> Vec<(String, u64)> {
        let manifest = (MANIFEST.to_string(), self.manifest.encode().len() as u64);
        self.manifest.files.iter().map(|file| (file.name.clone(), file.size)).chain([manifest]).collect()
    }

    /// The contents of the MANIFEST.
    pub fn manifest_bytes(&self) -> Vec<u8> {
        self.manifest.encode()
    }

    /// The path of one of the snapshot's files; `None` for any other name.
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        let known = name == MANIFEST || self.manifest.files.iter().any(|file| file.name == name);
        known.then(|| self.dir.join(name))
    }

    /// Total size of all files, in bytes.
    pub fn size(&self) -> u64 {
        self.files().iter().map(|(_, size)| size).sum()
    }

    /// Compares every file with the manifest.
    pub fn verify(&self) -> Result<(), StorageError> {
        self.manifest.files.iter().try_for_each(|file| verify_file(&self.dir.join(&file.name), file))
    }

    /// The verified state, with its indexes. The history rows stay in the files: see `storage::install`.
    pub fn load(&self) -> Result<State, StorageError> {
        let path = self.dir.join("live");
        // Checked before the rows, which this binary may not be able to read.
        if self.manifest.level > crate::LEVEL {
            let cause = Cause::NewerLevel { found: self.manifest.level, known: crate::LEVEL };
            return Err(StorageError { file: path, operation: "load", cause });
        }
        let mut state = State::default();
        let mut has_meta = false;
        let check = blocks::read_rows(&path, &mut |tag, key, bytes| {
            if tag == Tag::Meta as u8 {
                has_meta = true;
                state.meta = codec::decode_record(bytes).at(&path, "read")?;
                return Ok(());
            }
            match rows::of_tag(&mut state, tag) {
                Some((tag, table)) => table.restore(tag, key, bytes).at(&path, "read"),
                None => Err(StorageError::damaged(&path, "read", format!("table {tag} is unknown"))),
            }
        })?;
        self.verify_state(&mut state, has_meta, check)?;
        self.load_events(&mut state)?;
        state.rebuild_indexes();
        if planted(Bug::TokenNotInSnapshot) {
            state.meta.token = Token(0);
        }
        Ok(state)
    }

    fn verify_state(&self, state: &mut State, has_meta: bool, check: u128) -> Result<(), StorageError> {
        let path = self.dir.join("live");
        let digest = state.digest();
        if !has_meta || state.meta.applied != self.id.0 {
            return Err(StorageError::damaged(&path, "load", "its log position does not match its manifest"));
        }
        if digest != check || format!("{digest:032x}") != self.manifest.digest {
            let what = format!("the digest of its records is {digest:032x}, should be {}", self.manifest.digest);
            return Err(StorageError::damaged(&path, "load", what));
        }
        Ok(())
    }

    fn load_events(&self, state: &mut State) -> Result<(), StorageError> {
        let path = self.dir.join("events");
        let mut events: Vec<Event> = Vec::new();
        blocks::read_rows(&path, &mut |_, _, bytes| {
            events.push(codec::decode_record(bytes).at(&path, "read")?);
            Ok(())
        })?;
        state.restore_events(events);
        Ok(())
    }

    /// Calls `each` with all history rows, bucket by bucket, ids ascending.
    pub(super) fn history(&self, each: EachHistoryRow) -> Result<(), StorageError> {
        let mut files = self.manifest.files.iter().filter(|file| file.name.starts_with("history-"));
        files.try_for_each(|file| self.history_file(&file.name, each))
    }

    /// The same for one bucket; no calls if the snapshot doesn't have it.
    pub(super) fn history_of(&self, bucket: u32, each: EachHistoryRow) -> Result<(), StorageError> {
        let begin = format!("history-{bucket:010}-");
        let mut files = self.manifest.files.iter().filter(|file| file.name.starts_with(&begin));
        files.try_for_each(|file| self.history_file(&file.name, each))
    }

    fn history_file(&self, name: &str, each: EachHistoryRow) -> Result<(), StorageError> {
        let path = self.dir.join(name);
        let mut sum = 0u128;
        let check = blocks::read_rows(&path, &mut |tag, key, bytes| {
            let malformed = CodecError::Key { tag, len: key.len() };
            let row = HistoryKey::take(key).filter(|_| tag == Tag::History as u8).ok_or(malformed);
            sum = sum.wrapping_add(codec::hash_row(Tag::History, key, bytes));
            each(row.at(&path, "read")?, bytes)
        })?;
        if sum != check {
            return Err(StorageError::damaged(&path, "read", "the checksum of its rows is wrong"));
        }
        Ok(())
    }
}

/// Finished snapshots in a directory, newest first; not verified.
pub fn list(snapshots: &Path) -> Result<Vec<SnapshotId>, StorageError> {
    let mut ids: Vec<SnapshotId> = entries(snapshots)?.iter().filter_map(|name| SnapshotId::parse(name)).collect();
    ids.sort_by_key(|id| std::cmp::Reverse((id.0.index, id.0)));
    Ok(ids)
}

/// The newest snapshot at or above log index `at_least` whose files match its manifest. Others are skipped with a
/// warning.
pub fn newest_valid(snapshots: &Path, at_least: u64) -> Result<Option<Snapshot>, StorageError> {
    for id in list(snapshots)?.into_iter().filter(|id| id.0.index >= at_least) {
        match Snapshot::open(snapshots, id).and_then(|snapshot| snapshot.verify().map(|()| snapshot)) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(error) => tracing::warn!(%error, snapshot = %id, "a snapshot failed verification"),
        }
    }
    Ok(None)
}

/// Removes all but the newest [`MAX_SNAPSHOTS`] snapshots, except those that are being read: the replica that reads one
/// also needs the log after it.
pub fn prune(snapshots: &Path) -> Result<(), StorageError> {
    let dirs = list(snapshots)?.into_iter().skip(MAX_SNAPSHOTS).map(|id| snapshots.join(id.to_string()));
    dirs.filter(|dir| !is_held(dir)).try_for_each(|dir| remove(&dir))
}

fn hold(dir: &Path) -> Option<Arc<File>> {
    let open = File::open(dir).ok()?;
    flock(&open, FlockOperation::NonBlockingLockShared).ok().map(|()| Arc::new(open))
}

fn is_held(dir: &Path) -> bool {
    File::open(dir).is_ok_and(|open| flock(&open, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK))
}

/// Removes every damaged snapshot. All are checked, since they share history files. One that can't be read now stays.
pub fn remove_damaged(snapshots: &Path) -> Result<(), StorageError> {
    for id in list(snapshots)? {
        match Snapshot::open(snapshots, id).and_then(|snapshot| snapshot.verify()) {
            Ok(()) => {}
            Err(error) if error.is_system_error() => return Err(error),
            Err(error) => {
                tracing::error!(%error, snapshot = %id, "removing a damaged snapshot");
                remove(&snapshots.join(id.to_string()))?;
            }
        }
    }
    Ok(())
}

/// Removes snapshots that a crash left unfinished, and makes the names of the finished ones durable, since the log is
/// purged in reliance on them. Must be called at the start, before anything writes here.
pub(super) fn remove_unfinished(snapshots: &Path) -> Result<(), StorageError> {
    for name in entries(snapshots)?.iter().filter(|name| name.starts_with(UNFINISHED)) {
        let path = snapshots.join(name);
        fs::remove_dir_all(&path).at(&path, "remove")?;
    }
    if snapshots.exists() { sync_dir(snapshots) } else { Ok(()) }
}

/// Removes a snapshot. The directory is renamed first, so that a crash in between leaves no snapshot with missing
/// files.
pub(super) fn remove(dir: &Path) -> Result<(), StorageError> {
    let doomed = dir.with_file_name(format!("{UNFINISHED}{}", dir.file_name().unwrap_or_default().to_string_lossy()));
    fs::rename(dir, &doomed).at(dir, "rename")?;
    fs::remove_dir_all(&doomed).at(&doomed, "remove")
}

/// Gives a finished directory its final name. An existing snapshot of the same position is replaced, which cuts off its
/// readers.
fn publish(unfinished: &Path, snapshots: &Path, id: SnapshotId) -> Result<Snapshot, StorageError> {
    sync_dir(unfinished)?;
    let dir = snapshots.join(id.to_string());
    if dir.exists() {
        remove(&dir)?;
    }
    fs::rename(unfinished, &dir).at(unfinished, "rename")?;
    sync_dir(snapshots)?;
    Snapshot::open(snapshots, id)
}

/// Creates an empty, unfinished directory.
fn begin(snapshots: &Path, kind: &str) -> Result<PathBuf, StorageError> {
    fs::create_dir_all(snapshots).at(snapshots, "create")?;
    let dir = snapshots.join(format!("{UNFINISHED}{kind}"));
    if dir.exists() {
        fs::remove_dir_all(&dir).at(&dir, "remove")?;
    }
    fs::create_dir(&dir).at(&dir, "create")?;
    Ok(dir)
}

/// Copies a verified snapshot into a replica's directory of snapshots.
pub(super) fn copy(from: &Snapshot, snapshots: &Path) -> Result<Snapshot, StorageError> {
    let dir = begin(snapshots, "copy")?;
    for (name, _) in from.files() {
        let (source, target) = (from.dir.join(&name), dir.join(&name));
        fs::copy(&source, &target).at(&source, "copy")?;
        fs::File::open(&target).and_then(|file| file.sync_all()).at(&target, "sync")?;
    }
    let copied = publish(&dir, snapshots, from.id)?;
    copied.verify()?;
    Ok(copied)
}

fn verify_file(path: &Path, entry: &FileEntry) -> Result<(), StorageError> {
    let found = blocks::digest_file(path)?;
    if found.size != entry.size {
        let what = format!("it has {} bytes, should have {}", found.size, entry.size);
        return Err(StorageError::damaged(path, "verify", what));
    }
    if hex::encode(found.sha256) != entry.sha256 {
        return Err(StorageError::damaged(path, "verify", "its SHA-256 is not the manifest's"));
    }
    Ok(())
}

fn entries(snapshots: &Path) -> Result<Vec<String>, StorageError> {
    let found = match fs::read_dir(snapshots) {
        Ok(found) => found,
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(err) => return Err(err).at(snapshots, "list"),
    };
    found.map(|entry| Ok(entry.at(snapshots, "list")?.file_name().to_string_lossy().into_owned())).collect()
}
