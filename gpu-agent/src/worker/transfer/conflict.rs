//! Finds the paths at which two trees differ, so that a merge loses nothing silently. Links are compared, not followed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, openat, readlinkat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{index, restore};
use crate::sys::dir_tree;
use crate::worker::work_dir::READ;
use crate::worker::{Channel, Class, Operation};

const BUFFER_BYTES: usize = 256 << 10;

/// Adds to the index of a node's own shard the paths at which another node wrote something else.
#[derive(Serialize, Deserialize)]
pub struct MarkOwn {
    pub own: PathBuf,
    pub other: PathBuf,
}

impl Operation for MarkOwn {
    const NAME: &'static str = "mark-own";
    const CLASS: Class = Class::Launch;
    type Handles = (OwnedFd, OwnedFd);
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((dir_tree::open_dir(&self.own)?, dir_tree::open_dir(&self.other)?))
    }

    fn run(self, (own, other): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        mark_own(&own, &other)
    }
}

pub(super) fn mark_own(own: &OwnedFd, other: &OwnedFd) -> io::Result<()> {
    let paths = between_shards(own, other, usize::MAX)?;
    let records: Vec<u8> = paths.iter().flat_map(|path| index::encode_own(path)).collect();
    restore::open_index(own, OFlags::WRONLY | OFlags::APPEND)?.write_all(&records)
}

/// Up to `limit` paths at which the nodes of both shards wrote, with different results. Every node starts with the files of
/// a restored checkpoint, which one node's newer version may replace.
pub(super) fn between_shards(one: &OwnedFd, other: &OwnedFd, limit: usize) -> io::Result<Vec<PathBuf>> {
    let indexes = [restore::read_index(one)?, restore::read_index(other)?];
    let both_wrote = |path: &Path| indexes.iter().all(|index| restore::has_written(index, path));
    let mut search = Search { counts: &both_wrote, limit, found: Vec::new() };
    search.compare(one, other, Path::new(""))?;
    Ok(search.found)
}

/// The first path below `dir` that both trees have with different contents, among those for which `counts` holds.
pub(super) fn find(
    one: &OwnedFd,
    other: &OwnedFd,
    dir: &Path,
    counts: &dyn Fn(&Path) -> bool,
) -> io::Result<Option<PathBuf>> {
    let mut search = Search { counts, limit: 1, found: Vec::new() };
    search.compare(one, other, dir)?;
    Ok(search.found.pop())
}

struct Search<'a> {
    counts: &'a dyn Fn(&Path) -> bool,
    limit: usize,
    found: Vec<PathBuf>,
}

impl Search<'_> {
    fn compare(&mut self, one: &OwnedFd, other: &OwnedFd, dir: &Path) -> io::Result<()> {
        for name in dir_tree::names(one)? {
            if self.found.len() == self.limit {
                break;
            }
            let name = name?;
            let path = dir.join(&name);
            let theirs = match statat(other, &name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                found => found?,
            };
            if !(self.counts)(&path) {
                continue;
            }
            let ours = statat(one, &name, AtFlags::SYMLINK_NOFOLLOW)?;
            let is_same = match (FileType::from_raw_mode(ours.st_mode), FileType::from_raw_mode(theirs.st_mode)) {
                (FileType::Directory, FileType::Directory) => {
                    let open = |parent| dir_tree::open_entry(parent, &name, OFlags::DIRECTORY);
                    self.compare(&open(one)?, &open(other)?, &path)?;
                    continue;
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
                self.found.push(path);
            }
        }
        Ok(())
    }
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
