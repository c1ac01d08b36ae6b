//! Selects what a copy of a tree contains.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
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
    /// See [`WorkDir::checkpoint`]. A missing `PATH` stands for `PATH.*` and `PATH-*`, as in TensorFlow's checkpoints.
    pub is_checkpoint: bool,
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
        let outside = || io::Error::other(format!("{start:?} is outside the job's directory"));
        if !start.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(outside());
        }
        let work = if self.is_checkpoint {
            WorkDir::checkpoint(root, manifest)
        } else if self.manifest.is_some() {
            WorkDir::results(root, manifest)
        } else {
            WorkDir::everything(root)
        };
        let starts = match work.file(&start, OFlags::PATH) {
            Err(error) if self.is_checkpoint && error.kind() == io::ErrorKind::NotFound => with_prefix(&work, &start),
            top => top.map(|_| vec![start.clone()]),
        };
        let starts = starts.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::XDEV) => outside(),
            Some(Errno::NOTDIR) => Errno::NOENT.into(),
            _ => error,
        })?;
        let (mut entries, mut path_bytes) = (0, 0);
        let mut emit = |path: &Path, item| {
            (entries, path_bytes) = (entries + 1, path_bytes + path.as_os_str().len());
            if entries > MAX_ENTRIES || path_bytes > MAX_PATH_BYTES {
                return Err(io::Error::other("it has too many files"));
            }
            if path.as_os_str().is_empty() { Ok(()) } else { visit(path, item) }
        };
        let parents: Vec<&Path> = start.ancestors().skip(1).collect();
        parents.into_iter().rev().try_for_each(|parent| emit(parent, Item::Directory))?;
        for (path, depth, entry) in starts.iter().flat_map(|start| work.walk(start)) {
            let item = entry.and_then(|entry| match entry {
                Entry::Directory { .. } => Ok(Some(Item::Directory)),
                Entry::File(_) => open_file(&work, &path),
                Entry::Link(target) => self.link(&work, &path, depth, target),
                Entry::Special if depth == 0 => Err(io::Error::other("not a regular file or directory")),
                Entry::Special | Entry::Staged | Entry::Disposable(_) => Ok(None),
            });
            if let Some(item) = item.map_err(|error| io::Error::other(format!("{path:?}: {error}")))? {
                emit(&path, item)?;
            }
        }
        Ok(work.follow(&start)?.is_some())
    }

    /// A link stays a link, unless it leads to one of the job's files that the copy would lack. An absolute link into
    /// the work directory becomes relative, since the next attempt has another one.
    fn link(&self, work: &WorkDir, path: &Path, depth: usize, target: PathBuf) -> io::Result<Option<Item>> {
        let start = path.ancestors().nth(depth).unwrap_or(path);
        let subtree = WorkDir::everything(work.file(start, OFlags::PATH)?);
        let absolute = target.strip_prefix(&self.root).ok();
        let followed = absolute.unwrap_or(path);
        let is_copied = followed.strip_prefix(start).is_ok_and(|below| subtree.file(below, OFlags::PATH).is_ok());
        if !is_copied && work.follow(followed)?.is_some() {
            return open_file(work, followed);
        }
        let to_root: PathBuf = std::iter::once(".").chain(path.iter().skip(1).map(|_| "..")).collect();
        let relative = absolute.map(|rest| to_root.join(rest));
        Ok(Some(Item::Link(relative.unwrap_or(target))))
    }
}

fn with_prefix(work: &WorkDir, path: &Path) -> io::Result<Vec<PathBuf>> {
    let (parent, prefix) = path.parent().zip(path.file_name()).ok_or(Errno::NOENT)?;
    let mut paths = Vec::new();
    for name in dir_tree::names(&work.file(parent, OFlags::PATH)?.into())? {
        let name = name?;
        if matches!(name.as_os_str().as_bytes().strip_prefix(prefix.as_bytes()), Some([b'.' | b'-', ..])) {
            paths.push(parent.join(name));
        }
    }
    if paths.is_empty() { Err(Errno::NOENT.into()) } else { Ok(paths) }
}

fn open_file(work: &WorkDir, path: &Path) -> io::Result<Option<Item>> {
    Ok(work.open_regular(path)?.map(|(file, meta)| Item::File(file, meta)))
}

pub(super) fn truncated(path: &Path) -> io::Error {
    io::Error::other(format!("{path:?} was truncated while it was being copied"))
}
