//! Additions to openraft's elections and leadership checks. The election timeouts are in `raft::openraft_config`.

pub mod copy_guard;
pub mod quorum_check;
pub mod slow_disks;
