//! Handles files of an open log that another program deletes, replaces or empties. A deleted file (say, by a cron job
//! that clears `*.log`) keeps its data while it is open, and is recreated because a restart needs it. The data of an
//! emptied file (`logrotate` with `copytruncate`) is lost, so the replica replaces it with a snapshot
//! (`raft::maintenance::outlive_emptied`).
//!
//! If the whole directory is replaced or mounted over, the log stops, since the files at its path are no longer its
//! own. Until it notices, it keeps using the directory that it has open.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};

use job_runtime::atomic_file::{DEFAULT_MODE, Durability, Replacement};
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::LogError;
use super::frame::FILE_HEADER;
use super::segment::SegmentFile;
use crate::data_dir::handle::OpenDir;

/// Whether the open file was unlinked. Avoids reading timestamps: since Linux 6.13 that makes the next write record a
/// fine-grained time, which a sync must then write too.
pub(super) fn has_no_name(open: &File) -> bool {
    match statx(open, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
        Ok(file) => file.stx_nlink == 0,
        Err(_) => open.metadata().is_ok_and(|file| file.nlink() == 0),
    }
}

/// Fails if the log's path no longer leads to its directory. Succeeds if that cannot be determined.
pub(super) fn check_place(dir: &OpenDir) -> Result<(), LogError> {
    match dir.is_in_place() {
        Ok(true) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
        _ if has_no_name(&dir.file) => Err(LogError::Deleted { path: dir.path.clone() }),
        _ => Err(LogError::Exchanged { path: dir.path.clone() }),
    }
}

impl SegmentFile {
    /// Whether another program deleted or replaced the file.
    pub(super) fn is_gone(&self, dir: &OpenDir) -> bool {
        dir.has_lost(&SegmentFile::name(self.number), &self.file)
    }

    /// Whether the file's header is gone.
    pub(super) fn is_emptied(&self) -> bool {
        let mut head = [0; FILE_HEADER];
        match self.file.read_exact_at(&mut head, 0) {
            Ok(()) => head == [0; FILE_HEADER],
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        }
    }

    /// Writes a new file with all data of this one, under the same name.
    pub(super) fn write_again(&self, dir: &OpenDir) -> io::Result<SegmentFile> {
        let name = SegmentFile::name(self.number);
        let copy = Replacement::in_dir(&dir.file, name.as_ref(), name.replace(".log", ".again").into(), DEFAULT_MODE)?;
        // The file position is free to use: a segment's reads and writes pass their offsets.
        let mut original = &self.file;
        original.seek(SeekFrom::Start(0))?;
        io::copy(&mut original, &mut copy.file())?;
        Ok(SegmentFile { number: self.number, path: self.path.clone(), file: copy.commit(Durability::Full)? })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::log::frame::file_header;

    #[test]
    fn an_emptied_file_is_detected_even_after_further_writes() {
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
