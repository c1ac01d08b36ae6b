//! The replica's durable Raft log and vote: append-only segments, two vote files, and one IO thread. The engine does
//! not know openraft; [`storage`] is the thin adapter. All files in the log's directory belong to this module; the
//! replica's identity, snapshots and image belong to others.
//!
//! | file | what it is |
//! |---|---|
//! | `000000000001.log` ... | segments of 16 MiB, see `frame` |
//! | `spare` | the next segment's preallocated file, see `spare_segment` |
//! | `vote-a`, `vote-b` | two copies of the vote, see `vote` |
//! | `durable` | how far the log was synced, see `durable_offset` |
//! | `reserve` | space kept for handing over leadership on a full disk, see `disk_reserve` |
//! | `IDENTITY` | a copy of the owning replica's identity, written by `data_dir::identity` |
//!
//! # Protocol
//!
//! 1. [`Log`] applies an append, truncation or purge to the in-memory `view`, and queues it for the IO thread.
//! 2. The IO thread (`writer`) encodes the queued changes as checksummed frames, appends them to the current segment,
//!    syncs once per batch, and then runs their callbacks. Truncations and purges are appended as frames too.
//! 3. On open, `recovery` replays the frames. Each frame records how far its segment was synced when it was written, as
//!    do `durable` and the vote files. An invalid frame below such an offset, or in a closed segment, is corruption.
//!    Any other is treated as a torn write, and the log is truncated there.
//!
//! # Invariants
//!
//! - Entries have consecutive indexes, and are readable as soon as `append` returns.
//! - A change is acknowledged only after `fdatasync`. A vote is saved only after all earlier changes are durable.
//! - An acknowledged change is recovered, or the log refuses to open and names the file and offset.
//! - An entry that is known to be committed is never truncated: the log stops instead.
//! - A purge is durable before any of its segments is deleted.
//! - On a full disk, writes wait in order. A failed sync stops the log permanently, since the kernel may have dropped
//!   the data and reports that only once.

mod deleted_files;
mod disk_reserve;
mod disk_space;
mod durable_offset;
mod engine;
mod frame;
#[cfg(feature = "simulated")]
mod power_cut;
mod recovery;
mod segment;
mod shared;
mod spare_segment;
pub mod storage;
mod view;
mod vote;
mod writer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use engine::{Log, LogReader, PendingRead};
pub use frame::MAX_DATA;
#[cfg(feature = "simulated")]
pub(crate) use power_cut::exchanged;
#[cfg(feature = "simulated")]
pub(crate) use writer::SimulatedWriter;

/// Whether this file of a closed log only reserves space, and is recreated if missing.
pub(crate) fn holds_nothing(path: &Path) -> bool {
    path.ends_with(spare_segment::FILE) || path.ends_with(disk_reserve::FILE)
}

/// Identifies an entry. Entries with the same id are the same on every replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EntryId {
    pub index: u64,
    pub term: u64,
    /// The leader that proposed it.
    pub node: u64,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub id: EntryId,
    /// The kind of data, which only the caller interprets.
    pub tag: u8,
    /// At most [`MAX_DATA`] bytes.
    pub data: Bytes,
}

/// The replica that this one voted for, or follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    /// Whether a quorum granted it.
    pub committed: bool,
}

/// Which entries the log has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last entry that was purged.
    pub purged: Option<EntryId>,
    /// The last entry, or the last purged one if the log is empty.
    pub last: Option<EntryId>,
}

/// Sizes and times. Replicas use the defaults; tests use smaller values.
#[derive(Clone, Debug)]
pub struct Options {
    /// Size at which a segment is closed. If there is space, its file has this size from the start, filled with zeros.
    pub segment_bytes: u64,
    /// Size limit of the in-memory tail. Entries that are not yet durable stay there even beyond the limit.
    pub tail_bytes: usize,
    /// Disk space in reserve, so that a replica on a full disk can finish the writes that it holds.
    pub reserve_bytes: u64,
    /// How long the log must be quiet before it writes a frame that marks everything before it as durable.
    pub mark_after: Duration,
    /// How often the log checks that its files still exist.
    pub look_every: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 16 << 20,
            tail_bytes: 16 << 20,
            reserve_bytes: 16 << 20,
            mark_after: Duration::from_millis(50),
            look_every: Duration::from_secs(5),
        }
    }
}

/// Why the log could not serve a request. After any error but [`LogError::Hole`], [`LogError::TooLarge`] and
/// [`LogError::Purged`] this replica must stop.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("{path}: cannot {doing}: {source}")]
    Io { doing: &'static str, path: PathBuf, source: io::Error },

    #[error(
        "{path} is damaged at offset {offset}: {what}. Nothing was changed. Keep the directory for inspection, remove \
         this replica from the group, and let it join again with an empty directory, as a new member. Where no majority is left: ares cluster \
         recover --from-survivor"
    )]
    Damaged { path: PathBuf, offset: u64, what: String },

    #[error(
        "{path}: {what}. A replica that lost its vote could vote twice in one term, so it must not start under its old \
         id. Remove it from the group, and let it join again with an empty directory, as a new member"
    )]
    VoteLost { path: PathBuf, what: String },

    #[error("{path} has format {found}, but this version supports {known}. Use the newer version that wrote it")]
    Format { path: PathBuf, found: u32, known: u32 },

    #[error("{path} is in use by another process")]
    InUse { path: PathBuf },

    #[error(
        "entries up to {committed} are committed here, but the current leader has a different entry {other}: the \
         other replicas have lost acknowledged writes, because a disk was restored or replaced. Nothing was \
         removed here. Keep this replica's directory, which has the lost writes; then remove the replica from \
         the group, and let it join again with an empty directory, as a new member"
    )]
    Contradicted { committed: u64, other: u64 },

    #[error(
        "{path} is no longer the directory that this replica opened: it was renamed, unmounted or mounted over. \
         The replica's files are intact: put them back at this path, and start the replica again; do not remove \
         it from the group"
    )]
    Exchanged { path: PathBuf },

    #[error(
        "{path} was deleted while this replica ran. Remove the replica from the group, and let it join again with an empty directory, as a \
         new member. Where no majority is left: ares cluster recover --from-survivor"
    )]
    Deleted { path: PathBuf },

    #[error("entry {got} does not follow entry {expected}: the log must have no gaps")]
    Hole { expected: u64, got: u64 },

    #[error("entry {index} was purged; the log begins at {first}")]
    Purged { index: u64, first: u64 },

    #[error("entry {index} has {bytes} bytes, the limit is {limit}")]
    TooLarge { index: u64, bytes: usize, limit: usize },

    #[error("no space left for {path}, and the log is shutting down")]
    Full { path: PathBuf },

    #[error("the log stopped: {0}")]
    Stopped(Arc<str>),
}

impl LogError {
    fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
        move |source| LogError::Io { doing, path: path.to_owned(), source }
    }

    /// Whether the disk is full or the user's quota is exceeded.
    fn is_full(&self) -> bool {
        matches!(self, LogError::Io { source, .. } if disk_space::is_full(source))
    }

    fn damaged(path: &Path, offset: u64, what: impl Into<String>) -> LogError {
        LogError::Damaged { path: path.to_owned(), offset, what: what.into() }
    }
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> io::Error {
        let kind = match &error {
            LogError::Io { source, .. } => source.kind(),
            LogError::Damaged { .. }
            | LogError::VoteLost { .. }
            | LogError::Format { .. }
            | LogError::Contradicted { .. } => io::ErrorKind::InvalidData,
            LogError::InUse { .. } => io::ErrorKind::ResourceBusy,
            LogError::Exchanged { .. } | LogError::Deleted { .. } => io::ErrorKind::NotFound,
            LogError::Hole { .. } | LogError::Purged { .. } | LogError::TooLarge { .. } => io::ErrorKind::InvalidInput,
            LogError::Full { .. } => io::ErrorKind::StorageFull,
            LogError::Stopped(_) => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// Called once, from the IO thread, when the change is durable or has failed. Within a batch, callbacks run newest
/// first.
pub type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;
