//! One segment file: its name and creation, its preallocated space, in which writes need no journal, and reading frames
//! from it. Recovery and the writer know what the frames mean.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::disk_space::{is_ample, is_full, write_zeros};
use super::frame::{self, Base, Frame, Kind};
use super::spare_segment::{self, SpareFile};
use super::{EntryId, LogError, Record};
use crate::data_dir::handle::OpenDir;

/// An open segment. Readers share it, and may use it after its name is gone from the directory.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub number: u32,
    pub path: PathBuf,
    pub file: File,
}

impl SegmentFile {
    pub(super) fn name(number: u32) -> String {
        format!("{number:012}.log")
    }

    pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
        dir.join(SegmentFile::name(number))
    }

    /// The number of the segment with this file name.
    pub(super) fn number(name: &str) -> Option<u32> {
        let digits = name.strip_suffix(".log")?;
        (digits.len() == 12).then(|| digits.parse().ok()).flatten()
    }

    pub(super) fn open(dir: &Path, number: u32) -> Result<SegmentFile, LogError> {
        let path = SegmentFile::path(dir, number);
        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(LogError::io("open", &path))?;
        Ok(SegmentFile { number, path, file })
    }
}

/// A segment, and the data that decides when it may be removed.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub file: Arc<SegmentFile>,
    /// Length of its valid frames, in bytes.
    pub len: u64,
    /// Size of the file, in bytes. In the last segment it includes preallocated zeros.
    pub size: u64,
    /// `synced` of its last frame.
    pub recorded: u64,
    /// Highest index of an entry in it.
    pub max_index: Option<u64>,
}

impl Segment {
    /// Creates a segment with its header and base frame, from the spare file if there is one. File and name are durable
    /// when this returns; after an error no file is left.
    pub(super) fn create(
        dir: &OpenDir,
        number: u32,
        purged: Option<EntryId>,
        base: Base,
        spare: Option<SpareFile>,
    ) -> io::Result<Segment> {
        let head = head(number, purged, base);
        let len = head.len() as u64;
        let name = SegmentFile::name(number);
        let (file, size) = match spare {
            Some(spare) => {
                (write_head_and_rename(dir, spare.file, &head, spare_segment::FILE, &name)?, spare.bytes.max(len))
            }
            None => (write_head_and_rename(dir, dir.create_new(&name)?, &head, &name, &name)?, len),
        };
        let file = Arc::new(SegmentFile { number, path: dir.path.join(name), file });
        Ok(Segment { file, len, size, recorded: 0, max_index: None })
    }

    /// Extends the file with zeros, if there is enough space, and syncs it. Blocks for a while.
    pub(super) fn extend(&mut self, dir: &OpenDir, size: u64) -> io::Result<()> {
        if self.size >= size || !is_ample(dir, size)? {
            return Ok(());
        }
        let file = &self.file.file;
        match write_zeros(file, self.size..size).and_then(|()| file.sync_data()) {
            Ok(()) => self.size = size,
            Err(error) if is_full(&error) => file.set_len(self.size)?,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Appends after the last frame. On error, leaves the file as it was.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let end = self.len + bytes.len() as u64;
        let file = &self.file.file;
        if let Err(error) = file.write_all_at(bytes, self.len) {
            file.set_len(self.size)?;
            write_zeros(file, self.len..self.size.min(end))?;
            return Err(error);
        }
        #[cfg(feature = "simulated")]
        super::power_cut::written(&self.file.path, self.len..end);
        self.len = end;
        self.size = self.size.max(end);
        Ok(())
    }

    /// Writes the frames from offset `from` on again, with the bytes that were read.
    pub(super) fn rewrite(&self, read: &[u8], from: u64) -> io::Result<()> {
        let Some(unproven) = read.get(from as usize..self.len as usize) else {
            return Ok(());
        };
        self.file.file.write_all_at(unproven, from)?;
        #[cfg(feature = "simulated")]
        super::power_cut::written(&self.file.path, from..self.len);
        Ok(())
    }

    /// Truncates any unused preallocated space, since a closed segment must end with its last frame.
    pub(super) fn close(&mut self) -> io::Result<()> {
        if self.size > self.len {
            self.file.file.set_len(self.len)?;
            self.file.file.sync_all()?;
            self.size = self.len;
        }
        Ok(())
    }
}

fn head(number: u32, purged: Option<EntryId>, base: Base) -> Vec<u8> {
    let mut bytes = frame::file_header().to_vec();
    let data = base.encode();
    Frame::with_optional_id(Kind::Base, 0, purged, &data).encode(number, frame::FILE_HEADER as u64, &mut bytes);
    bytes
}

/// Writes and syncs the head of the file named `from`, and only then renames it to `to`, which may be the same name.
fn write_head_and_rename(dir: &OpenDir, file: File, head: &[u8], from: &str, to: &str) -> io::Result<File> {
    let written = file.write_all_at(head, 0).and_then(|()| file.sync_data());
    let named = written.and_then(|()| dir.rename(from, to)).and_then(|()| dir.sync());
    if let Err(error) = named {
        dir.remove(from).ok();
        dir.remove(to).ok();
        return Err(error);
    }
    Ok(file)
}

/// Reads adjacent entries with few system calls.
#[derive(Default)]
pub(super) struct EntryCursor {
    segment: u32,
    start: u64,
    bytes: Bytes,
}

/// Bytes read at once: some dozens of small entries.
const READ_AHEAD: usize = 64 << 10;

impl EntryCursor {
    /// Reads entry `index`, which lies at `offset` of `from`.
    pub(super) fn read(&mut self, from: &SegmentFile, offset: u64, index: u64) -> Result<Record, LogError> {
        let prefix = self.fill(from, offset, frame::PREFIX)?;
        let len = frame::body_len(&prefix).map_or(0, |body| frame::PREFIX + body);
        let bytes = self.fill(from, offset, len)?;
        match Frame::decode(&bytes, from.number, offset) {
            Some(found) if found.kind == Kind::Entry && found.id.index == index => {
                Ok(Record { id: found.id, tag: found.tag, data: bytes.slice_ref(found.data) })
            }
            _ => Err(LogError::damaged(&from.path, offset, format!("entry {index} is not there any more"))),
        }
    }

    /// `len` bytes from `offset` on; fewer only at the end of the file.
    fn fill(&mut self, from: &SegmentFile, offset: u64, len: usize) -> Result<Bytes, LogError> {
        let end = self.start + self.bytes.len() as u64;
        if self.segment != from.number || offset < self.start || offset + len as u64 > end {
            let mut bytes = vec![0; len.max(READ_AHEAD)];
            let got = read_up_to(&from.file, &mut bytes, offset).map_err(LogError::io("read", &from.path))?;
            bytes.truncate(got);
            (self.segment, self.start, self.bytes) = (from.number, offset, bytes.into());
        }
        let at = (offset - self.start) as usize;
        Ok(self.bytes.slice(at..self.bytes.len().min(at + len)))
    }
}

fn read_up_to(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut got = 0;
    while got < bytes.len() {
        match file.read_at(&mut bytes[got..], offset + got as u64) {
            Ok(0) => break,
            Ok(n) => got += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(got)
}
