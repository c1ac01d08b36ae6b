//! The file `durable` records after each sync how far the log is durable. It is never synced itself, so it is cheap,
//! and may lag but is never ahead. Recovery uses it to distinguish a truncated, corrupt or missing last segment from a
//! torn write. If the file is unreadable, only that check is skipped.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::data_dir::handle::OpenDir;

const FILE: &str = "durable";
const MAGIC: &[u8; 8] = b"ARESSYNC";
/// Version of the format: the date on which it was fixed.
const VERSION: u32 = 20261125;
/// Magic, version, segment u32, offset u64, crc32 of all before.
const LEN: usize = 28;

/// The position below which the log is durable; segment 0 means unknown. It only grows, since truncations and purges
/// are appended as frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DurableOffset {
    pub segment: u32,
    pub offset: u64,
}

pub(super) struct DurableOffsetFile {
    path: PathBuf,
    /// `None` if the file can't be created, as on a full disk.
    file: Option<File>,
}

impl DurableOffsetFile {
    pub(super) fn read(dir: &Path) -> Option<DurableOffset> {
        let path = dir.join(FILE);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the log's durable offset");
                return None;
            }
        };
        let known = decode(&bytes);
        if known.is_none() {
            tracing::warn!(path = %path.display(), "the log's durable offset is corrupt");
        }
        known
    }

    pub(super) fn open(dir: &OpenDir) -> DurableOffsetFile {
        DurableOffsetFile { path: dir.path.join(FILE), file: dir.open_or_create(FILE).ok() }
    }

    pub(super) fn is_gone(&self, dir: &OpenDir) -> bool {
        self.file.as_ref().is_some_and(|file| dir.has_lost(FILE, file))
    }

    pub(super) fn record(&self, known: DurableOffset) {
        let written = self.file.as_ref().map_or(Ok(()), |file| file.write_all_at(&encode(known), 0));
        if let Err(error) = written {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the log's durable offset");
        }
    }
}

fn encode(known: DurableOffset) -> [u8; LEN] {
    let mut out = [0; LEN];
    out[..8].copy_from_slice(MAGIC);
    out[8..12].copy_from_slice(&VERSION.to_le_bytes());
    out[12..16].copy_from_slice(&known.segment.to_le_bytes());
    out[16..24].copy_from_slice(&known.offset.to_le_bytes());
    let crc = crc32fast::hash(&out[..24]);
    out[24..].copy_from_slice(&crc.to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> Option<DurableOffset> {
    let bytes: &[u8; LEN] = bytes.try_into().ok()?;
    let half = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    if &bytes[..8] != MAGIC || half(8) != VERSION || half(24) != crc32fast::hash(&bytes[..24]) {
        return None;
    }
    Some(DurableOffset {
        segment: half(12),
        offset: u64::from_le_bytes(bytes[16..24].try_into().expect("eight bytes")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_durable_offset_encoding_is_stable() {
        let known = DurableOffset { segment: 3, offset: 500 };
        let bytes = encode(known);
        let hex = hex::encode(bytes);
        assert_eq!(hex, "4152455353594e430529350103000000f4010000000000000e84ed23");
        assert_eq!(decode(&bytes), Some(known));
        assert_eq!(decode(&bytes[1..]), None);
    }
}
