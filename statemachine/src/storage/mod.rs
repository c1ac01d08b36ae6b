//! Everything on disk except the replicated log, which raft-node owns: the encoding of records (`codec`), the digest of
//! a state (`digest`), the image in sled (`image`), snapshot files (`snapshot`), and loading a state at the start
//! (`recovery`). The only I/O of this crate.

mod blocks;
pub mod codec;
mod digest;
mod error;
mod events;
#[cfg(test)]
mod golden;
mod history;
mod history_format;
mod image;
mod pages;
mod recovery;
mod repair;
mod restore;
mod rows;
mod sled_store;
pub mod snapshot;

pub use codec::CodecError;
pub use error::{Cause, StorageError};
pub use history::Window;
pub use history_format::{HistoryKey, hash_and_size};
pub use image::{
    FLUSH_INTERVAL_MS, FLUSH_THRESHOLD_RECORDS, FlushBatch, MAX_UNFLUSHED_BYTES, MAX_UNFLUSHED_RECORDS, Persisted,
    StateImage,
};
pub use recovery::{LogBounds, Recovered, Source, install, open, reopen, set_snapshots_aside, snapshots_dir};
pub use repair::{Copies, canonical_row, copies_in_snapshots};
pub use restore::{RestoreOptions, restore_backup, within_minute};
pub use snapshot::{Incoming, Snapshot, SnapshotId};
