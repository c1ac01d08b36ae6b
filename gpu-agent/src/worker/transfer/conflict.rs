//! Finds a path at which two trees differ, so that a merge loses nothing silently. Links are compared, not followed.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, openat, readlinkat, statat};
use rustix::io::Errno;

use crate::sys::dir_tree;
use crate::worker::work_dir::READ;

const BUFFER_BYTES: usize = 256 << 10;

/// The first path below `dir` that both trees have with different contents, among those for which `counts` holds.
pub(super) fn find(
    one: &OwnedFd,
    other: &OwnedFd,
    dir: &Path,
    counts: &dyn Fn(&Path) -> bool,
) -> io::Result<Option<PathBuf>> {
    for name in dir_tree::names(one)? {
        let name = name?;
        let path = dir.join(&name);
        let theirs = match statat(other, &name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => continue,
            found => found?,
        };
        if !counts(&path) {
            continue;
        }
        let ours = statat(one, &name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_same = match (FileType::from_raw_mode(ours.st_mode), FileType::from_raw_mode(theirs.st_mode)) {
            (FileType::Directory, FileType::Directory) => {
                let open = |parent| dir_tree::open_entry(parent, &name, OFlags::DIRECTORY);
                match find(&open(one)?, &open(other)?, &path, counts)? {
                    None => true,
                    conflict => return Ok(conflict),
                }
            }
            (FileType::Symlink, FileType::Symlink) => {
                readlinkat(one, &name, Vec::new())? == readlinkat(other, &name, Vec::new())?
            }
            (FileType::RegularFile, FileType::RegularFile) => {
                ours.st_size == theirs.st_size && has_same_bytes(reader(one, &name)?, reader(other, &name)?)?
            }
            _ => false,
        };
        if !is_same {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn reader(parent: &OwnedFd, name: &Path) -> io::Result<BufReader<File>> {
    let file = openat(parent, name, READ | OFlags::NOFOLLOW, Mode::empty())?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, file.into()))
}

fn has_same_bytes(mut one: impl BufRead, mut other: impl BufRead) -> io::Result<bool> {
    loop {
        let ours = one.fill_buf()?;
        let theirs = other.fill_buf()?;
        let length = ours.len().min(theirs.len());
        if length == 0 || ours[..length] != theirs[..length] {
            return Ok(ours.is_empty() && theirs.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}
