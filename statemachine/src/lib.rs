//! The state that all replicas of an Ares cluster share, and the rules that change it.
//!
//! The leader puts clients' commands into entries of the Raft log ([`command::Entry`]). Each replica applies them in
//! log order with [`State::apply`] and so reaches the same [`State`]: `record` holds its records, `apply` has one file
//! per command, `keyspace` shows it as etcd-like keys, and `storage` keeps it on disk.
//!
//! Only `storage` does I/O. Time and randomness come with each entry, never from the replica itself.

#![deny(unsafe_code)]

pub mod account;
pub mod apply;
pub mod array;
mod attached;
pub mod audit;
pub mod borrowed;
pub mod check;
mod clock_skew;
pub mod command;
mod ctx;
pub mod cut;
pub mod domain;
mod encoding;
pub mod event;
pub mod exclusion;
pub mod federation;
pub mod fit;
pub mod id;
mod index;
pub mod invitation;
pub mod keyspace;
pub mod kins;
mod lacks;
mod lease;
pub mod ledger;
pub mod license;
pub mod loans;
pub mod machine_keys;
pub mod mail;
mod needs;
pub mod people;
pub mod preemption;
mod probation;
pub mod record;
pub mod reservation;
mod retry;
pub mod ring;
pub mod runs;
pub mod selector;
pub mod settings;
#[allow(unsafe_code)]
mod sharing;
pub mod sight;
mod spans;
pub mod state;
pub mod storage;
pub mod table;
pub mod text;
mod transition;
mod turns;
mod unbegun;
pub mod user_keys;
pub mod view;

pub use apply::{LEVEL, RELEASED, REMOVED, TooNew};
pub use check::Violation;
pub use command::{Cmd, Code, Command, Entry, Outcome, Rejection, Reply};
pub use event::{Change, Compacted, Event};
pub use id::*;
pub use lease::clip;
pub use record::spec;
pub use state::State;
