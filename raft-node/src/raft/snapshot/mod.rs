//! Building, transferring and fetching snapshots.

pub mod build;
pub mod fetch;
pub mod transfer;
