//! The client commands, by subject. Each has its arguments and a `run` function; the `cli` package dispatches to them.

pub mod access;
pub mod bench;
pub mod cluster;
pub mod coordination;
pub mod federation;
pub mod jobs;
pub mod nodes;
pub mod policies;
pub mod services;
pub mod site;
pub mod status;
pub mod verify;
