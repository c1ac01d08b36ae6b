//! Makes a stored tree from a persistent directory, in two steps: it lists the entries at one instant, and then stores
//! the files of that list.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Seek};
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
use super::recopy::{self, Freezer, Recopy};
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
#[derive(Clone, Serialize, Deserialize)]
pub enum Moment {
    /// The attempt has ended, so nothing changes any more.
    AfterExit,
    /// The job or a reader has asked for it.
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

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Captured {
    /// There is nothing to keep.
    Nothing,
    Stored {
        bytes: u64,
        /// What counts against the budget.
        new_bytes: u64,
    },
    OverBudget {
        new_bytes: u64,
    },
}

/// Fails with `EFBIG` above `max_bytes`, and with `ECANCELED` if the recorded checkpoint has changed. It may ask the agent
/// to freeze the job; see `Freezer`.
#[derive(Serialize, Deserialize)]
pub struct Capture {
    /// These two name the job's recorded checkpoint, as in `Scope`.
    pub source: Source,
    pub alias: Option<PathBuf>,
    /// A file that remembers the state of that checkpoint; see `Recorded`. `None` = any state will do.
    pub baseline: Option<PathBuf>,
    pub directory: PathBuf,
    /// These two are as in `Persistent` and `Scope`.
    pub is_pin: bool,
    pub may_be_pruned: bool,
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
    /// Limits the size of the files that the bases lack.
    pub budget: Option<u64>,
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
    const READS_INPUT: bool = true;
    type Handles = Opened;
    type Output = Captured;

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

    fn run(self, opened: Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        fchdir(&opened.target)?;
        Self { target: ".".into(), ..self }.capture(opened, channel)
    }
}

/// A capture that no job waits for, in a queue of its own.
#[derive(Serialize, Deserialize)]
pub struct BackgroundCapture(pub Capture);

impl Operation for BackgroundCapture {
    const NAME: &'static str = "background-capture";
    const CLASS: Class = Class::Background;
    const READS_INPUT: bool = true;
    type Handles = Opened;
    type Output = Captured;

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

/// The work directory, and the files that describe it.
struct Subject {
    work: WorkDir,
    manifest: Option<File>,
    baseline: Option<File>,
    lists_saved: bool,
}

impl Subject {
    fn read_manifest(&self) -> io::Result<Manifest> {
        let Some(mut file) = self.manifest.as_ref() else { return Ok(Manifest::default()) };
        file.rewind()?;
        Ok(Manifest::read(file.try_clone()?))
    }
}

impl Capture {
    pub(super) fn capture(&self, opened: Opened, freezer: &mut dyn Freezer) -> io::Result<Captured> {
        let (root, manifest) = opened.source;
        let work = WorkDir::everything(root);
        let subject = Subject { work, manifest, baseline: opened.baseline, lists_saved: opened.saved.is_some() };
        let manifest = subject.read_manifest()?;

        let before = self.first_survey(&subject.work, opened.survey)?;
        let mut listing = match self.list(&subject, &manifest) {
            Err(error) if self.is_pin && error.kind() == io::ErrorKind::NotFound => return Ok(Captured::Nothing),
            listing => listing?,
        };
        let changes = self.changes_since(&subject.work, &before)?;
        if !self.is_worth_keeping(&listing, &manifest) {
            return Ok(Captured::Nothing);
        }
        let origin = Bytes::copy_from_slice(manifest.origin());
        let restored_tree = manifest.restored_tree();
        drop(manifest);

        let mut writer = Writer::new(self, &subject.work, &before, changes)?;
        for (path, root) in opened.bases {
            writer.add_base(root, path.file_name() == restored_tree.as_deref());
        }
        let new_bytes = if self.budget.is_some() { writer.new_bytes(&listing) } else { 0 };
        if self.budget.is_some_and(|budget| new_bytes > budget) {
            return Ok(Captured::OverBudget { new_bytes });
        }
        let changed = writer.write(&mut listing)?;
        if !changed.is_empty() {
            match self.recopy_frozen(&subject, &before, &listing, &writer, freezer)? {
                Some(frozen) => listing = frozen,
                None => self.do_without(&changed, &subject, &mut listing, &writer)?,
            }
        }
        let catalog = Catalog { origin, root: as_bytes(&self.seen_root), entries: listing.entries };
        if catalog.encoded_len() as u64 > catalog::MAX_BYTES {
            return Err(io::Error::other("the list of its files and their holes is too long"));
        }
        fs::write(self.target.join(index::FILE), catalog.encode_to_vec())?;
        // An incomplete list only keeps files for longer.
        let _ = listing.saved.zip(opened.saved).map(|(list, file)| list.overwrite(file));
        Ok(Captured::Stored { bytes: catalog::size(&catalog.entries), new_bytes })
    }

    fn list<'a>(&'a self, subject: &'a Subject, manifest: &Manifest) -> io::Result<Listing<'a>> {
        let Subject { work, baseline, .. } = subject;
        let staged = subject.manifest.as_ref().map(File::metadata).transpose()?;
        let staged_at = staged.map(|meta| Stamp::of(&meta).modified).unwrap_or_default();
        let scope = Scope {
            source: &self.source,
            alias: self.alias.as_deref(),
            may_be_pruned: self.may_be_pruned,
            persistent: Some(Persistent { directory: &self.directory, staged_at, is_pin: self.is_pin }),
        };
        let mut listing = Listing::new(self, work, subject.lists_saved);
        select(work, manifest, &scope, &mut listing)?;
        if let Some(baseline) = baseline {
            self.check_recorded(&Recorded::observe(work, manifest, &self.source)?, baseline)?;
        }
        if catalog::size(&listing.entries) > self.max_bytes {
            return Err(Errno::FBIG.into());
        }
        Ok(listing)
    }

    fn is_worth_keeping(&self, listing: &Listing, manifest: &Manifest) -> bool {
        let has_changed = listing.entries.iter().any(|entry| entry.state != State::Unchanged as u32);
        // A restored checkpoint version may have consisted only of new modes for uploaded files.
        let was_restored = manifest.has_restored() || manifest.restored_tree().is_some();
        let is_named = self.is_pin && self.directory != Path::new(".");
        has_changed || self.is_first_node && (was_restored || is_named)
    }

    /// Brings the tree to the state at which the job is frozen, and returns its new listing. `None` if the job cannot be
    /// frozen for long enough; the tree is then as before.
    fn recopy_frozen<'a>(
        &'a self,
        subject: &'a Subject,
        before: &Survey,
        stored: &Listing,
        writer: &Writer,
        freezer: &mut dyn Freezer,
    ) -> io::Result<Option<Listing<'a>>> {
        let manifest = subject.read_manifest()?;
        let mut recopy = Recopy::new(&subject.work, &self.target, stored);
        if !freezer.freeze()? {
            return Ok(None);
        }
        // A freeze can also catch the job in the middle of a save.
        if self.moment.tolerance() != Tolerance::Anything {
            self.changes_since(&subject.work, before)?;
        }
        let mut listing = self.list(subject, &manifest)?;
        let has_held_still = recopy.copy_changed(&listing, before)?;
        let was_frozen = freezer.thaw()?;
        if !(has_held_still && was_frozen) {
            return recopy.discard().map(|()| None);
        }
        recopy.apply(&mut listing, writer)?;
        if matches!(self.moment, Moment::Now) {
            // The job may overwrite its recorded checkpoint at once, and that must show.
            file_time::wait_until_passed(listing.last_change());
        }
        Ok(Some(listing))
    }

    /// Deals with files that do not hold still. Only a recorded checkpoint that does not need them is worth a version.
    fn do_without(
        &self,
        changed: &[PathBuf],
        subject: &Subject,
        listing: &mut Listing,
        writer: &Writer,
    ) -> io::Result<()> {
        let needed = if matches!(self.moment, Moment::Now) && !self.is_pin {
            let recorded = Recorded::observe(&subject.work, &subject.read_manifest()?, &self.source)?;
            changed.iter().find(|path| recorded.needs(path))
        } else {
            changed.first()
        };
        match needed {
            Some(path) => Err(io::Error::other(format!(
                "{path:?} changed while it was copied, and the job could not be paused for long enough to copy it"
            ))),
            None => recopy::revert(changed, listing, writer.bases(), &self.target),
        }
    }

    fn check_recorded(&self, recorded: &Recorded, baseline: &File) -> io::Result<()> {
        match self.moment {
            Moment::Now => recorded.save(baseline),
            _ if recorded.has_changed(baseline) => Err(Errno::CANCELED.into()),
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
        match self.source.relative(&target) {
            Some(rest) if !target.starts_with(&self.seen_root) => self.seen_root.join(rest),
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
    /// By inode.
    linked: HashMap<u64, HardLinks>,
    saved: Option<Manifest>,
}

/// The names of a file that has several.
struct HardLinks {
    first: Bytes,
    unlisted: u64,
}

impl<'a> Listing<'a> {
    fn new(request: &'a Capture, work: &'a WorkDir, lists_saved: bool) -> Self {
        let saved = lists_saved.then(Manifest::default);
        Self { request, work, entries: Vec::new(), files: Vec::new(), linked: HashMap::new(), saved }
    }

    /// Whether the file can be changed by a name that is not in the list, such as one in a package cache.
    pub fn has_outside_links(&self, stamp: Stamp) -> bool {
        self.linked.get(&stamp.inode).is_some_and(|links| links.unlisted > 0)
    }

    /// The newest ctime of a file.
    pub fn last_change(&self) -> (i64, i64) {
        self.files.iter().map(|(_, stamp)| stamp.changed).max().unwrap_or_default()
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
                    let new = HardLinks { first: entry.path.clone(), unlisted: meta.nlink() };
                    let links = self.linked.entry(meta.ino()).or_insert(new);
                    links.unlisted = links.unlisted.saturating_sub(1);
                    entry.target = links.first.clone();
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
