//! The leader fences silent nodes, and an operator extends the running leases.

use raft_node::leader::fencing::confirmations;
use raft_node::leader::fencing::quorum::Quorum;
use statemachine::Command;
use statemachine::apply::FENCING_ACTOR;
use statemachine::record::FenceStatus;
use statemachine::settings::UNLIMITED_LEASE_TTL_MS;

use super::schedule::Fault;
use crate::sim::coverage::FENCED;
use crate::sim::features::Feature;
use crate::sim::model::agent::boot_id;
use crate::sim::model::leader::{Waiter, cmd_of};
use crate::sim::world::World;

/// Shorter than all leases.
const FENCE_AFTER_MS: u64 = 7_000;

impl World {
    pub(crate) fn fence_silent_nodes(&mut self, at: usize, now_ms: u64) {
        let is_due = self.setup.has(Feature::Fencing);
        let alive = (0..self.replicas.len()).filter(|other| self.answers(at, *other, self.raft.term));
        let boot_ids = |replica: usize| match self.has_replica(replica) {
            true => (1..=self.nodes[replica].boot).map(|boot| boot_id(replica, boot)).collect(),
            false => vec![[0xff; 16]],
        };
        let quorum = Quorum {
            leader: at as u64,
            is_loopback: false,
            voter_sets: vec![(0..self.replicas.len() as u64).collect()],
            alive: alive.map(|replica| (replica as u64, boot_ids(replica))).collect(),
        };
        let replica = &mut self.replicas[at];
        let Some(leader) = replica.leadership.as_deref_mut().filter(|_| is_due) else { return };
        let (state, term) = (replica.state.clone(), leader.term);
        for node in leader.fencing.decide(&state, &leader.lease_tracker, &quorum, FENCE_AFTER_MS, now_ms).fence {
            let agent = self.machine_of(&state, node);
            let Some(agent) = agent.filter(|_| self.has_quorum(at, term)) else { continue };
            self.inject(Fault::Reboot { agent, for_ms: 3_000 });
            if 2 * self.replicas.iter().filter(|replica| replica.up).count() <= self.replicas.len() {
                self.violate("fencing_keeps_quorum", format!("n{agent} was fenced: {}", self.group()));
            }
            // The program fails for a suspended node.
            if !self.nodes[agent].up {
                self.sometimes.hit(FENCED);
                let record = state.nodes.get(&node).map(|known| Command::RecordFencing {
                    node,
                    boot_id: known.value.boot_id,
                    status: FenceStatus::Fenced { epoch: known.value.epoch },
                });
                for command in record.into_iter().chain(confirmations(&state, node)) {
                    self.enter(at, cmd_of(FENCING_ACTOR, command), Waiter::Duty);
                }
            }
        }
    }

    /// Like the API, it waits for heartbeats, and skips leases with a silent node.
    pub(crate) fn extend_leases(&mut self, at: usize, now_ms: u64) {
        let replica = &mut self.replicas[at];
        let Some(leader) = replica.leadership.as_deref_mut() else { return };
        let Some((ttl_ms, _)) = leader.extension.take_if(|(_, due_ms)| *due_ms <= now_ms) else {
            if self.setup.has(Feature::ExtendedLeases) && leader.extension.is_none() && self.rng.chance(150) {
                let ttl_ms = self.rng.pick(&[25_000, 90_000, 86_400_000, UNLIMITED_LEASE_TTL_MS]);
                leader.extension = Some((ttl_ms, now_ms + 4_000));
            }
            return;
        };
        let silent = leader.lease_tracker.unusable(&replica.state, now_ms);
        let leases = replica.state.leases.iter();
        let heard = leases.filter(|(_, lease)| !lease.value.parts.iter().any(|part| silent.contains(&part.node)));
        let tokens = heard.map(|(token, _)| *token).collect();
        self.enter(at, cmd_of("operator", Command::ExtendLeases { tokens, ttl_ms }), Waiter::Duty);
    }
}
