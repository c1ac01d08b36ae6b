//! Applies a tree's index to its merged files. The index is untrusted, so its paths are opened without following
//! links or `..`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{
    AtFlags, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, fchmod, openat, statat, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::index::{self, Index, Record, State};
use crate::worker::manifest::{self, Manifest};
use crate::worker::work_dir::{PERMISSIONS, READ, WorkDir};

/// Scripts also find their newest checkpoint by ctime, which cannot be set. So times are applied oldest first, and the
/// newest distinct seconds are one tick of the kernel's clock apart.
const CLOCK_TICK: Duration = Duration::from_millis(10);
const MAX_TICKS: usize = 100;
/// Unlike a file's, a directory's setgid and sticky bits grant nothing.
const DIRECTORY_MODE: u32 = PERMISSIONS | 0o3000;

/// What the files of an index are to the attempt.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// They count as staged.
    Input,
    /// Likewise, and the parent's deletions and modes also apply to what was staged before.
    Parent,
    /// They are results, except for those that this manifest has as staged.
    Checkpoint(&'a Manifest),
}

pub(super) fn open_index(shard: &OwnedFd, flags: OFlags) -> io::Result<File> {
    Ok(openat(shard, index::FILE, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

pub(super) fn append_index(from: &OwnedFd, into: &OwnedFd) -> io::Result<()> {
    io::copy(&mut open_index(from, READ)?, &mut open_index(into, OFlags::WRONLY | OFlags::APPEND)?).map(drop)
}

pub(super) fn read_index(shard: &OwnedFd) -> io::Result<Index> {
    index::read(open_index(shard, READ)?)
}

pub(super) fn take_index(shard: &OwnedFd) -> io::Result<Index> {
    let file = open_index(shard, READ)?;
    unlinkat(shard, index::FILE, AtFlags::empty())?;
    index::read(file)
}

/// Whether the attempt wrote this path, or one below it.
pub(super) fn has_written(index: &Index, path: &Path) -> bool {
    let mut below = index.records.range(path.to_owned()..).take_while(|(other, _)| other.starts_with(path));
    below.any(|(_, record)| record.state == State::Written)
}

/// Limits the index to the checkpoint's own files, because its deletions and times do not apply to another upload.
pub(super) fn confine_index(index: &mut Index, checkpoint: OwnedFd) -> io::Result<()> {
    let checkpoint = WorkDir::everything(checkpoint);
    for (path, _) in index.records.iter().rev().filter(|(_, record)| record.state == State::Deleted) {
        ignore_conflict(delete(&checkpoint, path))?;
    }
    index.records.retain(|path, _| {
        open_parent(&checkpoint, path)
            .is_ok_and(|(parent, name)| statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).is_ok())
    });
    Ok(())
}

/// Also writes the entries for the manifest, against which the next checkpoint version finds what has changed.
pub(super) fn apply_index(index: &Index, work: OwnedFd, role: Role<'_>, entries: &mut dyn Write) -> io::Result<()> {
    let work = WorkDir::everything(work);
    let staged_paths = match role {
        Role::Checkpoint(staged) => staged.paths_and_parents(),
        Role::Input | Role::Parent => Default::default(),
    };
    let (deleted, mut kept): (Vec<_>, Vec<_>) =
        index.records.iter().partition(|(_, record)| record.state == State::Deleted);
    for (path, _) in deleted.iter().rev() {
        let was_staged = matches!(role, Role::Parent) || staged_paths.contains(path.as_path());
        match delete(&work, path) {
            Ok(()) if was_staged => entries.write_all(&manifest::deleted_entry(path))?,
            result => ignore_conflict(result)?,
        }
    }

    kept.sort_by_key(|(_, record)| record.modified);
    let seconds: Vec<_> = kept.chunk_by(|a, b| a.1.modified.0 == b.1.modified.0).collect();
    for (position, second) in seconds.iter().enumerate() {
        if seconds.len() - position <= MAX_TICKS {
            std::thread::sleep(CLOCK_TICK);
        }
        for (path, record) in *second {
            let is_own = path.ancestors().any(|path| index.own_paths.contains(path));
            ignore_conflict(set_metadata(&work, role, path, record, is_own).and_then(|it| entries.write_all(&it)))?;
        }
    }
    entries.flush()
}

/// The entry is gone already, or another node has replaced its parent or written into it.
fn ignore_conflict(result: io::Result<()>) -> io::Result<()> {
    match result.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::NOENT | Errno::NOTDIR | Errno::NOTEMPTY) => Ok(()),
        _ => result,
    }
}

fn open_parent<'a>(work: &WorkDir, path: &'a Path) -> io::Result<(File, &'a Path)> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    Ok((work.plain_directory(parent)?, Path::new(name)))
}

fn delete(work: &WorkDir, path: &Path) -> io::Result<()> {
    let (parent, name) = open_parent(work, path)?;
    match unlinkat(&parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => Ok(unlinkat(&parent, name, AtFlags::REMOVEDIR)?),
        result => Ok(result?),
    }
}

/// Returns the new entries for the manifest.
fn set_metadata(work: &WorkDir, role: Role<'_>, path: &Path, record: &Record, is_own: bool) -> io::Result<Vec<u8>> {
    let (parent, name) = open_parent(work, path)?;
    let handle = File::from(openat(&parent, name, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())?);
    let before = handle.metadata()?;
    if before.is_dir() {
        // Further inputs and a checkpoint are merged into the directories of an input.
        let mode = match role {
            Role::Checkpoint(_) => Mode::from_raw_mode(record.mode & DIRECTORY_MODE) | Mode::RUSR | Mode::XUSR,
            Role::Input | Role::Parent => Mode::from_raw_mode(record.mode & PERMISSIONS) | Mode::RWXU,
        };
        fchmod(openat(&handle, ".", READ, Mode::empty())?, mode)?;
    }
    let is_staged = match role {
        Role::Checkpoint(staged) => staged.is_unchanged(path, &before),
        Role::Input | Role::Parent => true,
    };
    let has_new_mode = before.is_file() && (before.mode() ^ record.mode) & PERMISSIONS != 0;
    if is_staged && has_new_mode && !matches!(role, Role::Input) {
        let file = openat(&parent, name, READ | OFlags::NOFOLLOW, Mode::empty())?;
        fchmod(file, Mode::from_raw_mode(record.mode & PERMISSIONS))?;
    }
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: record.modified.0, tv_nsec: record.modified.1 },
    };
    utimensat(&parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    if is_own && !is_staged {
        return Ok(manifest::own_entry(path, &handle.metadata()?));
    }
    let entry = if is_staged { manifest::entry } else { manifest::restored_entry };
    let kind = if before.is_dir() { manifest::directory_entry(path) } else { Vec::new() };
    Ok([entry(path, &handle.metadata()?), kind].concat())
}
