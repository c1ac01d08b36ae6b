//! Deletes named paths below a job's directory, for `ares rm`. No link is followed and no mount is entered, so nothing
//! outside that directory can be reached.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, OFlags, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use vocabulary::removal::is_everything;

use super::{Channel, Class, Operation};
use crate::sys::dir_tree;

/// A missing path is no error. The directory itself stays.
#[derive(Serialize, Deserialize)]
pub struct RemovePaths {
    pub dir: PathBuf,
    pub paths: Vec<String>,
}

impl Operation for RemovePaths {
    const NAME: &'static str = "remove-paths";
    const CLASS: Class = Class::Cleanup;
    type Handles = OwnedFd;
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.dir)
    }

    fn run(self, dir: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        remove_paths(&dir, &self.paths)
    }
}

/// Removes all that it can, and returns the first error.
fn remove_paths(root: &OwnedFd, paths: &[String]) -> io::Result<()> {
    if is_everything(paths) {
        return dir_tree::clear(root);
    }
    let mut result = Ok(());
    for path in paths {
        result = result.and(remove_path(root, Path::new(path)));
    }
    result
}

fn remove_path(root: &OwnedFd, path: &Path) -> io::Result<()> {
    let Some((parent, name)) = find(root, path)? else { return Ok(()) };
    match dir_tree::remove_at(&parent, name) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            dir_tree::make_writable(&parent);
            dir_tree::remove_at(&parent, name)
        }
        result => result,
    }
}

/// The entry's directory and its name there. `None` if it is missing, or the way to it leads through a link or a mount.
pub(super) fn find<'a>(root: &OwnedFd, path: &'a Path) -> io::Result<Option<(OwnedFd, &'a Path)>> {
    let mut names = Vec::new();
    for component in path.components() {
        let Component::Normal(name) = component else { return Err(Errno::INVAL.into()) };
        names.push(Path::new(name));
    }
    let name = names.pop().ok_or(Errno::INVAL)?;
    let look_up = || {
        let mut parent = root.try_clone()?;
        for directory in names {
            parent = dir_tree::open_entry(&parent, directory, OFlags::DIRECTORY)?;
        }
        statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        io::Result::Ok(parent)
    };
    match look_up() {
        Ok(parent) => Ok(Some((parent, name))),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG) => Ok(None),
            _ => Err(error),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// `work/out/a` and `work/out/b`, with links from there to `outside`, which has `file`.
    fn directories() -> tempfile::TempDir {
        let top = tempfile::tempdir().unwrap();
        for file in ["work/out/a", "work/out/b", "outside/file"].map(|file| top.path().join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        symlink(top.path().join("outside"), top.path().join("work/out/absolute")).unwrap();
        symlink("../outside", top.path().join("work/relative")).unwrap();
        symlink("out", top.path().join("work/inside")).unwrap();
        top
    }

    #[test]
    fn only_the_named_path_is_deleted_whatever_links_lead_elsewhere() {
        const ENTRIES: [&str; 5] = ["out/a", "out/b", "out/absolute", "relative", "inside"];
        let cases: [(&str, &[&str]); 11] = [
            ("out/a", &["out/a"]),
            ("out", &["out/a", "out/b", "out/absolute"]),
            (".", &ENTRIES),
            ("relative", &["relative"]),
            ("inside", &["inside"]),
            ("inside/a", &[]),
            ("relative/file", &[]),
            ("out/absolute/file", &[]),
            ("../outside/file", &[]),
            ("missing/a", &[]),
            ("", &[]),
        ];
        for (path, deleted) in cases {
            let top = directories();
            let work = top.path().join("work");
            let _ = remove_paths(&dir_tree::open_dir(&work).unwrap(), &[path.to_owned()]);
            let gone: Vec<_> = ENTRIES.into_iter().filter(|it| work.join(it).symlink_metadata().is_err()).collect();
            assert_eq!(gone, deleted, "{path}");
            assert!(work.is_dir() && top.path().join("outside/file").exists(), "{path}");
        }
    }
}
