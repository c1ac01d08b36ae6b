//! The vote, in two files with checksums. Both are written and synced, one after the other, before any answer. So one
//! bad copy is either an unfinished write that was never acknowledged, or damage beside an equal copy: the good one
//! counts. The files are overwritten in place, which needs no space, so a replica on a full disk can still save a vote.
//!
//! The files are created, without a vote, before the first segment. So a log without them has lost its vote.
//!
//! Each copy also records how far the log was durable when the vote was saved. Unlike the file `durable`, this is
//! synced: a log that ends before that point has lost entries, even if `durable` is lost too.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use vocabulary::log_event::DAMAGED_FILE;

use super::durable_offset::DurableOffset;
use super::{LogError, Vote};
use crate::data_dir::handle::OpenDir;

const NAMES: [&str; 2] = ["vote-a", "vote-b"];
const MAGIC: &[u8; 8] = b"ARESVOTE";
/// Version of the format: the date on which it was fixed.
const VERSION: u32 = 20261126;
/// Magic, version, has a vote u8, committed u8, term u64, node u64, durable segment u32 and offset u64, crc32 of all
/// before.
const LEN: usize = 46;

#[derive(Debug)]
pub(super) struct VoteFiles {
    copies: [(PathBuf, File); 2],
}

/// The state of the copies on disk.
pub(super) enum StoredVote {
    /// At least one copy is good: its vote, and how far the log was durable.
    Vote(Option<Vote>, DurableOffset),
    /// No copy is good, and at most one was ever written: the first start did not finish.
    Blank,
    /// Both copies were written and both are bad.
    Bad,
}

impl VoteFiles {
    /// Reads the copies in `dir`; changes nothing.
    pub(super) fn inspect(dir: &Path) -> Result<StoredVote, LogError> {
        let mut written = 0;
        let mut good = Vec::new();
        for name in NAMES {
            let path = dir.join(name);
            let bytes = match std::fs::read(&path) {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(LogError::io("read", &path)(error)),
            };
            written += usize::from(!bytes.is_empty());
            match decode(&bytes) {
                Some((VERSION, vote, known)) => good.push((vote, known)),
                Some((found, ..)) => return Err(LogError::Format { path, found, known: VERSION }),
                None => {
                    tracing::warn!(event = DAMAGED_FILE, path = %path.display(), "one of the two Raft vote files is unreadable");
                }
            }
        }
        Ok(match good.into_iter().max() {
            Some((vote, known)) => StoredVote::Vote(vote, known),
            None if written < NAMES.len() => StoredVote::Blank,
            None => StoredVote::Bad,
        })
    }

    /// Opens both copies, creates missing ones, and makes `vote` durable in both: what was read before may be in the
    /// page cache only.
    pub(super) fn open(dir: &OpenDir, vote: Option<Vote>, known: DurableOffset) -> Result<VoteFiles, LogError> {
        let open = |name: &str| {
            let path = dir.path.join(name);
            let file = dir.open_or_create(name).map_err(LogError::io("open", &path))?;
            Ok((path, file))
        };
        let files = VoteFiles { copies: [open(NAMES[0])?, open(NAMES[1])?] };
        files.save(vote, known)?;
        dir.sync().map_err(LogError::io("sync", &dir.path))?;
        Ok(files)
    }

    /// Whether another program deleted, replaced or emptied a copy.
    pub(super) fn is_gone(&self, dir: &OpenDir) -> bool {
        NAMES.iter().zip(&self.copies).any(|(name, (_, file))| {
            dir.has_lost(name, file) || file.metadata().is_ok_and(|meta| meta.len() < LEN as u64)
        })
    }

    /// Saves the vote in both copies. `known`: the point up to which the log is certainly durable.
    pub(super) fn save(&self, vote: Option<Vote>, known: DurableOffset) -> Result<(), LogError> {
        let bytes = encode(vote, known);
        for (path, file) in &self.copies {
            file.write_all_at(&bytes, 0).map_err(LogError::io("write", path))?;
            file.sync_data().map_err(LogError::io("sync", path))?;
        }
        Ok(())
    }
}

fn encode(vote: Option<Vote>, known: DurableOffset) -> [u8; LEN] {
    let mut out = [0; LEN];
    let Vote { term, node, committed } = vote.unwrap_or_default();
    out[..8].copy_from_slice(MAGIC);
    out[8..12].copy_from_slice(&VERSION.to_le_bytes());
    out[12] = vote.is_some() as u8;
    out[13] = committed as u8;
    out[14..22].copy_from_slice(&term.to_le_bytes());
    out[22..30].copy_from_slice(&node.to_le_bytes());
    out[30..34].copy_from_slice(&known.segment.to_le_bytes());
    out[34..42].copy_from_slice(&known.offset.to_le_bytes());
    let crc = crc32fast::hash(&out[..42]);
    out[42..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Version and contents of a copy; `None` if it is incomplete or corrupt.
fn decode(bytes: &[u8]) -> Option<(u32, Option<Vote>, DurableOffset)> {
    let bytes: &[u8; LEN] = bytes.try_into().ok()?;
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let half = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    if &bytes[..8] != MAGIC || half(42) != crc32fast::hash(&bytes[..42]) {
        return None;
    }
    let vote = Vote { term: word(14), node: word(22), committed: bytes[13] == 1 };
    let known = DurableOffset { segment: half(30), offset: word(34) };
    Some((half(8), (bytes[12] == 1).then_some(vote), known))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_vote_encoding_is_stable() {
        let vote = Some(Vote { term: 7, node: 9, committed: true });
        let known = DurableOffset { segment: 3, offset: 500 };
        let bytes = encode(vote, known);
        assert_eq!(decode(&bytes), Some((VERSION, vote, known)));
        let hex = hex::encode(bytes);
        assert_eq!(hex, "41524553564f54450629350101010700000000000000090000000000000003000000f401000000000000901026f2");
    }
}
