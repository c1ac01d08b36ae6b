//! The types with which openraft is instantiated.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use statemachine::Outcome;

/// A finished snapshot on this machine, which openraft passes from the state machine to the network.
pub use statemachine::storage::Snapshot as SnapshotFiles;

/// An encoded [`statemachine::Entry`]. The proposer encodes it once; the log, the followers and apply share the bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload(pub Bytes);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The result of applying one entry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ApplyReply {
    /// One for each command of the entry, in order.
    pub outcomes: Vec<Outcome>,
    /// The keyspace's revision after the entry.
    pub revision: u64,
}

/// A replica's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Raft's own port, `host:port`.
    pub peer_addr: String,
    /// The port for clients and agents, `host:port`.
    pub api_addr: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (raft {})", self.api_addr, self.peer_addr)
    }
}

openraft::declare_raft_types!(
    /// Ares' instance of openraft.
    pub TypeConfig:
        D = Payload,
        R = ApplyReply,
        NodeId = u64,
        Node = Peer,
);

/// Identifies a leader: its term and replica.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub type LogId = openraft::LogId<LeaderId>;
pub type Vote = openraft::Vote<LeaderId>;
pub type EntryPayload = openraft::EntryPayload<Payload, Membership>;
pub type Entry = openraft::Entry<LeaderId, EntryPayload>;
pub type Membership = openraft::Membership<u64, Peer>;
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotFiles>;

pub fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term, node_id: leader }, index }
}
