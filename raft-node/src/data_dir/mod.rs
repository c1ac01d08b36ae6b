//! A replica's data directory: its lock, identity and metadata files.

pub(crate) mod boots;
pub(crate) mod copy_detection;
pub(crate) mod handle;
mod hard_links;
pub mod identity;
pub(crate) mod members_file;
pub(crate) mod metadata_files;

pub(crate) const IDENTITY: &str = "IDENTITY";
pub const IMAGE_DIR: &str = "image";
pub const SNAPSHOT_DIR: &str = "snapshots";
/// The log's subdirectory in the directory of a replica.
pub const LOG_DIR: &str = "log";
