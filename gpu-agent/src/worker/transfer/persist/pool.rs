//! Finds a file by its content among the trees that a node already has.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proto::v1::{Catalog, CatalogEntry, CatalogKind};

use super::catalog::{self, as_path};
use super::content::{corrupt, set_metadata, stored_map, verify, write_file};
use crate::sys::dir_tree;
use crate::worker::work_dir::WorkDir;

/// Opens earlier trees with the agent's rights. One that is being deleted is left out.
pub(super) fn open_bases(paths: &[PathBuf]) -> Vec<(PathBuf, OwnedFd)> {
    paths.iter().filter_map(|path| Some((path.clone(), dir_tree::open_dir(path).ok()?))).collect()
}

struct Location {
    tree: usize,
    path: Bytes,
    mode: u32,
    size: u64,
}

impl Location {
    fn new(tree: usize, entry: &CatalogEntry) -> Self {
        Self { tree, path: entry.path.clone(), mode: entry.mode, size: entry.size }
    }
}

pub(super) struct Pool {
    /// The first is the tree that is being made.
    trees: Vec<WorkDir>,
    /// By digest.
    files: HashMap<Bytes, Location>,
}

impl Pool {
    pub fn new(target: &Path) -> io::Result<Self> {
        Ok(Self { trees: vec![WorkDir::everything(File::open(target)?)], files: HashMap::new() })
    }

    /// Returns the tree's catalog. A tree that cannot be read only costs a copy.
    pub fn add_base(&mut self, root: OwnedFd) -> Option<Catalog> {
        let tree = WorkDir::everything(root);
        let (catalog, _) = catalog::read(&tree).ok()?;
        for entry in catalog.entries.iter().filter(|entry| entry.kind() == CatalogKind::File) {
            let location = Location::new(self.trees.len(), entry);
            self.files.entry(entry.digest.clone()).or_insert(location);
        }
        self.trees.push(tree);
        Some(catalog)
    }

    /// The earlier trees, in the order in which they were added.
    pub fn bases(&self) -> &[WorkDir] {
        &self.trees[1..]
    }

    /// The entry has been written to the new tree.
    pub fn add(&mut self, entry: &CatalogEntry) {
        self.files.insert(entry.digest.clone(), Location::new(0, entry));
    }

    pub fn contains(&self, digest: &[u8]) -> bool {
        self.files.contains_key(digest)
    }

    /// Makes `to` a hard link of a file with the entry's content and mode. Returns false if there is none, or it has as
    /// many links as the file system allows.
    pub fn link(&self, entry: &CatalogEntry, to: &Path) -> bool {
        let found = self.files.get(&entry.digest).filter(|found| found.mode == entry.mode);
        found.is_some_and(|found| self.trees[found.tree].link(as_path(&found.path), to).is_ok())
    }

    /// Copies a file with the entry's content, and verifies it.
    pub fn copy(&self, entry: &CatalogEntry, to: &Path) -> io::Result<()> {
        let file = self.open(&entry.digest)?;
        let (copy, _) = write_file(&file, &stored_map(&file, entry)?, to)?;
        verify(&copy, entry)?;
        set_metadata(&copy, entry)
    }

    /// The digest and size of each file here with which the entry's begins, longest first.
    pub fn prefixes_of<'a>(&'a self, entry: &'a CatalogEntry) -> impl Iterator<Item = (&'a Bytes, u64)> {
        entry.prefixes.iter().filter_map(|digest| Some((digest, self.files.get(digest)?.size)))
    }

    /// Its content is not verified.
    pub fn open(&self, digest: &[u8]) -> io::Result<File> {
        let found = self.files.get(digest).ok_or_else(corrupt)?;
        let (file, _) = self.trees[found.tree].open_regular(as_path(&found.path)).ok().flatten().ok_or_else(corrupt)?;
        Ok(file)
    }
}
