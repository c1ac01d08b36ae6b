//! Decides which entries of a work directory belong to a checkpoint version: a recorded path, a persistent directory, and whatever
//! their links lead to within the work directory.
//!
//! Unchanged files of the upload and inputs are left out, since the next attempt gets them anyway. Each entry is marked
//! as written or unchanged, and what has gone is recorded as deleted, so that the shards of a gang can be merged.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use job_runtime::steps::SCRATCH_DIR;
use rustix::fs::{OFlags, readlinkat};
use rustix::io::Errno;

use super::MAX_LINKS;
use super::index::{self, Record, State};
use super::source::{Source, outside, unreadable};
use crate::sys::dir_tree;
use crate::worker::disposable::{self, Disposable};
use crate::worker::manifest::Manifest;
use crate::worker::work_dir::WorkDir;

/// What is to be selected.
pub(super) struct Scope<'a> {
    /// A missing `PATH` stands for `PATH.*` and `PATH-*`, as in TensorFlow's checkpoints. Beside a persistent directory,
    /// the path may be empty or gone.
    pub source: &'a Source,
    /// The absolute path by which the job named the source. The links along it are selected too.
    pub alias: Option<&'a Path>,
    /// The attempt has ended on this node, so the agent may have removed the unchanged files of its upload and inputs.
    pub may_be_pruned: bool,
    pub persistent: Option<Persistent<'a>>,
}

#[derive(Clone, Copy)]
pub(super) struct Persistent<'a> {
    pub directory: &'a Path,
    /// When the work directory was ready, in seconds and nanoseconds. A later ctime reveals the changes that keep a
    /// file's size and mtime, such as a new mode.
    pub staged_at: (i64, i64),
    /// The version is for readers of this path. Fails with `ENOENT` if it does not exist.
    pub is_pin: bool,
}

pub(super) enum Kind {
    Directory,
    File,
    /// With its target, as the job wrote it.
    Link(PathBuf),
}

/// Receives each directory before its content.
pub(super) trait Sink {
    /// Returns false if the entry has vanished.
    fn entry(&mut self, path: &Path, meta: &Metadata, kind: Kind, state: State) -> io::Result<bool>;

    /// A fact about a path whose content is not selected.
    fn record(&mut self, path: &Path, record: Record) -> io::Result<()>;
}

pub(super) fn select(work: &WorkDir, manifest: &Manifest, scope: &Scope<'_>, sink: &mut dyn Sink) -> io::Result<()> {
    let mut selector = Selector {
        scope,
        work,
        manifest,
        initial_paths: &manifest.paths_and_parents(),
        seen: HashMap::from([(PathBuf::new(), Node::Directory { is_complete: false })]),
        skipped: HashSet::new(),
        omits_disposable: false,
        sink,
    };
    let (starts, prefix) = match scope.persistent {
        Some(persistent) => selector.add_persistent(persistent.directory)?,
        None => selector.add_named()?,
    };
    selector.omits_disposable = true;
    selector.add_trees(starts)?;
    selector.record_unseen(prefix.as_deref())
}

/// Whether a walk of a checkpoint version's directory stays out of this subdirectory. Caches are not among "all results", which
/// the persistent directory `.` stands for.
pub(super) fn is_disposable(dir: &OwnedFd, path: &Path, persistent: Option<&Path>) -> bool {
    match disposable::classify(dir, path) {
        Some(Disposable::Delete) => true,
        Some(Disposable::Skip) => persistent == Some(Path::new(".")),
        None => false,
    }
}

/// Whether this is one of Ares's own entries.
pub(in crate::worker) fn is_reserved(path: &Path) -> bool {
    [SCRATCH_DIR, index::FILE, job_runtime::steps::step_counter::DIR].iter().any(|name| path.as_os_str() == *name)
        // A retry would take the last attempt's error for its own.
        || path.as_os_str().as_encoded_bytes().starts_with(crate::job::torchrun::ERROR_FILE_PREFIX.as_bytes())
}

#[derive(Clone, PartialEq, Eq)]
enum Node {
    /// An incomplete one is only on the way to something else.
    Directory {
        is_complete: bool,
    },
    File,
    Link(PathBuf),
    Omitted,
}

/// What to do with an unchanged file or link of the upload or an input. A resubmission may replace those, so what the
/// job names or links to is copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Staged {
    Copy,
    Skip,
}

enum Lookup {
    /// A path without links.
    Found(PathBuf),
    Missing,
    Outside,
}

struct Selector<'a> {
    scope: &'a Scope<'a>,
    work: &'a WorkDir,
    manifest: &'a Manifest,
    initial_paths: &'a BTreeSet<&'a Path>,
    seen: HashMap<PathBuf, Node>,
    /// Staged entries that were seen, but not selected.
    skipped: HashSet<PathBuf>,
    omits_disposable: bool,
    sink: &'a mut dyn Sink,
}

impl Selector<'_> {
    fn is_pin(&self) -> bool {
        self.scope.persistent.is_some_and(|persistent| persistent.is_pin)
    }

    /// Like [`Self::add_named`], with the persistent directory. Neither path need exist.
    fn add_persistent(&mut self, directory: &Path) -> io::Result<(Vec<PathBuf>, Option<PathBuf>)> {
        let has_recorded = !self.scope.source.path.as_os_str().is_empty();
        let (mut starts, prefix) = match has_recorded.then(|| self.add_named()).transpose() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            named => named?.unwrap_or_default(),
        };
        match self.follow(directory, Staged::Copy, &mut 0)? {
            Lookup::Found(real) if self.is_pin() && self.seen.get(&real) == Some(&Node::Omitted) => {
                return Err(io::Error::other(format!("{directory:?} is not a regular file or directory")));
            }
            Lookup::Found(real) => starts.push(real),
            Lookup::Missing if self.is_pin() => return Err(Errno::NOENT.into()),
            Lookup::Outside if self.is_pin() => return Err(outside(directory)),
            Lookup::Missing | Lookup::Outside => {}
        }
        Ok((starts, prefix))
    }

    /// Returns the paths that the job named, and their prefix if it named only that.
    fn add_named(&mut self) -> io::Result<(Vec<PathBuf>, Option<PathBuf>)> {
        let Scope { source: Source { path, .. }, alias, .. } = *self.scope;
        if let Some(alias) = alias.and_then(|alias| self.scope.source.relative(alias)) {
            self.follow(alias, Staged::Copy, &mut 0)?;
        }
        match self.follow(path, Staged::Copy, &mut 0)? {
            Lookup::Found(real) if self.seen.get(&real) == Some(&Node::Omitted) => {
                Err(io::Error::other(format!("{path:?} is not a regular file or directory")))
            }
            Lookup::Found(real) => Ok((vec![real], None)),
            Lookup::Outside => Err(outside(path)),
            Lookup::Missing => {
                let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::NOENT)?;
                let Lookup::Found(parent) = self.follow(parent, Staged::Copy, &mut 0)? else {
                    return Err(Errno::NOENT.into());
                };
                let (prefix, mut paths) = (parent.join(name), self.children(&parent)?);
                paths.retain(|path| has_prefix(path, &prefix));
                if paths.is_empty() { Err(Errno::NOENT.into()) } else { Ok((paths, Some(prefix))) }
            }
        }
    }

    fn add_trees(&mut self, mut pending: Vec<PathBuf>) -> io::Result<()> {
        pending.iter().try_for_each(|path| self.add(path, Staged::Copy).map(drop))?;
        while let Some(path) = pending.pop() {
            match self.add(&path, Staged::Skip)? {
                Some(Node::Directory { is_complete: false }) => {
                    pending.extend(self.children(&path)?);
                    self.seen.insert(path, Node::Directory { is_complete: true });
                }
                Some(Node::Link(_)) => {
                    let staged = if self.skipped.contains(&path) { Staged::Skip } else { Staged::Copy };
                    let Lookup::Found(target) = self.follow(&path, staged, &mut 0)? else { continue };
                    // A link to one of its own parents could give a reader all results.
                    if !(self.is_pin() && path.starts_with(&target)) {
                        pending.push(target);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Resolves a path, and adds each entry on the way.
    fn follow(&mut self, path: &Path, staged: Staged, links: &mut u32) -> io::Result<Lookup> {
        let mut real = PathBuf::new();
        for component in path.components() {
            match component {
                Component::CurDir => {}
                Component::ParentDir if real.pop() => {}
                Component::Normal(name) => match self.add(&real.join(name), staged)? {
                    Some(Node::Link(target)) if *links < MAX_LINKS => {
                        *links += 1;
                        match self.follow(&real.join(target), staged, links)? {
                            Lookup::Found(target) => real = target,
                            other => return Ok(other),
                        }
                    }
                    Some(Node::Link(_)) | None => return Ok(Lookup::Missing),
                    Some(_) => real.push(name),
                },
                _ => return Ok(Lookup::Outside),
            }
        }
        Ok(Lookup::Found(real))
    }

    /// Selects one entry, once. Its parent must have been selected as a directory, so nothing is written through a link.
    fn add(&mut self, path: &Path, staged: Staged) -> io::Result<Option<Node>> {
        let parent = path.parent().and_then(|parent| self.seen.get(parent));
        if matches!(parent, Some(Node::Directory { .. }))
            && (!self.seen.contains_key(path) || staged == Staged::Copy && self.skipped.remove(path))
            && let Some(node) = self.select_entry(path, staged)?
        {
            self.seen.insert(path.to_owned(), node);
        }
        Ok(self.seen.get(path).cloned())
    }

    fn select_entry(&mut self, path: &Path, staged: Staged) -> io::Result<Option<Node>> {
        let Some((handle, meta)) = self.open(path)? else { return Ok(None) };
        let persistent = self.scope.persistent.map(|persistent| persistent.directory);
        if is_reserved(path) || meta.is_dir() && self.omits_disposable && is_disposable(&handle, path, persistent) {
            return Ok(Some(Node::Omitted));
        }
        let (node, kind) = if meta.is_dir() {
            (Node::Directory { is_complete: false }, Kind::Directory)
        } else if meta.is_symlink() {
            let target = PathBuf::from(OsString::from_vec(readlinkat(&handle, "", Vec::new())?.into_bytes()));
            (Node::Link(self.scope.source.portable_target(path, target.clone())), Kind::Link(target))
        } else if meta.is_file() {
            (Node::File, Kind::File)
        } else {
            return Ok(Some(Node::Omitted));
        };
        let is_untouched = self.scope.persistent.is_none_or(|it| (meta.ctime(), meta.ctime_nsec()) <= it.staged_at);
        // A new mode alone must not make the content of an uploaded file replace that of a later upload.
        let is_staged = self.manifest.is_unchanged(path, &meta);
        // Each version of a persistent directory must store again what only this node of a gang has.
        let is_restored = self.manifest.is_restored(path, &meta)
            || self.scope.persistent.is_none() && self.manifest.is_own(path, &meta);
        let is_unchanged = is_untouched && (is_staged || is_restored) || meta.is_dir() && self.was_directory(path);
        let state = if is_unchanged { State::Unchanged } else { State::Written };
        if is_staged && staged == Staged::Skip {
            self.skipped.insert(path.to_owned());
            self.sink.record(path, Record::new(state, &meta))?;
        } else if !self.sink.entry(path, &meta, kind, state)? {
            return Ok(None);
        }
        Ok(Some(node))
    }

    /// Whether the attempt started with this directory. One that replaces a file must win over the other nodes' copies
    /// of that file.
    fn was_directory(&self, path: &Path) -> bool {
        if !self.initial_paths.contains(path) || self.manifest.was_deleted(path) {
            return false;
        }
        let has_content =
            self.initial_paths.range::<&Path, _>(path..).nth(1).is_some_and(|next| next.starts_with(path));
        // The manifest of a managed checkpoint may be from an earlier release that marks no directories.
        has_content || self.manifest.was_directory(path) || self.scope.persistent.is_none()
    }

    /// Records what is gone from the checkpoint version. Staged files outside it keep their times, or make would find them
    /// newer than the restored ones.
    fn record_unseen(&mut self, prefix: Option<&Path>) -> io::Result<()> {
        let restored = if self.scope.may_be_pruned { self.manifest.restored_paths() } else { BTreeSet::new() };
        for &path in self.initial_paths {
            let may_be_pruned =
                self.scope.may_be_pruned && !restored.contains(path) && !self.manifest.was_deleted(path);
            if self.seen.contains_key(path) || may_be_pruned {
                continue;
            }
            let nearest = path.ancestors().find_map(|parent| self.seen.get(parent));
            let is_persistent = self.scope.persistent.is_some_and(|it| path.starts_with(it.directory));
            let is_gone = nearest == Some(&Node::Directory { is_complete: true })
                || is_persistent && nearest != Some(&Node::Omitted)
                || prefix.is_some_and(|it| has_prefix(path, it));
            if is_gone {
                self.sink.record(path, Record::DELETED)?;
            } else if !self.is_pin()
                && let Ok(Some((_, meta))) = self.open(path)
                && self.manifest.is_unchanged(path, &meta)
            {
                self.sink.record(path, Record::new(State::Unchanged, &meta))?;
            }
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Option<(OwnedFd, Metadata)>> {
        match self.work.file(path, OFlags::PATH | OFlags::NOFOLLOW) {
            Ok(file) => file.metadata().map(|meta| Some((file.into(), meta))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unreadable(path, &error)),
        }
    }

    fn children(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let Some((handle, _)) = self.open(dir)?.filter(|(_, meta)| meta.is_dir()) else { return Ok(Vec::new()) };
        let names = dir_tree::names(&handle).map_err(|error| unreadable(dir, &error))?;
        names.map(|name| Ok(dir.join(name?))).collect()
    }
}

fn has_prefix(path: &Path, prefix: &Path) -> bool {
    matches!(path.as_os_str().as_bytes().strip_prefix(prefix.as_os_str().as_bytes()), Some([b'.' | b'-', ..]))
}
