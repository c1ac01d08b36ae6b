//! Commands for scripts and running jobs: the keyspace, locks, fenced files and checkpoints.

pub mod checkpoint;
pub mod fence;
pub mod get;
pub mod lock;
pub mod watch;
