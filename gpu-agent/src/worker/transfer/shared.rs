//! Prepares both ends of the mount of a read-only input.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::index;
use super::merge::subdirectory;
use super::restore::{self, Role};
use crate::sys::dir_tree;
use crate::worker::manifest;
use crate::worker::work_dir::{Entry, PERMISSIONS, WorkDir};
use crate::worker::{Channel, Class, Operation};

/// Gives the files of an input their times and modes. Returns false, and changes nothing, unless `path` is all that the
/// tree has, and is reached without links.
#[derive(Serialize, Deserialize)]
pub struct PrepareShared {
    pub tree: PathBuf,
    pub path: PathBuf,
}

impl Operation for PrepareShared {
    const NAME: &'static str = "prepare-shared";
    const CLASS: Class = Class::Launch;
    type Handles = OwnedFd;
    type Output = bool;

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.tree)
    }

    fn run(self, tree: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        self.apply(tree)
    }
}

impl PrepareShared {
    pub(super) fn apply(&self, tree: OwnedFd) -> io::Result<bool> {
        if self.path.as_os_str().is_empty() || !has_only(tree.try_clone()?, &self.path)? {
            return Ok(false);
        }
        let mut index = restore::take_index(&tree)?;
        restore::confine_index(&mut index, tree.try_clone()?)?;
        restore::apply_index(&index, tree, Role::Input, &mut io::sink())?;
        Ok(true)
    }
}

/// An input's tree includes what its links lead to, so anything beside the way to `path` is needed by one.
fn has_only(mut dir: OwnedFd, path: &Path) -> io::Result<bool> {
    for (depth, name) in path.iter().map(Path::new).enumerate() {
        let mut names = match dir_tree::names(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Ok(false),
            names => names?.collect::<io::Result<Vec<_>>>()?,
        };
        if depth == 0 {
            names.retain(|name| name != Path::new(index::FILE));
        }
        if names != [name] {
            return Ok(false);
        }
        dir = dir_tree::open_entry(&dir, name, OFlags::empty())?;
    }
    Ok(!File::from(dir).metadata()?.is_symlink())
}

#[derive(Serialize, Deserialize)]
pub struct MountPoint {
    pub path: PathBuf,
    pub is_dir: bool,
    /// A version records these two for a staged file, and a node that copies the input applies them to it.
    pub mode: u32,
    pub modified: SystemTime,
}

/// Makes empty directories and files in a staged work directory, and enters them in its manifest. Returns the path of an
/// entry that is in the way.
#[derive(Serialize, Deserialize)]
pub struct MakeMountPoints {
    pub work: PathBuf,
    pub manifest: PathBuf,
    pub points: Vec<MountPoint>,
    /// Where a child starts. It may have got none of its parent's files there.
    pub start: PathBuf,
}

impl Operation for MakeMountPoints {
    const NAME: &'static str = "make-mount-points";
    const CLASS: Class = Class::Launch;
    type Handles = (OwnedFd, File);
    type Output = Option<String>;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((dir_tree::open_dir(&self.work)?, File::options().append(true).open(&self.manifest)?))
    }

    fn run(self, handles: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        self.apply(handles)
    }
}

impl MakeMountPoints {
    pub(super) fn apply(&self, (root, manifest): (OwnedFd, File)) -> io::Result<Option<String>> {
        let work = WorkDir::everything(root.try_clone()?);
        let mut entries = BufWriter::new(manifest);
        for point in &self.points {
            if let Some(obstacle) = point.find_obstacle(&work)? {
                return Ok(Some(obstacle.to_string_lossy().into_owned()));
            }
            entries.write_all(&point.make(&root)?)?;
        }
        let is_mounted = self.points.iter().any(|point| self.start.starts_with(&point.path));
        // If it cannot be made, the launch says that it is missing.
        if !is_mounted && work.file(&self.start, OFlags::PATH).is_err() && make_directories(&root, &self.start).is_ok()
        {
            entries.write_all(&manifest::directory_entry(&self.start))?;
        }
        entries.flush().map(|()| None)
    }
}

impl MountPoint {
    /// A restored version may have the mount point itself, or the directories of a copy of the input. Those hide nothing.
    fn find_obstacle(&self, work: &WorkDir) -> io::Result<Option<PathBuf>> {
        let mut path = PathBuf::new();
        for name in &self.path {
            path.push(name);
            let meta = match work.file(&path, OFlags::PATH | OFlags::NOFOLLOW) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                handle => handle?.metadata()?,
            };
            let fits = if self.is_dir || path != self.path { meta.is_dir() } else { meta.is_file() && meta.len() == 0 };
            if !fits {
                return Ok(Some(path));
            }
        }
        if !self.is_dir {
            return Ok(None);
        }
        let hidden = work.walk(&self.path).find(|(.., entry)| !matches!(entry, Ok(Entry::Directory { .. })));
        Ok(hidden.map(|(path, ..)| path))
    }

    /// Returns its entries for the manifest.
    fn make(&self, root: &OwnedFd) -> io::Result<Vec<u8>> {
        let entry = if self.is_dir {
            make_directories(root, &self.path)?;
            manifest::directory_entry(&self.path)
        } else {
            let (parent, name) = self.path.parent().zip(self.path.file_name()).ok_or(Errno::INVAL)?;
            let parent = make_directories(root, parent)?;
            // A new file, so that it does not count as restored.
            dir_tree::remove_at(&parent, Path::new(name))?;
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let file = File::from(openat(&parent, name, flags, Mode::RUSR)?);
            file.set_permissions(Permissions::from_mode(self.mode & PERMISSIONS))?;
            file.set_modified(self.modified)?;
            manifest::entry(&self.path, &file.metadata()?)
        };
        Ok([entry, manifest::mount_point_entry(&self.path)].concat())
    }
}

/// Follows no link, and stays below `root`.
fn make_directories(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let mut dir = root.try_clone()?;
    for name in path {
        if name == ".." || name == "/" {
            return Err(Errno::INVAL.into());
        }
        dir = subdirectory(&dir, Path::new(name))?;
    }
    Ok(dir)
}
