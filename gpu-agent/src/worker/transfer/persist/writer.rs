//! The second step of a capture: stores the listed files, and describes their content in the catalog.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;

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
/// A file that is written during its copy is copied again, unless it is so large that this would happen each time.
const MAX_COPY_TRIES: u32 = 5;
const MAX_RECOPIED_BYTES: u64 = 64 << 20;
/// A smaller file is sent whole when it grows.
const MIN_PREFIX_BYTES: u64 = 64 << 10;
/// The second node may have missed some versions.
const MAX_PREFIXES: usize = 4;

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
    before: Survey,
    changes: Changes,
    synced_files: usize,
}

impl<'a> Writer<'a> {
    pub fn new(request: &'a Capture, work: &'a WorkDir, before: Survey, changes: Changes) -> io::Result<Self> {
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

    pub fn write(&mut self, listing: &mut Listing) -> io::Result<()> {
        let Capture { source, target, .. } = self.request;
        for entry in &listing.entries {
            let path = as_path(&entry.path);
            match entry.kind() {
                CatalogKind::Directory => fs::create_dir(target.join(path))?,
                CatalogKind::Link => {
                    symlink(source.portable_target(path, as_path(&entry.target).to_owned()), target.join(path))?;
                }
                CatalogKind::File | CatalogKind::Record => {}
            }
        }
        // What the job is most likely to change next is stored first.
        listing.files.sort_by_key(|(_, stamp)| (stamp.size > SMALL_FILE_BYTES, Reverse(stamp.changed)));
        for &(position, stamp) in &listing.files {
            let entry = &mut listing.entries[position];
            let copy = target.join(as_path(&entry.path));
            if self.reuse(entry, stamp, &copy) || self.read(entry, stamp, &copy)? {
                self.pool.add(entry);
            } else {
                *entry = catalog::entry(as_path(&entry.path), CatalogKind::Record, Record::DELETED);
            }
        }
        Ok(())
    }

    fn fingerprint(&self, stamp: Stamp) -> Bytes {
        let hash = blake3::hash(format!("{} {stamp:?}", self.request.token).as_bytes());
        Bytes::copy_from_slice(&hash.as_bytes()[..16])
    }

    /// Links the file from an earlier tree, if its content is known without reading it.
    fn reuse(&self, entry: &mut CatalogEntry, stamp: Stamp, copy: &Path) -> bool {
        entry.fingerprint = self.fingerprint(stamp);
        let restored = self.restored.get(&entry.path).filter(|(size, modified, _)| {
            entry.state == State::Unchanged as u32 && (*size, *modified) == (stamp.size, stamp.modified)
        });
        let Some(digest) = self.known.get(&entry.fingerprint).or(restored.map(|(.., digest)| digest)) else {
            return false;
        };
        entry.digest = digest.clone();
        (entry.holes, entry.prefixes) = self.details.get(digest).cloned().unwrap_or_default();
        self.pool.link(entry, copy)
    }

    /// Stores the file as it was listed, and describes it. Returns false if it was temporary, and is gone.
    fn read(&mut self, entry: &mut CatalogEntry, listed: Stamp, copy: &Path) -> io::Result<bool> {
        let path = as_path(&entry.path).to_owned();
        let Some((file, _)) = self.work.open_regular(&path).map_err(|error| unreadable(&path, &error))? else {
            return if self.changes.include(&path) { Ok(false) } else { Err(keeps_changing(&format!("{path:?}"))) };
        };
        let has_ended = matches!(self.request.moment, Moment::AfterExit);
        let shows_next_write = file_time::has_passed(listed.changed);
        // A link changes the ctime, so a second try would take an unchanged file for a written one.
        if has_ended && entry.state == State::Written as u32 && self.work.link(&path, copy).is_ok() {
            self.describe(entry, &file, &FileMap::find(&file, listed.size))?;
        } else {
            if !has_ended {
                self.expose_mapped_writes(&file);
            }
            let (stored, map) = self.copy(&path, &file, listed, copy)?;
            self.describe(entry, &stored, &map)?;
            set_metadata(&stored, entry)?;
        }
        if !shows_next_write || Stamp::of(&file.metadata()?) != listed {
            entry.fingerprint.clear();
        }
        self.share(entry, copy).map(|()| true)
    }

    /// Returns the copy and its map. Fails if the file has changed by more than is tolerated.
    fn copy(&self, path: &Path, file: &File, listed: Stamp, to: &Path) -> io::Result<(File, FileMap)> {
        let has_ended = matches!(self.request.moment, Moment::AfterExit);
        // A log still begins with what was listed.
        let has_listed_content = |now: Stamp| {
            has_ended || now == listed || now.size >= listed.size && self.before.has_grown(path, file, now)
        };
        let mut tries = 1;
        loop {
            let at_start = Stamp::of(&file.metadata()?);
            let length = if has_listed_content(at_start) { listed.size } else { at_start.size };
            let (copy, map) = write_file(file, &FileMap::find(file, length), to)?;
            let at_end = Stamp::of(&file.metadata()?);
            if has_listed_content(at_end) {
                return Ok((copy, map));
            }
            if !self.tolerates(path, file, listed, Stamp { size: at_end.size.min(map.length()), ..at_end }) {
                return Err(keeps_changing(&format!("{path:?}")));
            }
            if at_end == at_start {
                return Ok((copy, map));
            }
            // A mix of two states is a corrupt database, so it is accepted only if the checkpoint cannot wait.
            if tries == MAX_COPY_TRIES || map.data_bytes() > MAX_RECOPIED_BYTES {
                let can_wait = self.request.moment.tolerance() != Tolerance::Anything;
                return if can_wait { Err(keeps_changing(&format!("{path:?}"))) } else { Ok((copy, map)) };
            }
            fs::remove_file(to)?;
            tries += 1;
        }
    }

    /// Whether a file may be stored in another state than the listed one.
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
    fn describe(&self, entry: &mut CatalogEntry, stored: &File, map: &FileMap) -> io::Result<()> {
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
