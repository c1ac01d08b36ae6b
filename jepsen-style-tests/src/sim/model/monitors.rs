//! Stall detection and idle reclaim: the agents' samples, and the leader's real monitors.

use proto::v1::{ActivityReport, PartActivity};
use statemachine::{Command, NodeId};

use super::leader::{Waiter, cmd_of};
use super::node::SimNode;
use crate::sim::features::Feature;
use crate::sim::world::World;

impl SimNode {
    /// A rank writes output all the time, unless it hangs.
    pub(super) fn activity(&self, now: u64) -> ActivityReport {
        let mut parts: Vec<PartActivity> = Vec::new();
        for (&(token, _), shim) in self.shims.iter().filter(|(_, shim)| shim.started) {
            let silent_ms = shim.silent_since(now).map_or(0, |since| (now - since) / 1_000);
            match parts.last_mut().filter(|part| part.token == token) {
                Some(part) => (part.ranks, part.silent_ms) = (part.ranks + 1, part.silent_ms.min(silent_ms)),
                None => parts.push(PartActivity {
                    token,
                    ranks: 1,
                    silent_ms,
                    active_seconds: shim.active_seconds(now),
                    stacks_dumped: true,
                    ..Default::default()
                }),
            }
        }
        ActivityReport { age_ms: 0, parts }
    }

    fn busy_pct(&self, slot: u8) -> u32 {
        let uses_gpu = |token: &u64| {
            self.disk.attempts.get(token).is_some_and(|dir| dir.lease.gpu_uuids.contains(&self.gpus[usize::from(slot)]))
        };
        100 * u32::from(self.shims.iter().any(|((token, _), shim)| !shim.script.is_idle && uses_gpu(token)))
    }
}

impl World {
    /// The leader runs both every two seconds.
    pub(super) fn run_monitors(&mut self, at: usize, now_ms: u64) {
        let Some(state) = self.present_state(at) else { return };
        let Some(leader) = self.replicas[at].leadership.as_deref_mut() else { return };
        let stalls = leader.stalls.due(&state, now_ms).into_iter();
        let mut commands: Vec<_> = stalls.map(|(token, change)| Command::Stall { token, change }).collect();
        if self.setup.has(Feature::IdleReclaim) {
            let silent = leader.lease_tracker.unusable(&state, now_ms);
            let warnings = leader.idle.observe(&state, |node: NodeId, slot| {
                let name = Some(state.node_name(node)).filter(|_| !silent.contains(&node))?;
                Some(self.nodes.iter().find(|sim_node| sim_node.name == name)?.busy_pct(slot))
            });
            commands.extend(leader.idle.reclaim(&state, &leader.planner.limits(), &silent).map(Command::ReclaimIdle));
            commands.extend(warnings);
        }
        for command in commands {
            self.enter(at, cmd_of(raft_node::leader::timer::ACTOR, command), Waiter::Duty);
        }
    }
}
