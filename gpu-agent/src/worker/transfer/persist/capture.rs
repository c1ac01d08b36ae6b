//! Makes a stored tree from a persistent directory, in two steps: it lists the entries at one instant, and then stores
//! the files of that list.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proto::Message;
use proto::v1::{Catalog, CatalogEntry, CatalogKind};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};

use super::catalog::{self, MAX_ENTRIES, as_bytes};
use super::pool::open_bases;
use super::recorded::Recorded;
use super::survey::{Changes, QUIET_PERIOD, Stamp, Survey, Tolerance, too_many_files};
use super::writer::Writer;
use crate::sys::dir_tree;
use crate::worker::file_map::FileMap;
use crate::worker::manifest::Manifest;
use crate::worker::transfer::file_time;
use crate::worker::transfer::index::{self, Record, State};
use crate::worker::transfer::selection::{Kind, Persistent, Scope, Sink, select};
use crate::worker::transfer::source::{Handles, Source};
use crate::worker::work_dir::WorkDir;
use crate::worker::{Channel, Class, Operation};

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

impl Moment {
    pub(super) fn tolerance(&self) -> Tolerance {
        match self {
            Self::AfterExit | Self::Now => Tolerance::Anything,
            Self::Quiet { tolerance, .. } => *tolerance,
        }
    }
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
    /// The path at which the job sees the root of `source`.
    pub seen_root: PathBuf,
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

pub(super) fn keeps_changing(what: &str) -> io::Error {
    io::Error::other(format!("{what} changed during the save, which is tried again"))
}

impl Capture {
    pub(super) fn capture(&self, opened: Opened) -> io::Result<Option<u64>> {
        let (work, manifest) = (WorkDir::everything(opened.source.0), opened.source.1);
        let staged_at = manifest.as_ref().map(File::metadata).transpose()?.map(|meta| Stamp::of(&meta).modified);
        let manifest = manifest.map(Manifest::read).unwrap_or_default();

        let before = self.first_survey(&work, opened.survey)?;
        let mut listing = Listing::new(self, &work, opened.saved.is_some());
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

        let mut writer = Writer::new(self, &work, before, changes)?;
        for (path, root) in opened.bases {
            writer.add_base(root, path.file_name() == restored_tree.as_deref());
        }
        writer.write(&mut listing)?;
        let catalog = Catalog { origin, root: as_bytes(&self.seen_root), entries: listing.entries };
        if catalog.encoded_len() as u64 > catalog::MAX_BYTES {
            return Err(io::Error::other("the list of its files and their holes is too long"));
        }
        fs::write(self.target.join(index::FILE), catalog.encode_to_vec())?;
        if matches!(self.moment, Moment::Now) {
            // The job may overwrite its recorded checkpoint at once, and that must show.
            let last_change = listing.files.iter().map(|(_, stamp)| stamp.changed).max();
            file_time::wait_until_passed(last_change.unwrap_or_default());
        }
        // An incomplete list only keeps files for longer.
        let _ = listing.saved.zip(opened.saved).map(|(list, file)| list.overwrite(file));
        Ok(Some(catalog::size(&catalog.entries)))
    }

    fn check_recorded(&self, recorded: &Recorded, baseline: &File) -> io::Result<()> {
        match self.moment {
            Moment::Now => recorded.save(baseline),
            _ if recorded.has_changed(baseline) => Err(io::Error::other(format!(
                "{:?} has changed since the job recorded it, so the saved version that has it stays",
                self.source.path
            ))),
            _ => Ok(()),
        }
    }

    fn first_survey(&self, work: &WorkDir, of_probe: Option<File>) -> io::Result<Survey> {
        let take = || Survey::take(work, &self.directory, self.moment.tolerance());
        match (&self.moment, of_probe) {
            (Moment::AfterExit, _) => Ok(Survey::default()),
            (_, Some(file)) => Survey::load(file),
            (Moment::Now, None) => take(),
            (Moment::Quiet { .. }, None) => take().inspect(|_| std::thread::sleep(QUIET_PERIOD)),
        }
    }

    /// The listing was made between the two surveys, so it shows one instant if they agree.
    fn changes_since(&self, work: &WorkDir, before: &Survey) -> io::Result<Changes> {
        if matches!(self.moment, Moment::AfterExit) {
            return Ok(Changes::default());
        }
        let (_, changes) = before.repeat(work, &self.directory)?;
        if changes.are_within(self.moment.tolerance()) { Ok(changes) } else { Err(keeps_changing("its files")) }
    }

    /// A catalog knows one root, so a link through the node's own path of the directory is stored with the job's path.
    fn as_seen(&self, target: PathBuf) -> PathBuf {
        match target.strip_prefix(&self.source.root) {
            Ok(rest) if self.seen_root != self.source.root => self.seen_root.join(rest),
            _ => target,
        }
    }
}

/// The catalog, before the files have digests.
pub(super) struct Listing<'a> {
    request: &'a Capture,
    work: &'a WorkDir,
    pub entries: Vec<CatalogEntry>,
    /// The positions of the files in `entries`.
    pub files: Vec<(usize, Stamp)>,
    /// By inode, the first path of each file with several hard links.
    first_names: HashMap<u64, Bytes>,
    saved: Option<Manifest>,
}

impl<'a> Listing<'a> {
    fn new(request: &'a Capture, work: &'a WorkDir, lists_saved: bool) -> Self {
        let (entries, files, first_names) = Default::default();
        let saved = lists_saved.then(Manifest::default);
        Self { request, work, entries, files, first_names, saved }
    }

    fn push(&mut self, entry: CatalogEntry) -> io::Result<()> {
        self.entries.push(entry);
        if self.entries.len() > MAX_ENTRIES { Err(too_many_files()) } else { Ok(()) }
    }
}

impl Sink for Listing<'_> {
    fn entry(&mut self, path: &Path, meta: &Metadata, kind: Kind, state: State) -> io::Result<bool> {
        if !meta.is_dir() && state == State::Unchanged && !self.request.is_first_node {
            return Ok(true);
        }
        let new = |kind| catalog::entry(path, kind, Record::new(state, meta));
        let entry = match kind {
            Kind::Directory => new(CatalogKind::Directory),
            Kind::Link(target) => {
                CatalogEntry { target: as_bytes(&self.request.as_seen(target)), ..new(CatalogKind::Link) }
            }
            Kind::File => {
                let mut entry = CatalogEntry { size: meta.len(), ..new(CatalogKind::File) };
                // The size limit is checked before anything is copied.
                if FileMap::may_have_holes(meta)
                    && let Ok(Some((file, _))) = self.work.open_regular(path)
                {
                    entry.holes = FileMap::find(&file, meta.len()).bounds();
                }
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
        if record.state == State::Unchanged && !self.request.is_first_node {
            return Ok(());
        }
        self.push(catalog::entry(path, CatalogKind::Record, record))
    }
}
