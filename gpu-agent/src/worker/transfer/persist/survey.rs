//! Watches a persistent directory from outside, since the job never says when it has saved.
//!
//! A survey lists the size and times of every entry. If two surveys agree, the directory had that state at each instant
//! between them. A file that is only appended to, such as a log, does not spoil this: its earlier content is still there.
//! Where some writing is tolerated, a file that is written in place, such as a database, counts by its changed [`pages`].
//!
//! [`pages`]: super::pages

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::fs::{File, Metadata};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io::{self, BufReader, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, FileType, OFlags, statat};
use serde::{Deserialize, Serialize};

use super::catalog::MAX_ENTRIES;
use super::pages::PageSample;
use crate::clock::wall_ms;
use crate::sys::dir_tree;
use crate::worker::transfer::MIN_ENTRY_BYTES;
use crate::worker::transfer::selection::{is_disposable, is_reserved};
use crate::worker::work_dir::{READ, WorkDir};
use crate::worker::{Channel, Class, Operation};

/// The time between two surveys that show a quiet directory.
pub(super) const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// More than this in a second is a save, and not a log.
pub(super) const MAX_QUIET_BYTES: u64 = 1 << 20;
/// Only a file that has changed this recently can be recognised as a log or a database.
const RECENT_S: i64 = 300;
const SAMPLE_BYTES: u64 = 4096;
/// The files whose pages are compared: those that changed last, from this size on. Any other counts by its size.
const MAX_PAGED_FILES: usize = 8;
const MIN_PAGED_BYTES: u64 = 64 << 10;

/// How much may be written during a checkpoint version. It rises while no checkpoint version succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tolerance {
    Appends,
    /// Also a few small files that are created, rewritten or deleted, and a few pages of larger ones.
    SmallFiles,
    Anything,
}

/// What tells whether a file has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub inode: u64,
    pub size: u64,
    pub modified: (i64, i64),
    pub changed: (i64, i64),
}

impl Stamp {
    pub fn of(meta: &Metadata) -> Self {
        let (modified, changed) = ((meta.mtime(), meta.mtime_nsec()), (meta.ctime(), meta.ctime_nsec()));
        Self { inode: meta.ino(), size: meta.len(), modified, changed }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Seen {
    stamp: Stamp,
    /// The hash of a recent file's first and last bytes. A file that grew by being rewritten has others there.
    sample: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Survey {
    wall_ms: u64,
    /// By the hash of the path.
    entries: HashMap<u64, Seen>,
    /// Likewise. A repeated survey keeps those of the first, so that no write falls between two comparisons.
    #[serde(default)]
    pages: HashMap<u64, PageSample>,
}

/// The difference between two surveys.
#[derive(Default)]
pub(super) struct Changes {
    elapsed_ms: u64,
    appended_bytes: u64,
    other_bytes: u64,
    /// The hashes of the paths that were created, rewritten or deleted.
    paths: HashSet<u64>,
}

pub(super) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn sample(file: &File, size: u64) -> Option<u64> {
    let read = |offset| {
        let mut bytes = vec![0; size.min(SAMPLE_BYTES) as usize];
        file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    };
    Some(hash((read(0)?, read(size.saturating_sub(SAMPLE_BYTES))?)))
}

impl Changes {
    pub fn are_within(&self, tolerance: Tolerance) -> bool {
        let is_slow = self.appended_bytes <= MAX_QUIET_BYTES.saturating_mul((self.elapsed_ms / 1_000).max(1));
        match tolerance {
            Tolerance::Appends => is_slow && self.other_bytes == 0,
            Tolerance::SmallFiles => is_slow && self.other_bytes <= MAX_QUIET_BYTES,
            Tolerance::Anything => true,
        }
    }

    pub fn include(&self, path: &Path) -> bool {
        self.paths.contains(&hash(path.as_os_str()))
    }

    fn add(&mut self, key: u64, bytes: u64) {
        self.other_bytes = self.other_bytes.saturating_add(bytes.max(MIN_ENTRY_BYTES));
        self.paths.insert(key);
    }
}

impl Survey {
    pub fn take(work: &WorkDir, directory: &Path, tolerance: Tolerance) -> io::Result<Self> {
        let (mut survey, mut last_changed) = (Self { wall_ms: wall_ms(), ..Self::default() }, BinaryHeap::new());
        walk(work, directory, &mut |path, stamp, is_file| {
            let file = survey.add(work, path, stamp, is_file);
            if file.is_some() && stamp.size >= MIN_PAGED_BYTES && tolerance != Tolerance::Appends {
                last_changed.push(Reverse((stamp.changed, path.to_owned())));
            }
            if last_changed.len() > MAX_PAGED_FILES {
                last_changed.pop();
            }
        })?;
        for Reverse((_, path)) in last_changed {
            if let Ok(Some((file, meta))) = work.open_regular(&path) {
                survey.pages.insert(hash(path.as_os_str()), PageSample::take(&file, Stamp::of(&meta)));
            }
        }
        Ok(survey)
    }

    /// Returns the entry if it is a file that has changed recently.
    fn add(&mut self, work: &WorkDir, path: &Path, stamp: Stamp, is_file: bool) -> Option<File> {
        let is_recent = stamp.changed.0 >= (self.wall_ms / 1_000).cast_signed() - RECENT_S;
        let file = (is_file && is_recent).then(|| work.file(path, READ).ok()).flatten();
        let sample = file.as_ref().and_then(|file| sample(file, stamp.size));
        self.entries.insert(hash(path.as_os_str()), Seen { stamp, sample });
        file
    }

    /// Takes another survey, and compares it with this one.
    pub fn repeat(&self, work: &WorkDir, directory: &Path) -> io::Result<(Self, Changes)> {
        let entries = HashMap::with_capacity(self.entries.len());
        let mut next = Self { wall_ms: wall_ms(), entries, pages: self.pages.clone() };
        let mut changes = Changes { elapsed_ms: next.wall_ms.saturating_sub(self.wall_ms), ..Changes::default() };
        walk(work, directory, &mut |path, stamp, is_file| {
            let key = hash(path.as_os_str());
            match (self.entries.get(&key), next.add(work, path, stamp, is_file)) {
                (Some(earlier), _) if earlier.stamp == stamp => {}
                (Some(earlier), Some(file)) if self.has_grown(path, &file, stamp) => {
                    changes.appended_bytes += stamp.size - earlier.stamp.size;
                }
                (_, Some(file)) => changes.add(key, self.changed_bytes(path, &file, stamp).unwrap_or(stamp.size)),
                (_, None) => changes.add(key, stamp.size),
            }
        })?;
        self.entries.keys().filter(|key| !next.entries.contains_key(key)).for_each(|key| changes.add(*key, 0));
        Ok((next, changes))
    }

    /// Whether the file, which now has this stamp, has only been appended to since the survey.
    pub fn has_grown(&self, path: &Path, file: &File, stamp: Stamp) -> bool {
        let key = hash(path.as_os_str());
        self.entries.get(&key).is_some_and(|seen| seen.has_grown_to(file, stamp))
            && self.pages.get(&key).is_none_or(|pages| pages.rewritten_bytes(file) == 0)
    }

    /// An estimate of what has changed in the file, if the survey has its pages.
    pub fn changed_bytes(&self, path: &Path, file: &File, stamp: Stamp) -> Option<u64> {
        self.pages.get(&hash(path.as_os_str())).map(|pages| pages.changed_bytes(file, stamp))
    }

    pub fn load(file: File) -> io::Result<Self> {
        Ok(serde_json::from_reader(BufReader::new(file))?)
    }

    fn save(&self, file: File) -> io::Result<()> {
        file.set_len(0)?;
        let mut writer = BufWriter::new(file);
        serde_json::to_writer(&mut writer, self)?;
        writer.flush()
    }
}

impl Seen {
    fn has_grown_to(&self, file: &File, stamp: Stamp) -> bool {
        stamp.inode == self.stamp.inode
            && stamp.size > self.stamp.size
            && self.sample.is_some_and(|before| sample(file, self.stamp.size) == Some(before))
    }
}

/// Equal for equal states of the directory. It opens no file and keeps no list, since it runs all the time.
fn summary(work: &WorkDir, directory: &Path) -> io::Result<u64> {
    let mut sum = 0u64;
    walk(work, directory, &mut |path, stamp, _| sum = sum.wrapping_add(hash((path.as_os_str(), stamp))))?;
    Ok(sum)
}

/// Visits each entry with its stamp, and whether it is a regular file. Entries that vanish meanwhile are skipped.
fn walk(work: &WorkDir, directory: &Path, visit: &mut dyn FnMut(&Path, Stamp, bool)) -> io::Result<()> {
    let top = if directory == Path::new(".") { Path::new("") } else { directory };
    let (mut pending, mut count) = (vec![top.to_owned()], 0);
    while let Some(dir) = pending.pop() {
        let Ok(handle) = work.file(&dir, OFlags::PATH).map(OwnedFd::from) else { continue };
        if dir != top && is_disposable(&handle, &dir, Some(directory)) {
            continue;
        }
        let Ok(names) = dir_tree::names(&handle) else {
            // The persistent path may be a single file.
            visit(&dir, Stamp::of(&File::from(handle).metadata()?), true);
            continue;
        };
        for name in names.flatten() {
            let path = dir.join(&name);
            let Some(stat) = statat(&handle, &name, AtFlags::SYMLINK_NOFOLLOW).ok().filter(|_| !is_reserved(&path))
            else {
                continue;
            };
            count += 1;
            if count > MAX_ENTRIES {
                return Err(too_many_files());
            }
            let kind = FileType::from_raw_mode(stat.st_mode);
            if kind == FileType::Directory {
                // Its times change with every temporary file, and its entries are compared anyway.
                visit(&path, Stamp { inode: stat.st_ino, size: stat.st_mode.into(), ..Stamp::default() }, false);
                pending.push(path);
            } else {
                let modified = (stat.st_mtime, stat.st_mtime_nsec.cast_signed());
                let changed = (stat.st_ctime, stat.st_ctime_nsec.cast_signed());
                let stamp = Stamp { inode: stat.st_ino, size: stat.st_size.cast_unsigned(), modified, changed };
                visit(&path, stamp, kind == FileType::RegularFile);
            }
        }
    }
    Ok(())
}

pub(super) fn too_many_files() -> io::Error {
    io::Error::other(format!("it has more than {MAX_ENTRIES} files (--persist DIR keeps only that directory)"))
}

/// Tells whether a checkpoint version is due.
#[derive(Serialize, Deserialize)]
pub struct Probe {
    pub work: PathBuf,
    pub directory: PathBuf,
    /// As in [`Activity::Quiet`], at the last checkpoint version.
    pub saved_state: Option<u64>,
    pub tolerance: Tolerance,
    /// Receives the survey of a quiet directory, which the capture must find unchanged.
    pub survey: PathBuf,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    Unchanged,
    Busy,
    /// It has changed, and now has the state with this summary.
    Quiet(u64),
}

impl Operation for Probe {
    const NAME: &'static str = "probe";
    const CLASS: Class = Class::Background;
    type Handles = (OwnedFd, File);
    type Output = Activity;

    fn open(&self) -> io::Result<Self::Handles> {
        let mut options = File::options();
        options.write(true).create(true).mode(0o600).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        Ok((dir_tree::open_dir(&self.work)?, options.open(&self.survey)?))
    }

    fn run(self, handles: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        self.observe(handles)
    }
}

impl Probe {
    pub(super) fn observe(&self, (work, survey_file): (OwnedFd, File)) -> io::Result<Activity> {
        let work = WorkDir::everything(work);
        let state = summary(&work, &self.directory)?;
        if self.saved_state == Some(state) {
            return Ok(Activity::Unchanged);
        }
        let first = Survey::take(&work, &self.directory, self.tolerance)?;
        std::thread::sleep(QUIET_PERIOD);
        let (second, changes) = first.repeat(&work, &self.directory)?;
        if !changes.are_within(self.tolerance) {
            return Ok(Activity::Busy);
        }
        second.save(survey_file).map(|()| Activity::Quiet(state))
    }
}
