//! The state that all replicas of an Ares cluster share, and the rules that change it.
//!
//! The leader puts clients' commands into entries of the Raft log ([`command::Entry`]). Each replica applies them in
//! log order with [`State::apply`] and so reaches the same [`State`]: `record` holds its records, `apply` has one file
//! per command, `keyspace` shows it as etcd-like keys, and `storage` keeps it on disk. Rules that several commands or
//! the planner share are in `jobs`, `nodes`, `tenants`, `rules`, `auth` and `federation`.
//!
//! Only `storage` does I/O. Time and randomness come with each entry, never from the replica itself.

#![deny(unsafe_code)]

pub mod accounting;
pub mod apply;
pub mod audit;
pub mod auth;
pub mod collections;
pub mod command;
mod encoding;
pub mod event;
pub mod federation;
pub mod files;
pub mod id;
pub mod jobs;
pub mod keyspace;
pub mod nodes;
pub mod record;
mod replay;
pub mod rules;
pub mod services;
pub mod settings;
pub mod state;
pub mod storage;
pub mod tenants;
pub mod text;

pub use apply::{FLOOR, LEVEL, TooNew};
pub use command::{Cmd, Code, Command, Entry, Outcome, Rejection, Reply};
pub use event::{Change, Compacted, Event};
pub use id::*;
pub use record::{RELEASED, REMOVED, spec};
pub use state::State;
pub use state::violation::Violation;
pub use text::clip;
