//! Inspects files that a job names.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{Channel, Class, MAX_FRAME_BYTES, Operation};

/// Limits of one request.
pub const MAX_PATHS: usize = 1_024;
pub const MAX_TOTAL_BYTES: usize = 4 << 20;

/// The first or last bytes of a file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Span {
    Head(u64),
    Tail(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileStat {
    pub inode: u64,
    pub len: u64,
    pub modified_ns: i64,
}

impl From<Metadata> for FileStat {
    fn from(meta: Metadata) -> Self {
        let modified_ns = meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec());
        Self { inode: meta.ino(), len: meta.len(), modified_ns }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileData {
    pub stat: FileStat,
    pub offset: u64,
    /// Travels in a data frame.
    #[serde(skip)]
    pub data: Vec<u8>,
}

/// Sends one data frame per path.
#[derive(Serialize, Deserialize)]
pub struct ReadFiles(pub Vec<(PathBuf, Span)>);

impl Operation for ReadFiles {
    const NAME: &'static str = "read";
    const CLASS: Class = Class::Query;
    type Handles = ();
    type Output = Vec<Option<FileData>>;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok(())
    }

    fn run(self, (): Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        let (mut files, mut remaining) = (Vec::new(), MAX_TOTAL_BYTES);
        for (path, span) in self.0 {
            let file = read(&path, span, remaining.min(MAX_FRAME_BYTES) as u64);
            let data = file.as_ref().map(|file| file.data.as_slice()).unwrap_or_default();
            channel.send(data)?;
            remaining -= data.len();
            files.push(file);
        }
        Ok(files)
    }
}

fn read(path: &Path, span: Span, max_bytes: u64) -> Option<FileData> {
    // Opening a pipe or a device has side effects.
    path.symlink_metadata().ok().filter(Metadata::is_file)?;
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = File::options().read(true).custom_flags(flags.bits().cast_signed()).open(path).ok()?;
    let stat = FileStat::from(file.metadata().ok().filter(Metadata::is_file)?);
    let (Span::Head(length) | Span::Tail(length)) = span;
    let length = length.min(max_bytes).min(stat.len);
    let offset = if matches!(span, Span::Tail(_)) { stat.len - length } else { 0 };
    let mut data = vec![0; length as usize];
    file.read_exact_at(&mut data, offset).ok()?;
    Some(FileData { stat, offset, data })
}
