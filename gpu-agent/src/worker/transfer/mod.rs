//! Copies directory trees, for [`crate::agent::files::trees`]. A tree travels as an uncompressed tar archive. The archive is
//! deterministic, so a copy has the digest of its original. Stored digests depend on its exact bytes.

mod conflict;
mod file_time;
mod index;
mod merge;
mod pack;
mod persist;
mod prune;
mod receive;
mod restore;
mod results;
mod save_version;
mod selection;
mod shared;
mod source;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::sys::disk_space::{DiskSpace, Shortage};
pub use conflict::MarkOwn;
pub(crate) use index::FILE as INDEX_FILE;
pub use merge::{Merge, Strategy};
pub use pack::{Checksum, Holes, Pack, Packed};
pub(super) use persist::unchanged_files;
pub use persist::{
    Activity, Assemble, Assembly, BackgroundCapture, Capture, Captured, CatalogChecksum, FREEZE, FindMissing, Layout,
    Moment, Probe, THAW, Tolerance, Wanted,
};
pub use prune::{FindUnsaved, Prune};
pub use receive::{Purpose, Receive};
pub use save_version::SaveVersion;
pub(super) use selection::is_reserved;
pub use shared::{MakeMountPoints, MountPoint, PrepareShared};
pub use source::Source;

const CHUNK_BYTES: usize = super::MAX_FRAME_BYTES;
/// Files, directories and links of one tree.
const MAX_ENTRIES: u64 = 1_000_000;
/// In one lookup, as in Linux.
const MAX_LINKS: u32 = 40;
/// What a directory, link or small file adds to the size of a tree.
const MIN_ENTRY_BYTES: u64 = 4096;

pub type Digest = [u8; 32];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub bytes: u64,
    pub digest: Digest,
}

/// Fails with `ENOSPC` well before writing `bytes` would take the node out of service.
fn check_space(dir: &Path, bytes: u64) -> io::Result<()> {
    let space = DiskSpace::at(dir)?;
    let afterwards = DiskSpace { free: space.free.saturating_sub(bytes), ..space };
    let is_short = [Shortage::Room, Shortage::Inodes].into_iter().any(|kind| afterwards.shortage(Some(kind)).is_some());
    if is_short { Err(Errno::NOSPC.into()) } else { Ok(()) }
}
