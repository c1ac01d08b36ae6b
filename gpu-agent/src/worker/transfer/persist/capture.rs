//! Makes a stored tree from a persistent directory, in two steps: it lists the entries at one instant, and then stores
//! the files of that list.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proto::Message;
use proto::v1::{Catalog, CatalogEntry, CatalogKind};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};

use super::catalog::{self, MAX_ENTRIES, as_bytes, as_path};
use super::pool::{Pool, hash_into, open_bases, write_file};
use super::recorded::Recorded;
use super::survey::{Changes, QUIET_PERIOD, Stamp, Survey, Tolerance, too_many_files};
use crate::clock::wall_ms;
use crate::sys::dir_tree;
use crate::worker::manifest::Manifest;
use crate::worker::transfer::index::{self, Record, State};
use crate::worker::transfer::selection::{Kind, Persistent, Scope, Sink, select};
use crate::worker::transfer::source::{Handles, Source, unreadable};
use crate::worker::work_dir::WorkDir;
use crate::worker::{Channel, Class, Operation};

/// Smaller files are stored first, since jobs rewrite those most often.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// File times are coarse, so a second write within this long may leave them as they were.
const CLOCK_RESOLUTION_MS: i64 = 20;
/// Bounds the time for [`Writer::expose_mapped_writes`].
const MAX_SYNCED_FILES: usize = 1_000;

/// Which state of the directory is captured.
#[derive(Serialize, Deserialize)]
pub enum Moment {
    /// The attempt has ended, so nothing changes any more.
    AfterExit,
    /// The job has asked for it.
    Now,
    /// Fails unless the directory is quiet. With a probe's survey, it must have been quiet ever since.
    Quiet { tolerance: Tolerance, survey: Option<PathBuf> },
}

/// Returns the size of the tree, or `None` if there is nothing to keep. Fails with `EFBIG` above `max_bytes`.
#[derive(Serialize, Deserialize)]
pub struct Capture {
    /// These two name the job's recorded checkpoint, as in `Scope`.
    pub source: Source,
    pub alias: Option<PathBuf>,
    /// A file that remembers the state of that checkpoint; see `Recorded`. `None` = any state will do.
    pub baseline: Option<PathBuf>,
    pub directory: PathBuf,
    pub moment: Moment,
    /// Of the attempt. Inode numbers mean nothing beyond it.
    pub token: u64,
    /// All nodes of a gang start with the same files, so only the first stores those that have not changed.
    pub is_first_node: bool,
    /// Earlier trees of the job on this node.
    pub bases: Vec<PathBuf>,
    /// An empty directory.
    pub target: PathBuf,
    pub max_bytes: u64,
    /// Receives the list of the captured files, in the format of a manifest.
    pub saved: Option<PathBuf>,
}

pub struct Opened {
    source: Handles,
    target: OwnedFd,
    bases: Vec<(PathBuf, OwnedFd)>,
    survey: Option<File>,
    baseline: Option<File>,
    saved: Option<File>,
}

impl Operation for Capture {
    const NAME: &'static str = "capture";
    const CLASS: Class = Class::Launch;
    type Handles = Opened;
    type Output = Option<u64>;

    fn open(&self) -> io::Result<Self::Handles> {
        let survey = if let Moment::Quiet { survey, .. } = &self.moment { survey.as_deref() } else { None };
        let mut options = File::options();
        options.read(true).write(true).create(true).mode(0o600).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        Ok(Opened {
            baseline: self.baseline.as_ref().map(|path| options.open(path)).transpose()?,
            source: self.source.open()?,
            target: dir_tree::open_dir(&self.target)?,
            bases: open_bases(&self.bases),
            survey: survey.map(Manifest::open).transpose()?,
            saved: self.saved.as_ref().and_then(|path| File::options().write(true).open(path).ok()),
        })
    }

    fn run(self, opened: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        fchdir(&opened.target)?;
        Self { target: ".".into(), ..self }.capture(opened)
    }
}

/// A capture that no job waits for, in a queue of its own.
#[derive(Serialize, Deserialize)]
pub struct BackgroundCapture(pub Capture);

impl Operation for BackgroundCapture {
    const NAME: &'static str = "background-capture";
    const CLASS: Class = Class::Background;
    type Handles = Opened;
    type Output = Option<u64>;

    fn open(&self) -> io::Result<Self::Handles> {
        self.0.open()
    }

    fn run(self, opened: Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        self.0.run(opened, channel)
    }
}

fn keeps_changing(what: &str) -> io::Error {
    io::Error::other(format!("{what} changed during the snapshot, which is tried again"))
}

impl Capture {
    pub(super) fn capture(&self, opened: Opened) -> io::Result<Option<u64>> {
        let (work, manifest) = (WorkDir::everything(opened.source.0), opened.source.1);
        let staged_at = manifest.as_ref().map(File::metadata).transpose()?.map(|meta| Stamp::of(&meta).modified);
        let manifest = manifest.map(Manifest::read).unwrap_or_default();

        let before = self.first_survey(&work, opened.survey)?;
        let mut listing = Listing::new(self, opened.saved.is_some());
        let persistent = Some(Persistent { directory: &self.directory, staged_at: staged_at.unwrap_or_default() });
        let scope = Scope { source: &self.source, alias: self.alias.as_deref(), may_be_pruned: false, persistent };
        select(&work, &manifest, &scope, &mut listing)?;
        if let Some(baseline) = opened.baseline.filter(|_| !self.source.path.as_os_str().is_empty()) {
            self.check_recorded(&Recorded::observe(&work, &manifest, &self.source)?, &baseline)?;
        }
        let changes = self.changes_since(&work, &before)?;

        let has_changed = listing.entries.iter().any(|entry| entry.state != State::Unchanged as u32);
        // A restored checkpoint version may have consisted only of new modes for uploaded files.
        let was_restored = manifest.has_restored() || manifest.restored_tree().is_some();
        if !(has_changed || self.is_first_node && was_restored) {
            return Ok(None);
        }
        if catalog::size(&listing.entries) > self.max_bytes {
            return Err(Errno::FBIG.into());
        }
        let (origin, restored_tree) = (Bytes::copy_from_slice(manifest.origin()), manifest.restored_tree());
        drop(manifest);

        let pool = Pool::new(&self.target)?;
        let (known, restored) = Default::default();
        let mut writer = Writer { request: self, work: &work, pool, known, restored, before, changes, synced_files: 0 };
        for (path, root) in opened.bases {
            writer.add_base(root, path.file_name() == restored_tree.as_deref());
        }
        writer.write(&mut listing)?;
        let catalog = Catalog { origin, root: as_bytes(&self.source.root), entries: listing.entries };
        fs::write(self.target.join(index::FILE), catalog.encode_to_vec())?;
        // An incomplete list only keeps files for longer.
        let _ = listing.saved.zip(opened.saved).map(|(list, file)| list.overwrite(file));
        Ok(Some(catalog::size(&catalog.entries)))
    }

    fn check_recorded(&self, recorded: &Recorded, baseline: &File) -> io::Result<()> {
        match self.moment {
            Moment::Now => recorded.save(baseline),
            _ if recorded.has_changed(baseline) => Err(io::Error::other(format!(
                "{:?} has changed since the job recorded it, so the snapshot that has it stays",
                self.source.path
            ))),
            _ => Ok(()),
        }
    }

    fn first_survey(&self, work: &WorkDir, of_probe: Option<File>) -> io::Result<Survey> {
        match (&self.moment, of_probe) {
            (Moment::AfterExit, _) => Ok(Survey::default()),
            (_, Some(file)) => Survey::load(file),
            (Moment::Now, None) => Survey::take(work, &self.directory),
            (Moment::Quiet { .. }, None) => {
                Survey::take(work, &self.directory).inspect(|_| std::thread::sleep(QUIET_PERIOD))
            }
        }
    }

    /// The listing was made between the two surveys, so it shows one instant if they agree.
    fn changes_since(&self, work: &WorkDir, before: &Survey) -> io::Result<Changes> {
        let tolerance = match self.moment {
            Moment::AfterExit => return Ok(Changes::default()),
            Moment::Now => Tolerance::Anything,
            Moment::Quiet { tolerance, .. } => tolerance,
        };
        let (_, changes) = before.repeat(work, &self.directory)?;
        if changes.are_within(tolerance) { Ok(changes) } else { Err(keeps_changing("its files")) }
    }
}

/// The catalog, before the files have digests.
struct Listing {
    is_first_node: bool,
    entries: Vec<CatalogEntry>,
    /// The positions of the files in `entries`.
    files: Vec<(usize, Stamp)>,
    /// By inode, the first path of each file with several hard links.
    first_names: HashMap<u64, Bytes>,
    saved: Option<Manifest>,
}

impl Listing {
    fn new(request: &Capture, lists_saved: bool) -> Self {
        let (entries, files, first_names) = Default::default();
        let saved = lists_saved.then(Manifest::default);
        Self { is_first_node: request.is_first_node, entries, files, first_names, saved }
    }

    fn push(&mut self, entry: CatalogEntry) -> io::Result<()> {
        self.entries.push(entry);
        if self.entries.len() > MAX_ENTRIES { Err(too_many_files()) } else { Ok(()) }
    }
}

impl Sink for Listing {
    fn entry(&mut self, path: &Path, meta: &Metadata, kind: Kind, state: State) -> io::Result<bool> {
        if !meta.is_dir() && state == State::Unchanged && !self.is_first_node {
            return Ok(true);
        }
        let new = |kind| catalog::entry(path, kind, Record::new(state, meta));
        let entry = match kind {
            Kind::Directory => new(CatalogKind::Directory),
            Kind::Link(target) => CatalogEntry { target: as_bytes(&target), ..new(CatalogKind::Link) },
            Kind::File => {
                let mut entry = CatalogEntry { size: meta.len(), ..new(CatalogKind::File) };
                if meta.nlink() > 1 {
                    entry.target = self.first_names.entry(meta.ino()).or_insert_with(|| entry.path.clone()).clone();
                }
                self.files.push((self.entries.len(), Stamp::of(meta)));
                entry
            }
        };
        if let Some(saved) = self.saved.as_mut().filter(|_| !meta.is_dir()) {
            saved.insert(path, meta);
        }
        self.push(entry).map(|()| true)
    }

    fn record(&mut self, path: &Path, record: Record) -> io::Result<()> {
        if record.state == State::Unchanged && !self.is_first_node {
            return Ok(());
        }
        self.push(catalog::entry(path, CatalogKind::Record, record))
    }
}

struct Writer<'a> {
    request: &'a Capture,
    work: &'a WorkDir,
    pool: Pool,
    /// The digests of files that earlier checkpoint versions have read, by their fingerprints.
    known: HashMap<Bytes, Bytes>,
    /// By path, the size, mtime and digest of each file that the attempt's restore took from the first node's shard.
    restored: HashMap<Bytes, (u64, (i64, i64), Bytes)>,
    before: Survey,
    changes: Changes,
    synced_files: usize,
}

impl Writer<'_> {
    fn add_base(&mut self, root: OwnedFd, is_restored: bool) {
        let entries = self.pool.add_base(root).into_iter().flat_map(|catalog| catalog.entries);
        for entry in entries.filter(|entry| entry.kind() == CatalogKind::File) {
            if is_restored {
                self.restored
                    .insert(entry.path, (entry.size, (entry.modified_s, entry.modified_ns), entry.digest.clone()));
            }
            if !entry.fingerprint.is_empty() {
                self.known.insert(entry.fingerprint, entry.digest);
            }
        }
    }

    fn write(&mut self, listing: &mut Listing) -> io::Result<()> {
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
        self.pool.link(entry, copy)
    }

    /// Stores the file as it was listed, and fills in its digest. Returns false if it was temporary, and is gone.
    fn read(&mut self, entry: &mut CatalogEntry, listed: Stamp, copy: &Path) -> io::Result<bool> {
        let path = as_path(&entry.path).to_owned();
        // The tolerance has admitted that this file does not hold still, so any state of it will do.
        let is_volatile = self.changes.include(&path);
        let Some((file, meta)) = self.work.open_regular(&path).map_err(|error| unreadable(&path, &error))? else {
            return if is_volatile { Ok(false) } else { Err(keeps_changing(&format!("{path:?}"))) };
        };
        if is_volatile {
            entry.size = meta.len();
        }
        let has_ended = matches!(self.request.moment, Moment::AfterExit);
        let age_ms = wall_ms().cast_signed() - (listed.changed.0 * 1_000 + listed.changed.1 / 1_000_000);
        // A link changes the ctime, so a second try would take an unchanged file for a written one.
        let digest = if has_ended && entry.state == State::Written as u32 && self.work.link(&path, copy).is_ok() {
            hash_into(&file, entry.size, io::sink())?
        } else {
            if !has_ended {
                self.expose_mapped_writes(&file);
            }
            write_file(&file, entry, copy)?
        };
        entry.digest = Bytes::copy_from_slice(&digest);

        let now = Stamp::of(&file.metadata()?);
        let is_as_listed = has_ended || now == listed;
        let is_log = now.size >= listed.size && self.before.has_grown(&path, &file, now);
        if !is_as_listed && !is_log && !is_volatile {
            return Err(keeps_changing(&format!("{path:?}")));
        }
        if now != listed || age_ms < CLOCK_RESOLUTION_MS {
            entry.fingerprint.clear();
            entry.size = copy.metadata()?.len();
        }
        self.share(entry, copy).map(|()| true)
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
