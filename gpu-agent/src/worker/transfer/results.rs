//! Selects an attempt's results for `--input`. Like a shard of a checkpoint, the copy has an index, and includes the
//! directories that its links lead to.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Seek};
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{OFlags, readlinkat};
use rustix::io::Errno;

use super::MAX_LINKS;
use super::index::{self, Record, State};
use super::source::{EntryCount, Handles, Item, Source, Visitor, open_file, outside, unreadable};
use crate::worker::manifest::Manifest;
use crate::worker::work_dir::{Entry, WorkDir};

/// Returns whether the source is a single file that the attempt wrote. `ENOENT` means that it does not exist.
pub(super) fn for_each(source: &Source, (root, manifest): Handles, visit: Visitor<'_>) -> io::Result<bool> {
    let work = WorkDir::results(root, manifest.as_ref().map(File::try_clone).transpose()?);
    let mut deleted = deleted_paths(&work, manifest)?;
    deleted.retain(|path| source.path == Path::new(".") || path.starts_with(&source.path));
    let (paths, walked, count) = Default::default();
    let mut selection = Selection { source, work, deleted, paths, walked, count };
    selection.count.add(Path::new(index::FILE))?;
    let has_restored = selection.work.manifest().is_some_and(Manifest::has_restored);
    let is_file = match selection.add_named() {
        // The index must still tell what the attempt deleted, since other nodes have the same restored files.
        Err(error) if error.kind() == io::ErrorKind::NotFound && has_restored => false,
        result => result?,
    };
    Ok(selection.emit(visit)? && is_file)
}

/// The paths of the upload and inputs that the attempt has deleted.
fn deleted_paths(work: &WorkDir, manifest: Option<File>) -> io::Result<Vec<PathBuf>> {
    let Some((staged, mut file)) = work.manifest().zip(manifest) else { return Ok(Vec::new()) };
    let missing = staged.missing_paths(work);
    // A seal may have begun to prune meanwhile. It has then recorded the paths.
    file.rewind()?;
    let latest = Manifest::read(file);
    Ok(if latest.has_recorded_missing() { latest.missing_paths(work) } else { missing })
}

struct Selection<'a> {
    source: &'a Source,
    work: WorkDir,
    deleted: Vec<PathBuf>,
    /// Includes their parents, none of which is a link.
    paths: BTreeSet<PathBuf>,
    /// The directories whose content is selected.
    walked: BTreeSet<PathBuf>,
    count: EntryCount,
}

struct Target {
    path: PathBuf,
    meta: Metadata,
    /// The entries on the way, including the target.
    trail: BTreeSet<PathBuf>,
}

impl Selection<'_> {
    /// Returns whether the named path is a regular file.
    fn add_named(&mut self) -> io::Result<bool> {
        let named = self.source.path.as_path();
        let target = self.resolve(named).map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::XDEV) => outside(named),
            Some(Errno::NOENT | Errno::NOTDIR) => Errno::NOENT.into(),
            _ => unreadable(named, &error),
        })?;
        if target.meta.is_dir() {
            return self.add_trees(vec![target]).map(|()| false);
        }
        let Some((parent, name)) = named.parent().zip(named.file_name()).filter(|_| target.meta.is_file()) else {
            return Err(io::Error::other(format!("{named:?} is not a regular file or directory")));
        };
        let parent = self.resolve(parent)?;
        self.paths.extend(parent.trail);
        self.paths.insert(parent.path.join(name));
        Ok(true)
    }

    fn add_trees(&mut self, mut pending: Vec<Target>) -> io::Result<()> {
        while let Some(dir) = pending.pop() {
            let mut found = dir.trail;
            let is_new = !self.walked.contains(&dir.path);
            for (path, _, entry) in self.work.walk(&dir.path).take_while(|_| is_new) {
                match entry.map_err(|error| unreadable(&path, &error))? {
                    Entry::Directory { .. } => _ = self.walked.insert(path.clone()),
                    Entry::Link(_) => match self.resolve(&path) {
                        // A link to one of its own parents could select all results.
                        Ok(target) if path.starts_with(&target.path) => found.extend(target.trail),
                        target => pending.extend(target.ok().filter(|target| target.meta.is_dir())),
                    },
                    Entry::File(_) => {}
                    Entry::Special | Entry::Staged | Entry::Disposable(_) => continue,
                }
                self.count.add(&path)?;
                found.insert(path);
            }
            self.paths.extend(found);
        }
        Ok(())
    }

    /// Returns whether the attempt wrote all files and links.
    fn emit(&self, visit: Visitor<'_>) -> io::Result<bool> {
        let restored = self.work.manifest().map(Manifest::restored_paths).unwrap_or_default();
        let mut records = self.work.manifest().map(Manifest::origin).unwrap_or_default().to_vec();
        let mut is_all_written = true;
        for path in self.paths.iter().filter(|path| !path.as_os_str().is_empty() && !path.starts_with(index::FILE)) {
            let (mut meta, link) = match self.inspect(path) {
                // The attempt is being sealed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entry => entry.map_err(|error| unreadable(path, &error))?,
            };
            let mut is_written =
                if meta.is_dir() { !restored.contains(path.as_path()) } else { self.is_written(path, &meta) };
            let item = match link.map(|link| (link, self.resolve(path))) {
                // A link becomes a copy of its file if it would dangle otherwise.
                Some((_, Ok(target))) if target.meta.is_file() && !target.trail.is_subset(&self.paths) => {
                    is_written |= self.is_written(&target.path, &target.meta);
                    meta = target.meta;
                    open_file(&self.work, &target.path)?
                }
                Some((link, _)) => Item::Link(link),
                None if meta.is_dir() => Item::Directory,
                None => open_file(&self.work, path)?,
            };
            is_all_written &= is_written || meta.is_dir();
            records.extend(Record::new(if is_written { State::Written } else { State::Unchanged }, &meta).encode(path));
            visit(path, item)?;
        }
        for path in restored.into_iter().chain(self.deleted.iter().map(PathBuf::as_path)) {
            if self.inspect(path).is_err() {
                records.extend(Record::DELETED.encode(path));
            }
        }
        visit(Path::new(index::FILE), Item::Bytes(records))?;
        Ok(is_all_written)
    }

    fn is_written(&self, path: &Path, meta: &Metadata) -> bool {
        !self.work.manifest().is_some_and(|it| it.is_restored(path, meta) || it.is_unchanged(path, meta))
    }

    /// An entry's own metadata, and its target if it is a link.
    fn inspect(&self, path: &Path) -> io::Result<(Metadata, Option<PathBuf>)> {
        let handle = self.work.file(path, OFlags::PATH | OFlags::NOFOLLOW)?;
        let meta = handle.metadata()?;
        let link = meta.is_symlink().then(|| readlinkat(&handle, "", Vec::new())).transpose()?;
        Ok((meta, link.map(|link| self.source.portable_target(path, OsString::from_vec(link.into_bytes()).into()))))
    }

    fn resolve(&self, path: &Path) -> io::Result<Target> {
        let mut trail = BTreeSet::new();
        let path = self.follow(path, &mut trail, &mut 0)?;
        Ok(Target { meta: self.inspect(&path)?.0, path, trail })
    }

    fn follow(&self, path: &Path, trail: &mut BTreeSet<PathBuf>, links: &mut u32) -> io::Result<PathBuf> {
        let mut real = PathBuf::new();
        for component in path.components() {
            match component {
                Component::CurDir => {}
                Component::ParentDir if real.pop() => {}
                Component::Normal(name) => {
                    let entry = real.join(name);
                    real = match self.inspect(&entry)?.1 {
                        None => entry.clone(),
                        Some(_) if *links == MAX_LINKS => return Err(Errno::LOOP.into()),
                        Some(target) => {
                            *links += 1;
                            self.follow(&real.join(target), trail, links)?
                        }
                    };
                    trail.insert(entry);
                }
                _ => return Err(Errno::XDEV.into()),
            }
        }
        Ok(real)
    }
}
