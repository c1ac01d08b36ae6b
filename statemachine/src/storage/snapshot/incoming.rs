//! Receives a snapshot from another replica: files arrive in pieces, are verified as a whole, and only then become a
//! snapshot of this machine. raft-node transports the bytes.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::super::error::{ErrorContext, StorageError};
use super::history_files::HistoryFiles;
use super::manifest::{MANIFEST, Manifest, is_file_name, is_history};
use super::{Snapshot, SnapshotId};

/// Largest manifest in bytes: ten years of history, with an entry for each hour, need 10 MiB.
const MAX_MANIFEST_BYTES: usize = 16 << 20;

/// The files that must be sent for the snapshot with this MANIFEST. The others are taken from this machine's own
/// snapshots.
pub fn missing(snapshots: &Path, manifest: &[u8]) -> Result<Vec<String>, StorageError> {
    let path = snapshots.join(MANIFEST);
    if manifest.len() > MAX_MANIFEST_BYTES {
        let what = format!("{} bytes, the limit is {MAX_MANIFEST_BYTES}", manifest.len());
        return Err(StorageError::damaged(&path, "receive", what));
    }
    let manifest = Manifest::decode(manifest, &path)?;
    let known = HistoryFiles::read(snapshots)?;
    let missing = manifest.files.iter().filter(|file| !known.has(file)).map(|file| file.name.clone());
    Ok(missing.chain([MANIFEST.into()]).collect())
}

/// A snapshot being received. A second one in the same directory replaces the first.
#[derive(Debug)]
pub struct Incoming {
    snapshots: PathBuf,
    dir: PathBuf,
    open: BTreeMap<String, File>,
}

impl Incoming {
    /// Begins to receive a snapshot into the directory `snapshots`.
    pub fn new(snapshots: &Path) -> Result<Self, StorageError> {
        Ok(Self { snapshots: snapshots.into(), dir: super::begin(snapshots, "receive")?, open: BTreeMap::new() })
    }

    /// Writes a piece of a file at its offset. Pieces may come in any order; a name with a path in it is refused.
    pub fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        if !is_file_name(name) {
            return Err(StorageError::damaged(&self.dir, "receive into", format!("{name:?} is not a valid file name")));
        }
        let path = self.dir.join(name);
        if !self.open.contains_key(name) {
            // The file may be a hard link shared with other snapshots, so it must not be written to.
            if path.exists() {
                fs::remove_file(&path).at(&path, "replace")?;
            }
            let file = OpenOptions::new().write(true).create_new(true).open(&path).at(&path, "create")?;
            self.open.insert(name.into(), file);
        }
        self.open[name].write_all_at(bytes, offset).at(&path, "write")
    }

    /// Verifies the files and makes them a snapshot. Of more than two snapshots, the oldest is removed.
    pub fn finish(mut self) -> Result<Snapshot, StorageError> {
        for (name, file) in std::mem::take(&mut self.open) {
            file.sync_all().at(&self.dir.join(name), "sync")?;
        }
        let manifest = Manifest::read(&self.dir)?;
        let known = HistoryFiles::read(&self.snapshots)?;
        for file in &manifest.files {
            let path = self.dir.join(&file.name);
            let is_own = is_history(&file.name) && !path.exists();
            if is_own {
                known.link(&file.name, &self.dir);
            }
            if let Err(error) = super::verify_file(&path, file) {
                // `missing` then lists the file when this snapshot is offered again.
                if is_own {
                    super::remove_damaged(&self.snapshots)?;
                }
                return Err(error);
            }
        }
        let snapshot = super::publish(&self.dir, &self.snapshots, SnapshotId(manifest.position))?;
        super::prune(&self.snapshots)?;
        Ok(snapshot)
    }
}
