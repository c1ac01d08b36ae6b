//! Decides which silent nodes to fence. Pure: the caller passes the time and runs the program.

use std::collections::BTreeMap;

use proto::client::Jitter;
use statemachine::{NodeId, State};

use crate::leader::liveness::HEARTBEAT_TIMEOUT_MS;
use crate::leader::liveness::lease_expiry::LeaseTracker;

/// A call takes at most this long, and a node's next call begins no sooner.
pub const CALL_TIMEOUT_MS: u64 = 60_000;
/// Failures and fenced nodes are counted over this period.
const WINDOW_MS: u64 = 600_000;
/// One in so many nodes may fail, or be fenced, within the window; in a small cluster `MIN_LIMIT`.
const LIMIT_DIVISOR: usize = 10;
const MIN_LIMIT: usize = 2;

/// The memory of one term, by its monotonic clock.
#[derive(Debug, Default)]
pub struct Policy {
    /// Silence before this time proves nothing: the leader itself may have been cut off or frozen.
    trusted_since_ms: u64,
    last_round_ms: u64,
    last_call_ms: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub fence: Vec<NodeId>,
    /// A limit keeps a node from being fenced.
    pub is_suspended: bool,
}

impl Policy {
    /// Call this about once a second.
    pub fn decide(&mut self, state: &State, keeper: &LeaseTracker, after_ms: u64, now_ms: u64) -> Decision {
        let after_ms = after_ms.saturating_add(jitter_allowance_ms(state));
        self.last_call_ms.retain(|_, at_ms| now_ms < *at_ms + WINDOW_MS);
        let unheard = keeper.silent_nodes(state, now_ms);
        let silence_ms = |node: &NodeId| keeper.heard_ms_ago(*node, now_ms);
        // An idle node holds up no job. After a restore, an agent may just not know the new address.
        let is_busy = |node: &NodeId| {
            state.allocs.get(node).is_some_and(|alloc| !alloc.leases.is_empty() || !alloc.orphans.is_empty())
                && state.nodes.get(node).is_some_and(|node| node.value.has_registered())
        };
        let is_recent =
            |node: &NodeId| silence_ms(node).is_some_and(|ms| ms < WINDOW_MS) && !self.last_call_ms.contains_key(node);
        let failed = unheard.iter().filter(|node| is_busy(node) || is_recent(node)).count();
        let limit = (state.nodes.len() / LIMIT_DIVISOR).max(MIN_LIMIT);
        let is_isolated = failed > limit.min(state.nodes.len() - unheard.len());
        if now_ms - std::mem::replace(&mut self.last_round_ms, now_ms) > HEARTBEAT_TIMEOUT_MS || is_isolated {
            self.trusted_since_ms = now_ms;
        }
        let mut decision = Decision::default();
        for node in unheard.into_iter().filter(|node| is_busy(node) && silence_ms(node).unwrap_or(now_ms) >= after_ms) {
            let last_ms = self.last_call_ms.get(&node);
            if is_isolated || last_ms.is_none() && self.last_call_ms.len() >= limit {
                decision.is_suspended = true;
            } else if now_ms >= self.trusted_since_ms + after_ms
                && last_ms.is_none_or(|ms| now_ms > ms + CALL_TIMEOUT_MS)
            {
                self.last_call_ms.insert(node, now_ms);
                decision.fence.push(node);
            }
        }
        decision
    }
}

/// In a large cluster a healthy agent stays silent for longer: both its timeout and its delay before the next attempt grow
/// to the maximum jitter. Rounded down to the interval of decisions.
fn jitter_allowance_ms(state: &State) -> u64 {
    (2 * Jitter::max_for_nodes(state.nodes.len() as u32)).as_secs() * 1_000
}

#[cfg(test)]
mod tests {
    use statemachine::Command;

    use super::*;
    use crate::leader::world::{World, machine, one_gpu};

    /// The seconds and nodes of all calls. Nodes 1 to 5 are busy, and 6 is idle.
    fn calls(
        seconds: impl Iterator<Item = u64>,
        succeeds: bool,
        is_silent: impl Fn(u64, u32) -> bool,
    ) -> Vec<(u64, u32)> {
        let mut world = World::new();
        for n in 1..=6 {
            let (node, _) = world.register(machine(&format!("n{n}"), n, 1));
            let job = world.submit(one_gpu());
            assert!(n == 6 || world.place(job, &[node]).is_ok());
        }
        let (mut keeper, mut policy, mut calls) = (LeaseTracker::new(&world.state, 0), Policy::default(), Vec::new());
        for second in seconds {
            for node in (1..=6).filter(|node| !is_silent(second, *node)) {
                keeper.record_heartbeat(&world.state, NodeId(node), 1, second * 1_000);
            }
            for node in policy.decide(&world.state, &keeper, 45_000, second * 1_000).fence {
                calls.push((second, node.0));
                if succeeds {
                    let tokens = world.state.allocs.get(&node).unwrap().leases.clone();
                    world.run(Command::NodeSilent { node, epoch: 1, tokens });
                }
            }
        }
        calls
    }

    #[test]
    fn a_busy_node_is_fenced_after_its_silence_until_a_call_succeeds() {
        let dead = |second, node| second > 10 && node >= 5;
        assert_eq!(calls(0..150, true, dead), [(55, 5)]);
        assert_eq!(calls(0..150, false, dead), [(55, 5), (116, 5)]);
        assert_eq!(calls(0..150, true, |second, node| dead(second, node) && second < 55), []);
    }

    #[test]
    fn a_leader_that_was_isolated_or_frozen_waits_for_stragglers() {
        assert_eq!(calls(0..300, true, |second, node| (10..100 + 8 * u64::from(node)).contains(&second)), []);
        assert_eq!(calls((0..10).chain(100..300), true, |second, node| node == 1 && (10..130).contains(&second)), []);
    }

    #[test]
    fn a_large_cluster_allows_for_the_jitter_of_its_agents() {
        let mut world = World::new();
        let (silent, _) = world.register(machine("n1", 1, 1));
        let job = world.submit(one_gpu());
        world.place(job, &[silent]).unwrap();
        let (mut state, others) = (world.state.clone(), (2..=2_000).map(NodeId));
        for node in others.clone() {
            state.nodes.insert(node, world.state.nodes.get(&silent).unwrap().clone());
        }
        let (mut tracker, mut policy) = (LeaseTracker::new(&state, 0), Policy::default());
        let fenced_at = (0..20).find(|second| {
            for node in others.clone() {
                tracker.record_heartbeat(&state, node, 1, second * 1_000);
            }
            policy.decide(&state, &tracker, 10_000, second * 1_000).fence == [silent]
        });
        assert_eq!(fenced_at, Some(12));
    }

    #[test]
    fn many_nodes_are_fenced_neither_at_once_nor_in_a_row() {
        assert_eq!(calls(0..900, true, |second, node| second > 10 && node <= 3), []);
        let in_a_row = |second, node| node <= 3 && second > 100 * u64::from(node);
        assert_eq!(calls(0..900, true, in_a_row), [(145, 1), (245, 2), (745, 3)]);
    }
}
