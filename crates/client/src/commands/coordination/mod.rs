//! Commands for scripts and running jobs: the keyspace, locks, fenced files and checkpoints.

pub mod checkpoint;
mod checkpoint_files;
pub mod fence;
pub mod get;
pub mod lock;
pub mod watch;
