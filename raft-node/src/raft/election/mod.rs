//! Additions to openraft's elections and leadership checks.

pub mod copy_guard;
pub mod quorum_check;
pub mod slow_disks;
