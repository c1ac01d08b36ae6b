//! The client commands, by subject. Each has its arguments and a `run` function; the `cli` package dispatches to them.

pub mod access;
pub mod cluster;
pub mod coordination;
pub mod diagnostics;
pub mod federation;
pub mod jobs;
pub mod nodes;
pub mod scheduler;
pub mod services;
pub mod status;
