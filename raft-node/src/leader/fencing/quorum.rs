//! Whether the replicas keep their quorum when nodes are powered off. A replica runs on the node whose boot ID it shares.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::record::Node;
use statemachine::{NodeId, State};

/// The replicas as the leader sees them, by ID. The default has none to protect.
#[derive(Clone, Debug, Default)]
pub struct Quorum {
    pub leader: u64,
    /// Agents reach the leader at a loopback address.
    pub is_loopback: bool,
    /// The voter sets that each need a majority. There are two during a membership change.
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// The replicas that respond, including the leader, with their current and earlier boot IDs.
    /// These are empty if they are not known.
    pub alive: BTreeMap<u64, Vec<[u8; 16]>>,
}

impl Quorum {
    /// Whether a quorum remains without the nodes in `off`. A replica whose node is unknown may be on any of them.
    pub(super) fn survives(&self, state: &State, off: &BTreeSet<NodeId>) -> bool {
        let off_boots: Vec<_> =
            off.iter().filter_map(|id| state.nodes.get(id)).map(|node| node.value.boot_id).collect();
        let is_single_host = self.is_single_host(state);
        self.voter_sets.iter().all(|voters| {
            let mut safe = 0;
            let mut unknown = 0usize;
            for (id, own_boots) in self.alive.iter().filter(|(id, _)| voters.contains(id)) {
                // On a single host, boot IDs tell nothing. Only the leader is known to outlive the call.
                if own_boots.is_empty() || is_single_host && *id != self.leader {
                    unknown += 1;
                } else if is_single_host || !own_boots.iter().any(|boot| off_boots.contains(boot)) {
                    safe += 1;
                }
            }
            safe + unknown.saturating_sub(off.len()) > voters.len() / 2
        })
    }

    pub(super) fn has_leader_on(&self, state: &State, node: &Node) -> bool {
        self.shares_leader_boot(node) && !self.is_single_host(state)
    }

    /// There are several nodes, and all are processes or containers on the leader's host, as in a trial. The fence program
    /// then stops less than the host, so boot IDs show neither what it stops nor whether it did.
    pub(super) fn is_single_host(&self, state: &State) -> bool {
        let mut nodes = state.nodes.iter().map(|(_, node)| &node.value);
        // A renamed node has two records.
        state.nodes.iter().all(|(_, node)| self.is_loopback || self.shares_leader_boot(&node.value))
            && nodes.next().is_some_and(|first| nodes.any(|node| node.machine_id != first.machine_id))
    }

    fn shares_leader_boot(&self, node: &Node) -> bool {
        self.alive.get(&self.leader).is_some_and(|boots| boots.contains(&node.boot_id))
    }
}
