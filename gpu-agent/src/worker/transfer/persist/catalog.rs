//! The list of a shard's entries, with the digest of each file.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use proto::Message;
use proto::v1::{Catalog, CatalogEntry, CatalogKind};
use serde::{Deserialize, Serialize};

use super::content::{corrupt, verify};
use crate::sys::dir_tree;
use crate::worker::file_map::FileMap;
use crate::worker::transfer::index::{self, Record, State};
use crate::worker::transfer::{Digest, MIN_ENTRY_BYTES, Summary};
use crate::worker::work_dir::{READ, WorkDir};
use crate::worker::{Channel, Class, Operation};

/// Files, directories and links of a persistent directory on one node. A worker keeps several lists of them in memory.
pub(super) const MAX_ENTRIES: usize = 250_000;
pub(super) const MAX_BYTES: u64 = 128 << 20;

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(super) fn as_bytes(path: &Path) -> Bytes {
    Bytes::copy_from_slice(path.as_os_str().as_bytes())
}

pub(super) fn entry(path: &Path, kind: CatalogKind, record: Record) -> CatalogEntry {
    CatalogEntry {
        path: as_bytes(path),
        kind: kind.into(),
        state: record.state as u32,
        mode: record.mode,
        modified_s: record.modified.0,
        modified_ns: record.modified.1,
        ..Default::default()
    }
}

/// The entry as the index of a checkpoint has it.
pub(super) fn record_of(entry: &CatalogEntry) -> Record {
    let state = [State::Deleted, State::Written].into_iter().find(|state| *state as u32 == entry.state);
    Record {
        state: state.unwrap_or(State::Unchanged),
        mode: entry.mode,
        modified: (entry.modified_s, entry.modified_ns),
    }
}

/// The entry's size without its holes.
pub(super) fn data_bytes(entry: &CatalogEntry) -> u64 {
    FileMap::from_bounds(entry.size, &entry.holes).map_or(entry.size, |map| map.data_bytes())
}

/// What counts against the size limits.
pub(super) fn size(entries: &[CatalogEntry]) -> u64 {
    let stored = entries.iter().filter(|entry| entry.kind() != CatalogKind::Record);
    stored.map(|entry| data_bytes(entry).max(MIN_ENTRY_BYTES)).fold(MIN_ENTRY_BYTES, u64::saturating_add)
}

/// Returns the tree's catalog and its digest.
pub(super) fn read(tree: &WorkDir) -> io::Result<(Catalog, Digest)> {
    let mut bytes = Vec::new();
    tree.file(Path::new(index::FILE), READ)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
    let digest = blake3::hash(&bytes).into();
    let catalog = Catalog::decode(Bytes::from(bytes)).map_err(|_| corrupt())?;
    Ok((catalog, digest))
}

/// The paths in a stored shard that its attempt did not write.
pub fn unchanged_files(tree: &WorkDir) -> HashSet<Bytes> {
    let entries = read(tree).map(|(catalog, _)| catalog.entries).unwrap_or_default();
    entries.into_iter().filter(|entry| entry.state == State::Unchanged as u32).map(|entry| entry.path).collect()
}

/// Whether creating the entries in order writes only within the target: each is a new name in an earlier directory.
pub(super) fn is_tree(catalog: &Catalog) -> bool {
    let mut directories = HashSet::from([Path::new("")]);
    for entry in catalog.entries.iter().filter(|entry| entry.kind() != CatalogKind::Record) {
        let path = as_path(&entry.path);
        let is_name = matches!(path.components().next_back(), Some(Component::Normal(_)));
        if !is_name
            || path == Path::new(index::FILE)
            || path.parent().is_none_or(|parent| !directories.contains(parent))
        {
            return false;
        }
        if entry.kind() == CatalogKind::Directory {
            directories.insert(path);
        }
    }
    true
}

/// Returns the size and digest of a stored tree that has a catalog.
#[derive(Serialize, Deserialize)]
pub struct CatalogChecksum {
    pub root: PathBuf,
    /// Also reads the files, and fails with `EBADMSG` if one does not match.
    pub reads_files: bool,
}

impl Operation for CatalogChecksum {
    const NAME: &'static str = "catalog-checksum";
    const CLASS: Class = Class::Sync;
    type Handles = OwnedFd;
    type Output = Summary;

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.root)
    }

    fn run(self, root: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        self.compute(root)
    }
}

impl CatalogChecksum {
    pub(super) fn compute(&self, root: OwnedFd) -> io::Result<Summary> {
        let tree = WorkDir::everything(root);
        let (catalog, digest) = read(&tree)?;
        for entry in catalog.entries.iter().filter(|entry| self.reads_files && entry.kind() == CatalogKind::File) {
            let (file, _) = tree.open_regular(as_path(&entry.path))?.ok_or_else(corrupt)?;
            verify(&file, entry)?;
        }
        Ok(Summary { bytes: size(&catalog.entries), digest })
    }
}
