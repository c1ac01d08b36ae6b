//! Moves the content of a verified tree into another. Directories are merged; anything else is replaced, not followed.
//! An input replaces only what is equal, unless it has the files of the job's parent.

use std::fs::File;
use std::io::{self, BufWriter};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, renameat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::restore::{self, Role};
use super::{conflict, file_time, index};
use crate::sys::dir_tree;
use crate::worker::manifest::Manifest;
use crate::worker::work_dir::WorkDir;
use crate::worker::{Channel, Class, Operation};

#[derive(Serialize, Deserialize)]
pub struct Merge {
    pub from: PathBuf,
    pub into: PathBuf,
    pub strategy: Strategy,
}

#[derive(Serialize, Deserialize)]
pub enum Strategy {
    /// Both are shards of a checkpoint. Only what the attempt wrote replaces an entry.
    Shards,
    /// The same for an input, unless both nodes wrote different contents at one path.
    InputShards,
    /// From a whole input into the staged work directory that has this manifest. `ENOENT` if the input lacks `path`.
    /// `directory` names the subdirectory that takes the input, if any.
    Input { manifest: PathBuf, path: PathBuf, directory: Option<PathBuf> },
    /// The same for the files of the job's parent. Its deletions apply if it started with what `origin` identifies.
    Parent { manifest: PathBuf, path: PathBuf, origin: Vec<u8> },
    /// From a whole checkpoint into the staged work directory that has this manifest.
    Restore(PathBuf),
}

impl Operation for Merge {
    const NAME: &'static str = "merge";
    const CLASS: Class = Class::Launch;
    type Handles = (OwnedFd, OwnedFd, Option<File>);
    /// The path of a conflict, in which case nothing was moved.
    type Output = Option<String>;

    fn open(&self) -> io::Result<Self::Handles> {
        let manifest = match &self.strategy {
            Strategy::Input { manifest: path, .. }
            | Strategy::Parent { manifest: path, .. }
            | Strategy::Restore(path) => Some(File::options().read(true).append(true).open(path)?),
            Strategy::Shards | Strategy::InputShards => None,
        };
        Ok((dir_tree::open_dir(&self.from)?, dir_tree::open_dir(&self.into)?, manifest))
    }

    fn run(self, handles: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        self.apply(handles)
    }
}

impl Merge {
    pub(super) fn apply(&self, handles: <Self as Operation>::Handles) -> io::Result<Option<String>> {
        match self.find_conflict(&handles.0, &handles.1)? {
            Some(path) => Ok(Some(path.to_string_lossy().into_owned())),
            None => self.move_entries(handles).map(|()| None),
        }
    }

    fn find_conflict(&self, from: &OwnedFd, into: &OwnedFd) -> io::Result<Option<PathBuf>> {
        match &self.strategy {
            Strategy::Input { directory: None, .. } => {
                conflict::find(from, into, Path::new(""), &|path| path != Path::new(index::FILE))
            }
            Strategy::Input { directory: Some(name), .. } => {
                match dir_tree::open_entry(into, name, OFlags::DIRECTORY) {
                    Ok(into) => conflict::find(from, &into, name, &|path| path != name.join(index::FILE)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                    Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(Some(name.clone())),
                    Err(error) => Err(error),
                }
            }
            Strategy::InputShards => Ok(conflict::between_shards(from, into, 1)?.pop()),
            Strategy::Shards | Strategy::Parent { .. } | Strategy::Restore(_) => Ok(None),
        }
    }

    fn move_entries(&self, (from, into, manifest): <Self as Operation>::Handles) -> io::Result<()> {
        let merge = |replaces: Replaces<'_>| merge(&from, &into, Path::new(""), replaces);
        match &self.strategy {
            Strategy::Input { path, directory, .. } => {
                let mut index = restore::take_index(&from)?;
                restore::confine_index(&mut index, from.try_clone()?)?;
                require_path(&from, path)?;
                match directory {
                    None => merge(&|_| true)?,
                    Some(name) => {
                        self::merge(&from, &subdirectory(&into, name)?, Path::new(""), &|_| true)?;
                        index.records = index.records.into_iter().map(|(path, it)| (name.join(path), it)).collect();
                    }
                }
                let manifest = manifest.ok_or(io::ErrorKind::NotFound)?;
                restore::apply_index(&index, into, Role::Input, &mut BufWriter::new(manifest))
            }
            Strategy::Parent { path, origin, .. } => {
                let mut index = restore::take_index(&from)?;
                if index.origin != *origin {
                    restore::confine_index(&mut index, from.try_clone()?)?;
                }
                merge(&|_| true)?;
                let manifest = manifest.ok_or(io::ErrorKind::NotFound)?;
                restore::apply_index(&index, into.try_clone()?, Role::Parent, &mut BufWriter::new(manifest))?;
                // The path may be an unchanged file of the upload, which the parent's version lacks.
                require_path(&into, path)
            }
            Strategy::Shards | Strategy::InputShards => {
                restore::append_index(&from, &into)?;
                let index = restore::take_index(&from)?;
                merge(&|path| restore::has_written(&index, path))
            }
            Strategy::Restore(_) => {
                let manifest = manifest.ok_or(io::ErrorKind::NotFound)?;
                let mut index = restore::take_index(&from)?;
                let staged = Manifest::read(manifest.try_clone()?);
                if index.origin != staged.origin() {
                    restore::confine_index(&mut index, from.try_clone()?)?;
                }
                merge(&|_| true)?;
                restore::apply_index(&index, into, Role::Checkpoint(&staged), &mut BufWriter::new(&manifest))?;
                // Or the job's first write might leave a restored file with the time that it has now.
                let written = manifest.metadata()?;
                file_time::wait_until_passed((written.mtime(), written.mtime_nsec()));
                Ok(())
            }
        }
    }
}

/// Fails with `ENOENT` if the tree lacks the path.
fn require_path(tree: &OwnedFd, path: &Path) -> io::Result<()> {
    match WorkDir::everything(tree.try_clone()?).file(path, OFlags::PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Errno::NOENT.into()),
        _ => Ok(()),
    }
}

/// Opens or creates a directory.
pub(super) fn subdirectory(parent: &OwnedFd, name: &Path) -> io::Result<OwnedFd> {
    match dir_tree::open_entry(parent, name, OFlags::DIRECTORY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            mkdirat(parent, name, Mode::from_raw_mode(0o755))?;
            dir_tree::open_entry(parent, name, OFlags::DIRECTORY)
        }
        opened => opened,
    }
}

/// Whether the new entry wins a name conflict at this path.
type Replaces<'a> = &'a dyn Fn(&Path) -> bool;

fn merge(from: &OwnedFd, into: &OwnedFd, dir: &Path, replaces: Replaces<'_>) -> io::Result<()> {
    for name in dir_tree::names(from)?.collect::<io::Result<Vec<_>>>()? {
        let subdirectory = |parent| match dir_tree::open_entry(parent, &name, OFlags::DIRECTORY) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            opened => opened.map(Some),
        };
        if let Some((source, target)) = subdirectory(from)?.zip(subdirectory(into)?) {
            merge(&source, &target, &dir.join(&name), replaces)?;
            dir_tree::remove_at(from, &name)?;
        } else if statat(into, &name, AtFlags::SYMLINK_NOFOLLOW).is_ok() && !replaces(&dir.join(&name)) {
            dir_tree::remove_at(from, &name)?;
        } else {
            dir_tree::remove_at(into, &name)?;
            renameat(from, &name, into, &name)?;
        }
    }
    Ok(())
}
