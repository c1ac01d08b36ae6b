//! Handles files of an open log that another program deletes, replaces or empties. A deleted file (by a cron job that clears
//! `*.log`, or a cleaner of old files) still has all its data while it is open: it is written again under its name,
//! since a restart needs it. The data of an emptied file (by `logrotate` with `copytruncate`) is lost: the replica
//! makes a snapshot to replace it (`upkeep::outlive_emptied`).
//!
//! If the whole directory was exchanged, nothing may be written or removed there: the files are another replica's, or
//! hide the log's own.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{AtFlags, StatxFlags, statx};

use super::LogError;
use super::frame::FILE_HEADER;
use super::segment::{SegmentFile, sync_dir};

/// Whether the open file has lost its name: it was deleted, or another file took its place, as `sed -i` and rsync make one. If
/// that can't be determined, it counts as present.
pub(super) fn is_gone(path: &Path, open: &File) -> bool {
    leads_to(path, open).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |is_there| !is_there)
}

/// Whether the open file is in no directory any more. Its times are not asked for: since Linux 6.13 the next write would then note a
/// finer time, which a sync has to write too.
pub(super) fn has_no_name(open: &File) -> bool {
    match statx(open, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
        Ok(file) => file.stx_nlink == 0,
        Err(_) => open.metadata().is_ok_and(|file| file.nlink() == 0),
    }
}

/// Whether the path still leads to the open file or directory: a file system may have been mounted over it, or taken away.
pub(crate) fn leads_to(path: &Path, open: &File) -> io::Result<bool> {
    let (own, there) = (open.metadata()?, fs::metadata(path)?);
    Ok((own.dev(), own.ino()) == (there.dev(), there.ino()))
}

/// Fails if the path no longer leads to the log's directory, which is `open`. If that can't be determined, it counts as
/// the same.
pub(super) fn check_place(open: &File, path: &Path) -> Result<(), LogError> {
    match leads_to(path, open) {
        Ok(true) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
        _ if has_no_name(open) => Err(LogError::Deleted { path: path.to_owned() }),
        _ => Err(LogError::Exchanged { path: path.to_owned() }),
    }
}

impl SegmentFile {
    /// Whether the file's header is gone.
    pub(super) fn is_emptied(&self) -> bool {
        let mut head = [0; FILE_HEADER];
        match self.file.read_exact_at(&mut head, 0) {
            Ok(()) => head == [0; FILE_HEADER],
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        }
    }

    /// Writes a new file with all data of this one, under the same name.
    pub(super) fn write_again(&self) -> io::Result<SegmentFile> {
        let begun = self.path.with_extension("again");
        let written = copy(&self.file, &begun).and_then(|file| {
            fs::rename(&begun, &self.path)?;
            sync_dir(self.path.parent().unwrap_or(&self.path))?;
            Ok(file)
        });
        if written.is_err() {
            let _ = fs::remove_file(&begun);
        }
        Ok(SegmentFile { number: self.number, path: self.path.clone(), file: written? })
    }
}

/// Uses the file's own position, which is free: reads and writes of a segment pass their offsets.
fn copy(mut from: &File, to: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(to)?;
    from.seek(SeekFrom::Start(0))?;
    io::copy(&mut from, &mut file)?;
    file.sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::frame::file_header;

    #[test]
    fn a_file_that_was_emptied_and_written_on_is_told_from_a_whole_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = SegmentFile::path(dir.path(), 1);
        fs::write(&path, [&file_header()[..], b"frames"].concat()).unwrap();
        let segment = SegmentFile::open(dir.path(), 1).unwrap();
        assert!(!segment.is_emptied());
        File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
        assert!(segment.is_emptied());
        segment.file.write_all_at(b"more", 4096).unwrap();
        assert!(segment.is_emptied(), "a hole with new frames behind it");
    }
}
