//! The openraft instance: its types, settings, network and state machine, and the tasks that keep a replica in its
//! group.

pub mod acquaintance;
pub mod adapter;
pub mod ballot;
mod bell;
pub mod book;
pub mod build;
mod commits;
pub mod copy;
pub mod fetch;
pub mod image;
pub mod machine;
pub mod made;
pub mod mark;
pub mod mend;
pub mod narrow;
pub mod network;
pub mod parts;
pub mod pool;
mod replay;
pub mod roll_call;
pub mod service;
pub mod settings;
pub mod shut;
pub mod types;
pub mod upkeep;
pub mod wire;

/// Ares' handle to openraft.
pub type Raft = openraft::Raft<types::TypeConfig, adapter::StateMachine>;
