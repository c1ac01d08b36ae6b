//! Test support for clusters of real processes, shared by the CLI tests and the fault runs.
//!
//! Callers build the commands, since they differ in binaries, networks and disks. This crate runs them, observes the
//! cluster and cleans up.

pub mod data_dir;
pub mod http;
mod observer;
pub mod process;
pub mod wait;

pub use observer::Observer;
