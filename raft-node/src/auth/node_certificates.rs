//! Authenticates nodes in a secure cluster. A certificate lets a node act only for itself, until it is removed.

use std::collections::BTreeSet;

use proto::{error, reason, v1};
use statemachine::{JobId, MachineKey, NodeId, State, Token};
use tonic::{Request, Status};
use trust::PeerInfo;

use super::authenticate::PresentedCredentials;

/// The machine that sent a request. Services read it from the request's extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallingMachine {
    pub(crate) key: MachineKey,
    /// Whether the machine presented the cluster's join token.
    pub(crate) has_join_token: bool,
}

impl CallingMachine {
    /// In an open cluster every agent has passed the join token check.
    const OF_OPEN_CLUSTER: Self = Self { key: MachineKey::NONE, has_join_token: true };

    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        request.extensions().get().copied().unwrap_or(Self::OF_OPEN_CLUSTER)
    }

    /// Identifies the calling machine in a secure cluster. Rejects every request from a removed machine.
    pub(crate) fn authenticate(
        peer: Option<&PeerInfo>,
        credentials: &PresentedCredentials,
        state: &State,
    ) -> Result<Self, Status> {
        let removed = |key: Option<[u8; 32]>| state.removed_machines.get(&MachineKey(key?));
        if let Some(machine) = removed(credentials.key) {
            return Err(error::refusal(reason::MACHINE_REMOVED, machine.rejection_message()));
        }
        if was_removed(peer, state) {
            // This reason makes the client try another replica.
            return Err(error::refusal(reason::STOPPING, "the replica that forwarded this request was removed"));
        }
        let key = credentials.key.map_or(MachineKey::NONE, MachineKey);
        Ok(Self { key, has_join_token: credentials.join_token == Some(true) })
    }

    /// The `Reregister` response to send if `node` belongs to another machine.
    pub(crate) fn corrected(&self, state: &State, node: NodeId, epoch: u64) -> Option<v1::Reregister> {
        let known = &state.nodes.get(&node)?.value;
        (known.key != self.key).then(|| v1::Reregister {
            superseded: known.epoch > epoch,
            reason: format!("the name {:?} belongs to another machine", known.name),
        })
    }

    /// Rejects a request about another machine's node.
    pub(crate) fn check(&self, state: &State, node: NodeId) -> Result<(), Status> {
        let wrong = self.corrected(state, node, 0);
        wrong.map_or(Ok(()), |wrong| Err(error::refusal(reason::EPOCH_STALE, wrong.reason)))
    }

    /// Whether the lease is placed on this machine. Always true for a machine without a key.
    pub(crate) fn holds(&self, state: &State, token: Token) -> bool {
        let alloc = || state.allocs.get(state.index.node_by_key.get(&self.key)?);
        self.key == MachineKey::NONE || alloc().is_some_and(|alloc| alloc.leases.binary_search(&token).is_ok())
    }

    /// The jobs whose commands and variables the machine may read: those that are placed there. `None`: all.
    pub(crate) fn jobs(&self, state: &State) -> Option<BTreeSet<JobId>> {
        if self.key == MachineKey::NONE {
            return None;
        }
        let alloc = state.index.node_by_key.get(&self.key).and_then(|node| state.allocs.get(node));
        let leases = alloc.into_iter().flat_map(|alloc| &alloc.leases).filter_map(|token| state.leases.get(token));
        Some(leases.map(|lease| lease.value.task.job).collect())
    }
}

/// Whether the machine at the other end of the connection was removed from the cluster.
pub(crate) fn was_removed(peer: Option<&PeerInfo>, state: &State) -> bool {
    peer.and_then(|peer| peer.key).is_some_and(|key| state.removed_machines.contains(&MachineKey(key)))
}
