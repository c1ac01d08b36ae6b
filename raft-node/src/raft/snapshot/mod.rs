//! Building, transferring and fetching snapshots. `raft::state` installs them.

pub mod build;
pub mod fetch;
pub mod transfer;
