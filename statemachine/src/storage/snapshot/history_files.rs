//! The history files in this machine's snapshots, which a new snapshot shares by hard links. Reads all manifests once.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::super::error::StorageError;
use super::manifest::{FileEntry, is_history};
use super::{Snapshot, list};

pub struct HistoryFiles {
    /// By file name, newest snapshot first: the snapshot's directory, and the file's entry in its manifest.
    files: BTreeMap<String, Vec<(PathBuf, FileEntry)>>,
}

impl HistoryFiles {
    pub fn read(snapshots: &Path) -> Result<Self, StorageError> {
        let mut files: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for known in list(snapshots)?.into_iter().filter_map(|id| Snapshot::open(snapshots, id).ok()) {
            for file in known.manifest.files.into_iter().filter(|file| is_history(&file.name)) {
                files.entry(file.name.clone()).or_default().push((known.dir.clone(), file));
            }
        }
        Ok(Self { files })
    }

    pub fn has(&self, file: &FileEntry) -> bool {
        self.find(&file.name).any(|(_, known)| known == file)
    }

    /// Links a file of this name if there is one. Its content is verified when the snapshot is read, not here:
    /// otherwise every snapshot would read all history.
    pub fn link(&self, name: &str, into: &Path) -> Option<FileEntry> {
        let linked = self.find(name).find(|(dir, known)| {
            let path = dir.join(name);
            fs::metadata(&path).is_ok_and(|found| found.len() == known.size)
                && fs::hard_link(&path, into.join(name)).is_ok()
        });
        linked.map(|(_, known)| known.clone())
    }

    fn find(&self, name: &str) -> impl Iterator<Item = &(PathBuf, FileEntry)> {
        self.files.get(name).into_iter().flatten()
    }
}
