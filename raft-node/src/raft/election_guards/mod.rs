//! Additions to openraft's elections. The election timeouts are in `raft::openraft_config`.

pub mod copy_guard;
pub mod slow_disks;
