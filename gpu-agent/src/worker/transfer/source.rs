//! Selects what a copy of a tree contains.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::MAX_ENTRIES;
use crate::sys::dir_tree;
use crate::worker::manifest::Manifest;
use crate::worker::unpack::MAX_PATH_BYTES;
use crate::worker::work_dir::{Entry, WorkDir};

#[derive(Default, Serialize, Deserialize)]
pub struct Source {
    pub root: PathBuf,
    /// Relative to `root`; empty = all of it.
    pub path: PathBuf,
    /// The attempt's manifest, which need not exist. If set, only results are copied.
    pub manifest: Option<PathBuf>,
}

pub(super) type Handles = (OwnedFd, Option<File>);

pub(super) enum Item {
    Directory,
    File(File, Metadata),
    Link(PathBuf),
}

impl Source {
    pub(super) fn open(&self) -> io::Result<Handles> {
        Ok((dir_tree::open_dir(&self.root)?, self.manifest.as_ref().and_then(|path| Manifest::open(path).ok())))
    }

    /// Visits each directory before its content, including those above `path`. Returns whether `path` is a regular
    /// file. `ENOENT` means that it does not exist.
    pub(super) fn for_each(
        &self,
        (root, manifest): Handles,
        mut visit: impl FnMut(&Path, Item) -> io::Result<()>,
    ) -> io::Result<bool> {
        let start: PathBuf = self.path.components().filter(|part| *part != Component::CurDir).collect();
        if !start.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(outside(&start));
        }
        let work = if self.manifest.is_some() { WorkDir::results(root, manifest) } else { WorkDir::everything(root) };
        work.file(&start, OFlags::PATH).map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::XDEV) => outside(&start),
            Some(Errno::NOTDIR) => Errno::NOENT.into(),
            _ => error,
        })?;
        let mut count = EntryCount::default();
        let mut emit = |path: &Path, item| {
            count.add(path)?;
            if path.as_os_str().is_empty() { Ok(()) } else { visit(path, item) }
        };
        let parents: Vec<&Path> = start.ancestors().skip(1).collect();
        parents.into_iter().rev().try_for_each(|parent| emit(parent, Item::Directory))?;
        for (path, depth, entry) in work.walk(&start) {
            let item = entry.and_then(|entry| match entry {
                Entry::Directory { .. } => Ok(Some(Item::Directory)),
                Entry::File(_) => open_file(&work, &path),
                Entry::Link(target) => self.link(&work, &path, depth, target),
                Entry::Special if depth == 0 => Err(io::Error::other("not a regular file or directory")),
                Entry::Special | Entry::Staged | Entry::Disposable(_) => Ok(None),
            });
            if let Some(item) = item.map_err(|error| unreadable(&path, &error))? {
                emit(&path, item)?;
            }
        }
        Ok(work.follow(&start)?.is_some())
    }

    /// A link stays a link, unless it leads to one of the job's files that the copy would lack.
    fn link(&self, work: &WorkDir, path: &Path, depth: usize, target: PathBuf) -> io::Result<Option<Item>> {
        let start = path.ancestors().nth(depth).unwrap_or(path);
        let subtree = WorkDir::everything(work.file(start, OFlags::PATH)?);
        let followed = target.strip_prefix(&self.root).unwrap_or(path);
        let is_copied = followed.strip_prefix(start).is_ok_and(|below| subtree.file(below, OFlags::PATH).is_ok());
        if !is_copied && work.follow(followed)?.is_some() {
            return open_file(work, followed);
        }
        Ok(Some(Item::Link(self.portable_target(path, target))))
    }

    /// An absolute link into the work directory becomes relative, since the next attempt has another one.
    pub(super) fn portable_target(&self, link: &Path, target: PathBuf) -> PathBuf {
        let to_root: PathBuf = std::iter::once(".").chain(link.iter().skip(1).map(|_| "..")).collect();
        target.strip_prefix(&self.root).map(|rest| to_root.join(rest)).unwrap_or(target)
    }
}

/// Keeps a tree within what a receiver accepts.
#[derive(Default)]
pub(super) struct EntryCount {
    entries: u64,
    path_bytes: usize,
}

impl EntryCount {
    pub fn add(&mut self, path: &Path) -> io::Result<()> {
        self.entries += 1;
        self.path_bytes += path.as_os_str().len();
        if self.entries > MAX_ENTRIES || self.path_bytes > MAX_PATH_BYTES {
            return Err(io::Error::other("it has too many files"));
        }
        Ok(())
    }
}

fn open_file(work: &WorkDir, path: &Path) -> io::Result<Option<Item>> {
    Ok(work.open_regular(path)?.map(|(file, meta)| Item::File(file, meta)))
}

pub(super) fn truncated(path: &Path) -> io::Error {
    io::Error::other(format!("{path:?} was truncated while it was being copied"))
}

pub(super) fn outside(path: &Path) -> io::Error {
    io::Error::other(format!("{path:?} is outside the job's directory"))
}

pub(super) fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{path:?}: {error}"))
}
