//! Deals with the files that changed while a capture copied them. A mix of two states is a corrupt database, and so is a
//! database with the journal of another instant.
//!
//! The job is frozen and listed again, and whatever differs from the first listing is copied. Hashing waits until the job
//! has thawed.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use job_runtime::steps::SCRATCH_DIR;
use proto::v1::{CatalogEntry, CatalogKind};

use super::capture::Listing;
use super::catalog::{self, as_path};
use super::content::{set_metadata, write_file};
use super::survey::{Stamp, Survey};
use super::writer::Writer;
use crate::sys::dir_tree;
use crate::worker::Channel;
use crate::worker::file_map::FileMap;
use crate::worker::transfer::check_space;
use crate::worker::transfer::index::State;
use crate::worker::transfer::source::unreadable;
use crate::worker::work_dir::WorkDir;

/// The worker's questions to the agent, for the methods of `Freezer`.
pub const FREEZE: u8 = 1;
pub const THAW: u8 = 2;

/// Of a log from this size on, only the new part is copied while the job is frozen.
const MIN_LARGE_LOG_BYTES: u64 = 64 << 20;
/// What SQLite and DuckDB append to the name of a database.
const JOURNAL_SUFFIXES: [&str; 4] = ["-journal", "-wal", "-shm", ".wal"];

pub(super) trait Freezer {
    /// Returns whether the job is frozen.
    fn freeze(&mut self) -> io::Result<bool>;

    /// Returns whether it was frozen until now.
    fn thaw(&mut self) -> io::Result<bool>;
}

impl Freezer for Channel {
    fn freeze(&mut self) -> io::Result<bool> {
        self.ask(FREEZE)
    }

    fn thaw(&mut self) -> io::Result<bool> {
        self.ask(THAW)
    }
}

/// A file that was copied from the frozen job.
struct Staged {
    /// In the second listing.
    position: usize,
    map: FileMap,
    /// The copy lacks this many bytes at its start, which the first copy has.
    prefix_bytes: u64,
}

pub(super) struct Recopy<'a> {
    work: &'a WorkDir,
    target: &'a Path,
    /// What the target has.
    first: &'a [CatalogEntry],
    /// The files among those, by path.
    stored: HashMap<&'a [u8], (&'a CatalogEntry, Stamp)>,
    staged: Vec<Staged>,
}

impl<'a> Recopy<'a> {
    pub fn new(work: &'a WorkDir, target: &'a Path, first: &'a Listing) -> Self {
        let mut stored = HashMap::new();
        for &(position, stamp) in &first.files {
            let entry = &first.entries[position];
            if entry.kind() == CatalogKind::File {
                stored.insert(&entry.path[..], (entry, stamp));
            }
        }
        Self { work, target, first: &first.entries, stored, staged: Vec::new() }
    }

    /// No catalog has this reserved name.
    fn staging_dir(&self) -> PathBuf {
        self.target.join(SCRATCH_DIR)
    }

    fn staged_path(&self, position: usize) -> PathBuf {
        self.staging_dir().join(position.to_string())
    }

    /// The stored file, if its original has not changed since.
    fn current_copy(&self, entry: &CatalogEntry, stamp: Stamp) -> Option<&'a CatalogEntry> {
        let &(stored, stored_stamp) = self.stored.get(&entry.path[..])?;
        (stored_stamp == stamp).then_some(stored)
    }

    /// Call this while the job is frozen. Returns false if a file changes nevertheless.
    pub fn copy_changed(&mut self, listing: &Listing, before: &Survey) -> io::Result<bool> {
        fs::create_dir(self.staging_dir())?;
        for &(position, stamp) in &listing.files {
            let entry = &listing.entries[position];
            if self.current_copy(entry, stamp).is_some() {
                continue;
            }
            let path = as_path(&entry.path);
            let Some((file, _)) = self.work.open_regular(path).map_err(|error| unreadable(path, &error))? else {
                return Ok(false);
            };
            let (map, prefix_bytes, wanted) = match self.tail_of_log(entry, stamp, &file, before) {
                Some(tail) => (FileMap::dense(stamp.size), stamp.size - tail.data_bytes(), tail),
                None => (FileMap::find(&file, stamp.size), 0, FileMap::find(&file, stamp.size)),
            };
            write_file(&file, &wanted, &self.staged_path(position))?;
            if Stamp::of(&file.metadata()?) != stamp {
                return Ok(false);
            }
            self.staged.push(Staged { position, map, prefix_bytes });
        }
        Ok(true)
    }

    /// What a large file has beyond its stored copy, if it has only been appended to.
    fn tail_of_log(&self, entry: &CatalogEntry, stamp: Stamp, file: &File, before: &Survey) -> Option<FileMap> {
        let &(stored, stored_stamp) = self.stored.get(&entry.path[..])?;
        let is_large_log = stored.size >= MIN_LARGE_LOG_BYTES
            && entry.holes.is_empty()
            && stored_stamp.inode == stamp.inode
            && before.has_grown(as_path(&entry.path), file, stamp);
        if is_large_log { FileMap::from_bounds(stamp.size, &[0, stored.size]) } else { None }
    }

    pub fn discard(self) -> io::Result<()> {
        dir_tree::remove(&self.staging_dir())
    }

    /// Turns the target into the tree of `listing`, and describes its files.
    pub fn apply(self, listing: &mut Listing, writer: &Writer) -> io::Result<()> {
        for staged in &self.staged {
            self.complete(staged, &mut listing.entries[staged.position], writer)?;
        }
        let mut kept = HashSet::new();
        for &(position, stamp) in &listing.files {
            let entry = &mut listing.entries[position];
            if let Some(stored) = self.current_copy(entry, stamp) {
                *entry = CatalogEntry { target: entry.target.clone(), ..stored.clone() };
                kept.insert(&stored.path[..]);
            }
        }
        self.remove_outdated(listing, &kept)?;
        writer.create_directories_and_links(listing)?;
        for staged in &self.staged {
            let path = as_path(&listing.entries[staged.position].path);
            fs::rename(self.staged_path(staged.position), self.target.join(path))?;
        }
        fs::remove_dir(self.staging_dir())
    }

    /// The entry gets no fingerprint, since a write to a memory map that is dirty already would not show in the times.
    fn complete(&self, staged: &Staged, entry: &mut CatalogEntry, writer: &Writer) -> io::Result<()> {
        let copy = File::options().read(true).write(true).open(self.staged_path(staged.position))?;
        if staged.prefix_bytes > 0 {
            check_space(self.target, staged.prefix_bytes)?;
            FileMap::dense(staged.prefix_bytes).copy(&File::open(self.target.join(as_path(&entry.path)))?, &copy)?;
        }
        writer.describe(entry, &copy, &staged.map)?;
        set_metadata(&copy, entry)
    }

    fn remove_outdated(&self, listing: &Listing, kept: &HashSet<&[u8]>) -> io::Result<()> {
        let directories = listing.entries.iter().filter(|entry| entry.kind() == CatalogKind::Directory);
        let directories: HashSet<&[u8]> = directories.map(|entry| &entry.path[..]).collect();
        for entry in self.first.iter().rev() {
            let copy = self.target.join(as_path(&entry.path));
            match entry.kind() {
                CatalogKind::Directory if !directories.contains(&entry.path[..]) => fs::remove_dir(copy)?,
                CatalogKind::File if !kept.contains(&entry.path[..]) => fs::remove_file(copy)?,
                CatalogKind::Link => fs::remove_file(copy)?,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The path of the database if this is its journal, and otherwise the path itself.
pub(super) fn database_of(path: &Path) -> &[u8] {
    let path = path.as_os_str().as_bytes();
    JOURNAL_SUFFIXES.iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes())).unwrap_or(path)
}

/// Replaces the changed files by their copies in the first base that has them, or else leaves them out. A database and its
/// journals are replaced together.
pub(super) fn revert(changed: &[PathBuf], listing: &mut Listing, bases: &[WorkDir], target: &Path) -> io::Result<()> {
    let mut missing: HashSet<&[u8]> = changed.iter().map(|path| database_of(path)).collect();
    let is_outdated = |entry: &mut CatalogEntry| {
        matches!(entry.kind(), CatalogKind::File | CatalogKind::Record)
            && missing.contains(database_of(as_path(&entry.path)))
    };
    for entry in listing.entries.extract_if(.., is_outdated) {
        if entry.kind() == CatalogKind::File {
            fs::remove_file(target.join(as_path(&entry.path)))?;
        }
    }
    for base in bases {
        let Ok((catalog, _)) = catalog::read(base) else { continue };
        let mut found = catalog.entries;
        found.retain(|entry| entry.kind() == CatalogKind::File && missing.contains(database_of(as_path(&entry.path))));
        for entry in found {
            let path = as_path(&entry.path);
            base.link(path, &target.join(path))?;
            missing.retain(|database| *database != database_of(path));
            listing.entries.push(CatalogEntry { state: State::Written as u32, target: Default::default(), ..entry });
        }
    }
    Ok(())
}
