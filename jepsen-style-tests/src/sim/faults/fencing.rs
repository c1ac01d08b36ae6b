//! In one seed of four, the leader fences silent nodes, and an operator extends the running leases.

use raft_node::leader::fencing::confirmations;
use statemachine::Command;
use statemachine::apply::FENCING_ACTOR;

use super::schedule::Fault;
use crate::sim::coverage::FENCED;
use crate::sim::model::leader::{Waiter, cmd_of};
use crate::sim::world::World;

/// Shorter than all leases.
const FENCE_AFTER_MS: u64 = 7_000;
const EXTENDED_LEASE_MS: u64 = 25_000;

impl World {
    /// Part of the leader's duties, which have ten rounds a second.
    pub(crate) fn fence_and_extend(&mut self, at: usize, round: u64, now_ms: u64) {
        let is_due = self.setup.seed % 4 == 3 && round.is_multiple_of(10) && self.healed_at.is_none();
        let replica = &mut self.replicas[at];
        let Some(leader) = replica.leadership.as_deref_mut().filter(|_| is_due) else { return };
        let (state, term) = (replica.state.clone(), leader.term);
        for node in leader.fencing.decide(&state, &leader.keeper, &Default::default(), FENCE_AFTER_MS, now_ms).fence {
            let agent = self.machines.iter().position(|machine| machine.name == state.node_name(node));
            let Some(agent) = agent.filter(|_| self.has_quorum(at, term)) else { continue };
            self.inject(Fault::Reboot { agent, for_ms: 3_000 });
            // The program fails for a suspended machine.
            if !self.machines[agent].up {
                self.sometimes.hit(FENCED);
                for command in confirmations(&state, node) {
                    self.enter(at, cmd_of(FENCING_ACTOR, command), Waiter::Duty);
                }
            }
        }
        if round == 100 {
            let tokens = state.leases.iter().map(|(token, _)| *token).collect();
            self.enter(
                at,
                cmd_of("operator", Command::ExtendLeases { tokens, ttl_ms: EXTENDED_LEASE_MS }),
                Waiter::Duty,
            );
        }
    }
}
