//! A replica's data directory: its lock, identity and metadata files.

pub(crate) mod copy_detection;
pub(crate) mod handle;
mod hard_links;
pub mod identity;
pub(crate) mod members_file;
pub(crate) mod metadata_files;
