//! Keeps an automatic version from replacing a recorded checkpoint with a later, perhaps unfinished, state of its files.
//!
//! A job that calls `ares checkpoint done` may overwrite or delete the files at once, and relies on getting them back as
//! they were. While they differ, no automatic version is taken, so the one that has them stays the newest.

use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::recopy::database_of;
use super::survey::{Stamp, hash};
use crate::worker::manifest::Manifest;
use crate::worker::transfer::index::{Record, State};
use crate::worker::transfer::selection::{Kind, Scope, Sink, select};
use crate::worker::transfer::source::Source;
use crate::worker::work_dir::WorkDir;

/// The present state of the recorded checkpoint's files.
#[derive(Default)]
pub(super) struct Recorded {
    summary: u64,
    has_changed_since_restore: bool,
    /// The hash of [`database_of`] each file.
    files: HashSet<u64>,
}

impl Sink for Recorded {
    fn entry(&mut self, path: &Path, meta: &Metadata, _: Kind, state: State) -> io::Result<bool> {
        if !meta.is_dir() {
            let Stamp { size, modified, .. } = Stamp::of(meta);
            self.summary = self.summary.wrapping_add(hash((path, size, modified)));
            self.has_changed_since_restore |= state != State::Unchanged;
            self.files.insert(hash(database_of(path)));
        }
        Ok(true)
    }

    fn record(&mut self, _: &Path, record: Record) -> io::Result<()> {
        self.has_changed_since_restore |= record.state == State::Deleted;
        Ok(())
    }
}

impl Recorded {
    pub fn observe(work: &WorkDir, manifest: &Manifest, source: &Source) -> io::Result<Self> {
        let mut recorded = Self { summary: hash(&source.path), ..Self::default() };
        let scope = Scope { source, alias: None, may_be_pruned: false, persistent: None };
        match select(work, manifest, &scope, &mut recorded) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                recorded.has_changed_since_restore = manifest.restored_paths().contains(source.path.as_path());
            }
            result => result?,
        }
        Ok(recorded)
    }

    /// The job has just recorded the checkpoint. `baseline` is empty until the attempt does so for the first time.
    pub fn save(&self, baseline: &File) -> io::Result<()> {
        baseline.write_all_at(&self.summary.to_le_bytes(), 0)
    }

    /// Whether the checkpoint has this file, or one that is useless without it.
    pub fn needs(&self, path: &Path) -> bool {
        self.files.contains(&hash(database_of(path)))
    }

    pub fn has_changed(&self, baseline: &File) -> bool {
        let mut saved = [0; 8];
        match baseline.read_exact_at(&mut saved, 0) {
            Ok(()) => saved != self.summary.to_le_bytes(),
            Err(_) => self.has_changed_since_restore,
        }
    }
}
