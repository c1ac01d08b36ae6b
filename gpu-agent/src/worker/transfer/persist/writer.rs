//! The second step of a capture: stores the listed files, and describes their content in the catalog.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proto::v1::{CatalogEntry, CatalogKind};

use super::capture::{Capture, Listing, Moment, keeps_changing};
use super::catalog::{self, as_path};
use super::content::{digests, set_metadata, write_file};
use super::pool::Pool;
use super::survey::{Changes, MAX_QUIET_BYTES, Stamp, Survey, Tolerance};
use crate::worker::file_map::FileMap;
use crate::worker::transfer::file_time;
use crate::worker::transfer::index::{self, Record, State};
use crate::worker::transfer::source::unreadable;
use crate::worker::work_dir::WorkDir;

/// Smaller files are stored first, since jobs rewrite those most often.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// Bounds the time for [`Writer::expose_mapped_writes`].
const MAX_SYNCED_FILES: usize = 1_000;
/// A smaller file is sent whole when it grows.
const MIN_PREFIX_BYTES: u64 = 64 << 10;
/// The second node may have missed some versions.
const MAX_PREFIXES: usize = 4;

/// What has become of a listed file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Stored,
    /// It was temporary.
    Gone,
    /// It no longer has the listed content, and there is no copy.
    Changed,
}

pub(super) struct Writer<'a> {
    request: &'a Capture,
    work: &'a WorkDir,
    pool: Pool,
    /// The digests of files that earlier checkpoint versions have read, by their fingerprints.
    known: HashMap<Bytes, Bytes>,
    /// By path, the size, mtime and digest of each file that the attempt's restore took from the first node's shard.
    restored: HashMap<Bytes, (u64, (i64, i64), Bytes)>,
    /// By digest, the holes and prefixes of the earlier files that have any.
    details: HashMap<Bytes, (Vec<u64>, Vec<Bytes>)>,
    /// By path, the size and digest of the last version of each file that may have been appended to.
    previous: HashMap<Bytes, (u64, Bytes)>,
    before: &'a Survey,
    changes: Changes,
    synced_files: usize,
}

impl<'a> Writer<'a> {
    pub fn new(request: &'a Capture, work: &'a WorkDir, before: &'a Survey, changes: Changes) -> io::Result<Self> {
        let (pool, (known, restored, details, previous)) = (Pool::new(&request.target)?, Default::default());
        Ok(Self { request, work, pool, known, restored, details, previous, before, changes, synced_files: 0 })
    }

    /// Takes the newest tree first.
    pub fn add_base(&mut self, root: OwnedFd, is_restored: bool) {
        let entries = self.pool.add_base(root).into_iter().flat_map(|catalog| catalog.entries);
        for entry in entries.filter(|entry| entry.kind() == CatalogKind::File) {
            if entry.size >= MIN_PREFIX_BYTES && entry.holes.is_empty() {
                self.previous.entry(entry.path.clone()).or_insert((entry.size, entry.digest.clone()));
            }
            if !entry.holes.is_empty() || !entry.prefixes.is_empty() {
                self.details.entry(entry.digest.clone()).or_insert((entry.holes, entry.prefixes));
            }
            if is_restored {
                self.restored
                    .insert(entry.path, (entry.size, (entry.modified_s, entry.modified_ns), entry.digest.clone()));
            }
            if !entry.fingerprint.is_empty() {
                self.known.insert(entry.fingerprint, entry.digest);
            }
        }
    }

    pub fn bases(&self) -> &[WorkDir] {
        self.pool.bases()
    }

    /// The size of the files that [`Self::write`] would read, without those of a checkpoint that the job is recording.
    pub fn new_bytes(&self, listing: &Listing) -> u64 {
        let mut bytes = 0u64;
        for &(position, stamp) in &listing.files {
            let entry = &listing.entries[position];
            let recorded = &self.request.source.path;
            let is_recorded = matches!(self.request.moment, Moment::Now)
                && !recorded.as_os_str().is_empty()
                && as_path(&entry.path).starts_with(recorded);
            if !is_recorded && self.known_digest(entry, stamp).is_none() {
                bytes = bytes.saturating_add(catalog::data_bytes(entry));
            }
        }
        bytes
    }

    /// Returns the files that have changed since they were listed. Their entries become deletions.
    pub fn write(&mut self, listing: &mut Listing) -> io::Result<Vec<PathBuf>> {
        self.create_directories_and_links(listing)?;
        if !self.has_ended() {
            // Or a write during a copy could leave the file's times as they were.
            file_time::wait_until_passed(listing.last_change());
        }
        // What the job is most likely to change next is stored first.
        listing.files.sort_by_key(|(_, stamp)| (stamp.size > SMALL_FILE_BYTES, Reverse(stamp.changed)));
        let mut changed = Vec::new();
        for &(position, stamp) in &listing.files {
            let has_outside_links = listing.has_outside_links(stamp);
            let entry = &mut listing.entries[position];
            let path = as_path(&entry.path).to_owned();
            let outcome = self.store(entry, &path, stamp, has_outside_links)?;
            if outcome == Outcome::Stored {
                self.pool.add(entry);
                continue;
            }
            *entry = catalog::entry(&path, CatalogKind::Record, Record::DELETED);
            if outcome == Outcome::Changed {
                changed.push(path);
            }
        }
        Ok(changed)
    }

    /// Directories may exist already.
    pub fn create_directories_and_links(&self, listing: &Listing) -> io::Result<()> {
        let Capture { source, target, .. } = self.request;
        for entry in &listing.entries {
            let path = as_path(&entry.path);
            match entry.kind() {
                CatalogKind::Directory => fs::create_dir_all(target.join(path))?,
                CatalogKind::Link => {
                    symlink(source.portable_target(path, as_path(&entry.target).to_owned()), target.join(path))?;
                }
                CatalogKind::File | CatalogKind::Record => {}
            }
        }
        Ok(())
    }

    fn has_ended(&self) -> bool {
        matches!(self.request.moment, Moment::AfterExit)
    }

    fn fingerprint(&self, stamp: Stamp) -> Bytes {
        let hash = blake3::hash(format!("{} {stamp:?}", self.request.token).as_bytes());
        Bytes::copy_from_slice(&hash.as_bytes()[..16])
    }

    /// The file's digest, if it is known without reading the file.
    fn known_digest(&self, entry: &CatalogEntry, stamp: Stamp) -> Option<&Bytes> {
        let restored = self.restored.get(&entry.path).filter(|(size, modified, _)| {
            entry.state == State::Unchanged as u32 && (*size, *modified) == (stamp.size, stamp.modified)
        });
        self.known.get(&self.fingerprint(stamp)).or(restored.map(|(.., digest)| digest))
    }

    /// Links the file from an earlier tree, if its content is known.
    fn reuse(&self, entry: &mut CatalogEntry, stamp: Stamp, copy: &Path) -> bool {
        let Some(digest) = self.known_digest(entry, stamp) else { return false };
        entry.digest = digest.clone();
        (entry.holes, entry.prefixes) = self.details.get(digest).cloned().unwrap_or_default();
        self.pool.link(entry, copy)
    }

    /// Stores the file as it was listed, and describes it.
    fn store(
        &mut self,
        entry: &mut CatalogEntry,
        path: &Path,
        listed: Stamp,
        has_outside_links: bool,
    ) -> io::Result<Outcome> {
        let copy = self.request.target.join(path);
        entry.fingerprint = self.fingerprint(listed);
        // A database that has changed during the listing may not match the journal that was listed after it.
        let is_volatile = self.changes.include(path);
        if !is_volatile && self.reuse(entry, listed, &copy) {
            return Ok(Outcome::Stored);
        }
        let Some((file, _)) = self.work.open_regular(path).map_err(|error| unreadable(path, &error))? else {
            return match self.request.moment {
                _ if is_volatile => Ok(Outcome::Gone),
                Moment::Now => Ok(Outcome::Changed),
                _ => Err(keeps_changing(&format!("{path:?}"))),
            };
        };
        let shows_next_write = file_time::has_passed(listed.changed);
        if !(self.has_ended() && self.link_final(entry, &file, &copy, has_outside_links)?) {
            let Some((stored, map)) = self.copy(path, &file, listed, &copy)? else { return Ok(Outcome::Changed) };
            self.describe(entry, &stored, &map)?;
            set_metadata(&stored, entry)?;
            self.share(entry, &copy)?;
        }
        if !shows_next_write || Stamp::of(&file.metadata()?) != listed {
            entry.fingerprint.clear();
        }
        Ok(Outcome::Stored)
    }

    /// Stores a file of an ended attempt as a hard link, of an equal stored file or of itself. Returns false if it has to
    /// be copied.
    fn link_final(
        &self,
        entry: &mut CatalogEntry,
        file: &File,
        copy: &Path,
        has_outside_links: bool,
    ) -> io::Result<bool> {
        // A link changes the ctime, so a second try would take an unchanged file for a written one.
        if entry.state != State::Written as u32 {
            return Ok(false);
        }
        self.describe(entry, file, &FileMap::find(file, entry.size))?;
        // The other link may be that of an earlier pin.
        Ok(self.pool.link(entry, copy) || !has_outside_links && self.work.link(as_path(&entry.path), copy).is_ok())
    }

    /// Returns the copy and its map, or `None` if the file has changed other than by appending.
    fn copy(&mut self, path: &Path, file: &File, listed: Stamp, to: &Path) -> io::Result<Option<(File, FileMap)>> {
        if self.has_ended() {
            return write_file(file, &FileMap::find(file, listed.size), to).map(Some);
        }
        let at_start = Stamp::of(&file.metadata()?);
        // A file that was replaced by renaming is whole in either state.
        let is_replaced = at_start.inode != listed.inode && self.tolerates(path, file, listed, at_start);
        let expected = if is_replaced { at_start } else { listed };
        if !self.has_content(path, file, expected, listed)? {
            return Ok(None);
        }
        self.expose_mapped_writes(file);
        let copied = write_file(file, &FileMap::find(file, expected.size), to)?;
        if self.has_content(path, file, expected, listed)? {
            return Ok(Some(copied));
        }
        fs::remove_file(to).map(|()| None)
    }

    /// Whether the file still begins with what it had at `expected`. Fails if a periodic version has met a save.
    fn has_content(&self, path: &Path, file: &File, expected: Stamp, listed: Stamp) -> io::Result<bool> {
        let meta = file.metadata()?;
        let now = Stamp::of(&meta);
        // Losing its name to a successor changes only the ctime.
        let is_unlinked = meta.nlink() == 0 && Stamp { changed: expected.changed, ..now } == expected;
        if now == expected || is_unlinked || now.size > expected.size && self.before.has_grown(path, file, now) {
            return Ok(true);
        }
        if matches!(self.request.moment, Moment::Quiet { .. }) && !self.tolerates(path, file, listed, now) {
            return Err(keeps_changing(&format!("{path:?}")));
        }
        Ok(false)
    }

    /// Whether the change of a listed file is no sign of a save.
    fn tolerates(&self, path: &Path, file: &File, listed: Stamp, now: Stamp) -> bool {
        // The tolerance has admitted that this file does not hold still.
        let is_volatile = self.changes.include(path);
        if is_volatile && self.request.moment.tolerance() == Tolerance::Anything {
            return true;
        }
        match self.before.changed_bytes(path, file, now) {
            // A database may rest between the surveys, but not for as long as a large one takes to copy. And a save may
            // begin in a file that had changed little.
            Some(bytes) => bytes <= MAX_QUIET_BYTES && (is_volatile || listed.size > SMALL_FILE_BYTES),
            None => is_volatile,
        }
    }

    /// Fills in what the catalog says about the content. The hash shows on its way whether the file still begins with its
    /// previous version.
    pub fn describe(&self, entry: &mut CatalogEntry, stored: &File, map: &FileMap) -> io::Result<()> {
        let previous = self.previous.get(&entry.path);
        let digests = digests(stored, map, previous.map_or(0, |(size, _)| *size))?;
        (entry.size, entry.holes) = (map.length(), map.bounds());
        entry.digest = Bytes::copy_from_slice(&digests.whole);
        entry.prefixes.clear();
        if let Some((_, digest)) = previous.filter(|(_, digest)| digests.prefix == digest[..]) {
            let older = self.details.get(digest).into_iter().flat_map(|(_, prefixes)| prefixes);
            let shorter = [digest].into_iter().chain(older).filter(|prefix| **prefix != entry.digest);
            entry.prefixes = shorter.take(MAX_PREFIXES).cloned().collect();
        }
        Ok(())
    }

    /// A write through a memory map changes a file's times only if the page was clean.
    fn expose_mapped_writes(&mut self, file: &File) {
        if self.synced_files < MAX_SYNCED_FILES {
            self.synced_files += 1;
            let _ = file.sync_data();
        }
    }

    /// Replaces the copy by a link if the node has its content already, as after a rename.
    fn share(&self, entry: &CatalogEntry, copy: &Path) -> io::Result<()> {
        // The catalog is written last, so its name is free.
        let temporary = self.request.target.join(index::FILE);
        if self.pool.link(entry, &temporary) {
            fs::remove_file(copy)?;
            fs::rename(temporary, copy)?;
        }
        Ok(())
    }
}
