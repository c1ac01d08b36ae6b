//! Reads, measures and removes directory trees of other users. They can swap a directory for a symlink at any time, so
//! each is opened relative to its parent's descriptor, and no symlink is followed.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, chownat, openat, renameat, unlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::ipc::record::is_gone;

/// Directories below each other that are measured; each one takes an open file.
const MAX_DEPTH: usize = 100;
/// Bytes of a file that are read: more than a record has.
const MAX_READ_BYTES: u64 = 1 << 20;

/// The beginning of the file at an absolute path. A pipe is empty, and links are errors.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut at = openat(CWD, "/", flags, Mode::empty())?;
    for component in dir.components().filter(|component| *component != Component::RootDir) {
        at = openat(&at, component.as_os_str(), flags, Mode::empty())?;
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mut text = Vec::new();
    File::from(openat(&at, name, flags, Mode::empty())?).take(MAX_READ_BYTES).read_to_end(&mut text)?;
    Ok(text)
}

/// What a tree takes of its file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Of allocated blocks, not file lengths.
    pub bytes: u64,
    pub inodes: u64,
}

pub fn usage(paths: &[PathBuf]) -> Usage {
    let mut total = Usage::default();
    for path in paths {
        add_usage(CWD, path, MAX_DEPTH, &mut total);
    }
    total
}

fn add_usage(parent: BorrowedFd<'_>, name: &Path, depth: usize, total: &mut Usage) {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let Ok(found) = openat(parent, name, flags, Mode::empty()).map(File::from) else { return };
    let Ok(meta) = found.metadata() else { return };
    total.bytes += meta.blocks() * 512;
    total.inodes += 1;
    if !meta.is_dir() || depth == 0 {
        return;
    }
    let Ok(dir) = inside(&found) else { return };
    drop(found);
    for name in names(&dir).unwrap_or_default() {
        add_usage(dir.as_fd(), &name, depth - 1, total);
    }
}

/// The names in a directory in reverse order.
pub fn names(dir: impl AsFd) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(&dir)? {
        let entry = entry?;
        let name = PathBuf::from(OsString::from_vec(entry.file_name().to_bytes().to_vec()));
        if name.as_os_str() != "." && name.as_os_str() != ".." {
            names.push(name);
        }
    }
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names)
}

/// Removes a directory with all that is in it; a missing one is no error. Inner directories are moved up and emptied
/// there: a job can nest them deeper than any stack.
pub fn remove(path: &Path) -> io::Result<()> {
    let top = match open(CWD, path) {
        Err(error) if is_gone(&error) => return Ok(()),
        // A job with the agent's own user can put a link in its place.
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => return fs::remove_file(path),
        top => top?,
    };
    let (mut moved, mut before) = (0, None);
    while before != Some(moved) {
        before = Some(moved);
        for name in names(&top)? {
            if unlink(&top, &name)? {
                continue;
            }
            let dir = open(&top, &name)?;
            for inner in names(&dir)? {
                if !unlink(&dir, &inner)? {
                    move_up((&dir, &inner), &top, &mut moved)?;
                }
            }
            unlinkat(&top, &name, AtFlags::REMOVEDIR)?;
        }
    }
    fs::remove_dir(path)
}

/// Opens a directory that is to be removed, and takes it from its user, so that no process goes on filling it. The user
/// may also have taken away the rights to read and to change it.
fn open(parent: impl AsFd, name: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = openat(parent, name, flags, Mode::empty())?;
    let _ = chownat(&found, "", Some(geteuid()), None, AtFlags::EMPTY_PATH);
    // fchmod takes no such handle.
    let _ = fs::set_permissions(format!("/proc/self/fd/{}", found.as_raw_fd()), Permissions::from_mode(0o700));
    inside(&found)
}

fn inside(found: impl AsFd) -> io::Result<OwnedFd> {
    Ok(openat(found, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// False = it is a directory.
fn unlink(dir: &OwnedFd, name: &Path) -> io::Result<bool> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::ISDIR | Errno::PERM) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// `moved` gives it a name that is free there.
fn move_up((dir, name): (&OwnedFd, &Path), top: &OwnedFd, moved: &mut u64) -> io::Result<()> {
    // A directory that can't be changed can't be moved.
    drop(open(dir, name)?);
    loop {
        *moved += 1;
        match renameat(dir, name, top, format!(".{moved}")) {
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            renamed => return Ok(renamed?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::mkdirat;

    use super::*;

    #[test]
    fn a_file_is_read_through_no_link() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        fs::create_dir(root.join("dir")).unwrap();
        fs::write(root.join("dir/file"), "text").unwrap();
        symlink("dir", root.join("other")).unwrap();
        symlink("file", root.join("dir/link")).unwrap();
        assert_eq!(read(&root.join("dir/file")).unwrap(), b"text");
        for path in ["other/file", "dir/link", "dir/none"] {
            assert!(read(&root.join(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn all_of_it_goes_however_deep_and_nothing_that_it_links_to() {
        let root = tempfile::tempdir().unwrap();
        let (left, other) = (root.path().join("left"), root.path().join("other"));
        fs::create_dir_all(left.join("a/b")).unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join("file"), vec![7; 1 << 20]).unwrap();
        fs::write(left.join("a/b/file"), "x").unwrap();
        symlink(&other, left.join("link")).unwrap();
        symlink(&other, left.join("a/b/link")).unwrap();
        for name in ["a/b", "a"] {
            fs::set_permissions(left.join(name), Permissions::from_mode(0o500)).unwrap();
        }
        assert!(usage(std::slice::from_ref(&left)).bytes < 1 << 20, "links are not followed");
        let mut at = open(CWD, &left).unwrap();
        for _ in 0..5_000 {
            mkdirat(&at, ".1", Mode::RWXU).unwrap();
            at = open(&at, Path::new(".1")).unwrap();
        }
        drop(at);
        usage(std::slice::from_ref(&left));
        remove(&left).unwrap();
        assert!(!left.exists() && other.join("file").exists());
        remove(&left).unwrap();
        symlink(&other, &left).unwrap();
        remove(&left).unwrap();
        assert!(!left.is_symlink() && other.join("file").exists());
    }
}
