//! Walks a job's directory. Nothing outside it is opened, whatever links the job made.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use job_runtime::work_mount;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, linkat, openat, openat2, readlinkat, renameat};
use rustix::io::Errno;

use super::disposable::{self, Disposable};
use super::manifest::Manifest;
use crate::sys::dir_tree;

/// Lookups of a path whose names change meanwhile.
const MAX_LOOKUP_ATTEMPTS: usize = 8;
/// Links in one lookup, as in Linux.
const MAX_LINKS: u32 = 40;
/// The bits of a mode that are copied.
pub const PERMISSIONS: u32 = 0o777;
/// Opens for reading, without waiting for the other end of a pipe.
pub const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

pub struct WorkDir {
    root: File,
    /// Set if only results are walked.
    staged: Option<Manifest>,
    /// An absolute link below one of these paths leads into this directory.
    aliases: Vec<PathBuf>,
}

pub enum Entry {
    Directory {
        mode: u32,
    },
    File(Metadata),
    /// With its target.
    Link(PathBuf),
    /// A pipe, a socket or a device.
    Special,
    /// An unchanged file of the job's upload or inputs.
    Staged,
    /// A directory that is not entered.
    Disposable(Disposable),
}

impl WorkDir {
    pub fn everything(root: impl Into<File>) -> Self {
        Self { root: root.into(), staged: None, aliases: Vec::new() }
    }

    /// Walks tell results from [`Entry::Staged`] and [`Entry::Disposable`].
    pub fn results(root: impl Into<File>, manifest: Option<File>) -> Self {
        Self { staged: Some(manifest.map(Manifest::read).unwrap_or_default()), ..Self::everything(root) }
    }

    pub fn with_aliases(self, aliases: Vec<PathBuf>) -> Self {
        Self { aliases, ..self }
    }

    pub fn manifest(&self) -> Option<&Manifest> {
        self.staged.as_ref()
    }

    /// Yields each path with its depth, in sorted preorder. Only `start` is followed if it is a link. Entries that a
    /// running job deletes are skipped.
    pub fn walk(&self, start: &Path) -> impl Iterator<Item = (PathBuf, usize, io::Result<Entry>)> + use<'_> {
        let mut pending = vec![(start.to_owned(), 0)];
        let entries = std::iter::from_fn(move || {
            let (path, depth) = pending.pop()?;
            let entry = self.visit(&path, depth, &mut pending);
            Some((path, depth, entry))
        });
        entries.filter(|(_, depth, entry)| {
            *depth == 0 || !entry.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        })
    }

    fn visit(&self, path: &Path, depth: usize, pending: &mut Vec<(PathBuf, usize)>) -> io::Result<Entry> {
        let handle = self.file(path, if depth == 0 { OFlags::PATH } else { OFlags::PATH | OFlags::NOFOLLOW })?;
        let (meta, staged) = (handle.metadata()?, self.staged.as_ref().filter(|_| depth > 0));
        if staged.is_some_and(|staged| staged.is_unchanged(path, &meta)) {
            return Ok(Entry::Staged);
        }
        if meta.is_symlink() {
            return Ok(Entry::Link(OsString::from_vec(readlinkat(&handle, "", Vec::new())?.into_bytes()).into()));
        }
        if !meta.is_dir() {
            return Ok(if meta.is_file() { Entry::File(meta) } else { Entry::Special });
        }
        let handle = OwnedFd::from(handle);
        if let Some(kind) = staged.and_then(|_| disposable::classify(&handle, path)) {
            return Ok(Entry::Disposable(kind));
        }
        let mut names = dir_tree::names(&handle)?.collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        pending.extend(names.into_iter().rev().map(|name| (path.join(name), depth + 1)));
        Ok(Entry::Directory { mode: meta.mode() & PERMISSIONS })
    }

    /// The regular file within this directory that a link leads to, if any.
    pub fn follow(&self, link: &Path) -> io::Result<Option<Metadata>> {
        match self.file(link, OFlags::PATH).and_then(|target| target.metadata()) {
            Ok(meta) => Ok(Some(meta).filter(Metadata::is_file)),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::XDEV | Errno::LOOP | Errno::NOENT | Errno::NOTDIR) => Ok(None),
                _ => Err(error),
            },
        }
    }

    /// `None` if a running job has deleted the file, or replaced it by something else.
    pub fn open_regular(&self, path: &Path) -> io::Result<Option<(File, Metadata)>> {
        let file = match self.file(path, READ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let meta = file.metadata()?;
        Ok(meta.is_file().then_some((file, meta)))
    }

    pub fn file(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        match self.open_beneath(path, flags) {
            // The kernel refuses all absolute links.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::XDEV) && !self.aliases.is_empty() => {}
            opened => return opened,
        }
        let real = match path.parent().zip(path.file_name()) {
            Some((parent, name)) if flags.contains(OFlags::NOFOLLOW) => self.resolve(parent)?.join(name),
            _ => self.resolve(path)?,
        };
        self.open_beneath(&real, flags)
    }

    /// The entry's path without links. `EXDEV` means that it is outside this directory.
    pub fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut real = PathBuf::new();
        let mut unresolved = path.to_owned();
        let mut links = 0;
        loop {
            let mut components = unresolved.components();
            let Some(first) = components.next() else { return Ok(real) };
            let mut rest = components.as_path().to_owned();
            match first {
                Component::CurDir => {}
                Component::ParentDir if real.pop() => {}
                Component::RootDir => {
                    real.clear();
                    rest = work_mount::relative(&unresolved, &self.aliases).ok_or(Errno::XDEV)?.to_owned();
                }
                Component::Normal(name) => {
                    match readlinkat(self.open_beneath(&real, OFlags::PATH)?, name, Vec::new()) {
                        Err(Errno::INVAL) => real.push(name),
                        Ok(_) if links == MAX_LINKS => return Err(Errno::LOOP.into()),
                        target => {
                            links += 1;
                            rest = PathBuf::from(OsString::from_vec(target?.into_bytes())).join(rest);
                        }
                    }
                }
                _ => return Err(Errno::XDEV.into()),
            }
            unresolved = rest;
        }
    }

    fn open_beneath(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let flags = flags | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        for _ in 0..MAX_LOOKUP_ATTEMPTS {
            match openat2(&self.root, path, flags, Mode::empty(), resolve) {
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::NOSYS) => return self.by_components(path, flags),
                opened => return Ok(opened?.into()),
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// Makes `new` a hard link of an entry.
    pub fn link(&self, path: &Path, new: &Path) -> io::Result<()> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok(linkat(self.file(parent, OFlags::PATH)?, name, CWD, new, AtFlags::empty())?)
    }

    /// Renames an entry at the top.
    pub fn move_out(&self, name: &Path, new: &Path) -> io::Result<()> {
        Ok(renameat(&self.root, name, CWD, new)?)
    }

    /// A handle of a directory that is reached without links or `..`.
    pub(super) fn plain_directory(&self, path: &Path) -> io::Result<File> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        // This saves two system calls for each level. Errors come from the slow way, so they are alike on all kernels.
        if path.components().all(|part| matches!(part, Component::Normal(_)))
            && let Ok(directory) = openat2(&self.root, path, flags, Mode::empty(), resolve)
        {
            return Ok(directory.into());
        }
        self.by_components(path, flags)
    }

    /// Follows no links, and needs no openat2.
    pub(super) fn by_components(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let mut at: OwnedFd = self.root.try_clone()?.into();
        for component in path.components() {
            match component {
                Component::Normal(name) => at = openat(&at, name, flags | OFlags::NOFOLLOW, Mode::empty())?,
                Component::CurDir => at = openat(&at, ".", flags, Mode::empty())?,
                _ => return Err(Errno::XDEV.into()),
            }
        }
        Ok(at.into())
    }
}
