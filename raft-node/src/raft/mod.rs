//! The openraft instance: its types, settings, network and state machine, and the tasks that keep a replica in its
//! group.

pub mod election_guards;
pub mod election_timeout;
pub mod maintenance;
pub mod openraft_config;
pub mod snapshot;
pub mod state;
pub mod transport;
pub mod types;

/// Ares' handle to openraft.
pub type Raft = openraft::Raft<types::TypeConfig, state::adapter::StateMachine>;
