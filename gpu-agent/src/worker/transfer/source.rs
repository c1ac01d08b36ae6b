//! Selects what a copy of a tree contains.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{MAX_ENTRIES, index, results};
use crate::worker::file_map::FileMap;
use crate::worker::manifest::{Manifest, SEALED_FILE};
use crate::worker::unpack::MAX_PATH_BYTES;
use crate::worker::work_dir::{Entry, WorkDir};
use crate::worker::work_place;

#[derive(Default, Serialize, Deserialize)]
pub struct Source {
    /// A stored tree, or the home of a work directory.
    pub root: PathBuf,
    /// Other absolute paths by which the job knows `root`.
    pub aliases: Vec<PathBuf>,
    /// Relative to `root`; empty = all of it.
    pub path: PathBuf,
    /// The attempt's manifest, which need not exist. Without it, `root` is a stored tree and is copied whole.
    pub manifest: Option<PathBuf>,
}

pub(super) type Handles = (OwnedFd, Option<File>);
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Path, Item) -> io::Result<()>;

pub(super) enum Item {
    Directory,
    /// With its map, if its stored tree has recorded one.
    File(File, Metadata, Option<FileMap>),
    Link(PathBuf),
    /// The content of a generated file.
    Bytes(Vec<u8>),
}

impl Source {
    pub(super) fn open(&self) -> io::Result<Handles> {
        let open =
            |path: &Path| Manifest::open(path).or_else(|_| Manifest::open(&path.with_file_name(SEALED_FILE))).ok();
        Ok((work_place::open(&self.root)?, self.manifest.as_deref().and_then(open)))
    }

    /// Visits each directory before its content. Returns whether the source is a single file that its attempt wrote.
    pub(super) fn for_each(&self, handles: Handles, visit: Visitor<'_>) -> io::Result<bool> {
        if self.manifest.is_some() {
            return results::for_each(self, handles, visit);
        }
        let tree = WorkDir::everything(handles.0);
        let index = tree.open_regular(Path::new(index::FILE))?;
        let holes = index.map(|(file, _)| index::read_holes(file)).transpose()?.unwrap_or_default();
        for (path, depth, entry) in tree.walk(Path::new("")) {
            match entry.map_err(|error| unreadable(&path, &error))? {
                Entry::Directory { .. } if depth > 0 => visit(&path, Item::Directory)?,
                Entry::File(_) => {
                    let (file, meta) = open_regular(&tree, &path)?;
                    let map = holes.get(&path).and_then(|bounds| FileMap::from_bounds(meta.len(), bounds));
                    visit(&path, Item::File(file, meta, map))?;
                }
                Entry::Link(target) => visit(&path, Item::Link(target))?,
                _ => {}
            }
        }
        Ok(false)
    }

    /// The part of an absolute path that lies below any name of the root.
    pub(super) fn relative<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        job_runtime::work_mount::relative(path, std::iter::once(&self.root).chain(&self.aliases))
    }

    /// An absolute link into the work directory becomes relative, since the next attempt has another one.
    pub(super) fn portable_target(&self, link: &Path, target: PathBuf) -> PathBuf {
        let to_root: PathBuf = std::iter::once(".").chain(link.iter().skip(1).map(|_| "..")).collect();
        self.relative(&target).map(|rest| to_root.join(rest)).unwrap_or(target)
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

pub(super) fn open_file(work: &WorkDir, path: &Path) -> io::Result<Item> {
    open_regular(work, path).map(|(file, meta)| Item::File(file, meta, None))
}

fn open_regular(work: &WorkDir, path: &Path) -> io::Result<(File, Metadata)> {
    let opened = work.open_regular(path).map_err(|error| unreadable(path, &error))?;
    // The receiver retries after this error.
    opened.ok_or_else(|| Errno::STALE.into())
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
