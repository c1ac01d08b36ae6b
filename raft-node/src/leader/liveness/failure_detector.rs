//! Detects dead nodes: tracks each node's last heartbeat in this term, and which nodes are silent.
//!
//! The planner needs the silent nodes after each entry, and node listings for each page, so the result is cached. Only
//! nodes that sent a heartbeat or changed are re-evaluated, until the first of the others could have timed out.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};

use statemachine::collections::table::Table;
use statemachine::record::{Node, Versioned};
use statemachine::{NodeId, State};

use super::HEARTBEAT_TIMEOUT_MS;

/// Times are ms of the leader's own monotonic clock.
#[derive(Clone, Debug, Default)]
pub(super) struct FailureDetector {
    last: BTreeMap<NodeId, LastHeartbeat>,
    kept: RefCell<Option<SilenceCache>>,
}

#[derive(Clone, Copy, Debug)]
struct LastHeartbeat {
    epoch: u64,
    at_ms: u64,
    /// Whether a heartbeat arrived in this term. Otherwise `at_ms` only marks the start of the node's lease TTLs.
    is_received: bool,
}

#[derive(Clone, Debug)]
struct SilenceCache {
    /// The node table that the cache reflects. The cache is valid from `from_ms` through `until_ms`.
    nodes: Table<NodeId, Versioned<Node>>,
    from_ms: u64,
    until_ms: u64,
    /// Nodes to re-evaluate.
    stale: BTreeSet<NodeId>,
    silent_nodes: BTreeSet<NodeId>,
    unusable: BTreeSet<NodeId>,
}

impl LastHeartbeat {
    fn holds_until_ms(&self) -> u64 {
        self.at_ms.saturating_add(HEARTBEAT_TIMEOUT_MS)
    }

    fn holds(&self, epoch: u64, now_ms: u64) -> bool {
        self.epoch == epoch && now_ms <= self.holds_until_ms()
    }
}

impl FailureDetector {
    /// Records a heartbeat. Returns whether the node was unusable before.
    pub(super) fn record_heartbeat(&mut self, node: NodeId, epoch: u64, at_ms: u64) -> bool {
        let before = self.note(node, LastHeartbeat { epoch, at_ms, is_received: true });
        !before.is_some_and(|last| last.is_received && last.holds(epoch, at_ms))
    }

    /// The time from which the node's lease TTLs count: its last heartbeat, or else the first call of this method.
    pub(super) fn count_from(&mut self, node: NodeId, epoch: u64, now_ms: u64) -> u64 {
        self.last_ms(node).unwrap_or_else(|| {
            self.note(node, LastHeartbeat { epoch, at_ms: now_ms, is_received: false });
            now_ms
        })
    }

    fn note(&mut self, node: NodeId, last: LastHeartbeat) -> Option<LastHeartbeat> {
        if let Some(kept) = self.kept.get_mut() {
            kept.stale.insert(node);
        }
        self.last.insert(node, last)
    }

    pub(super) fn last_ms(&self, node: NodeId) -> Option<u64> {
        self.last.get(&node).map(|last| last.at_ms)
    }

    #[cfg(test)]
    fn is_silent(&self, node: NodeId, epoch: u64, now_ms: u64) -> bool {
        !self.last.get(&node).is_some_and(|last| last.holds(epoch, now_ms))
    }

    pub(super) fn silent_nodes(&self, state: &State, now_ms: u64) -> BTreeSet<NodeId> {
        self.silence(state, now_ms).silent_nodes.clone()
    }

    pub(super) fn unusable(&self, state: &State, now_ms: u64) -> BTreeSet<NodeId> {
        self.silence(state, now_ms).unusable.clone()
    }

    fn silence(&self, state: &State, now_ms: u64) -> RefMut<'_, SilenceCache> {
        RefMut::map(self.kept.borrow_mut(), |kept| {
            kept.take_if(|silence| !(silence.from_ms..=silence.until_ms).contains(&now_ms));
            let silence = kept.get_or_insert_with(SilenceCache::of_no_machines);
            let before = std::mem::replace(&mut silence.nodes, state.nodes.clone());
            let heard = std::mem::take(&mut silence.stale);
            for node in state.nodes.changed_since(&before).chain(&heard) {
                silence.judge(*node, self.last.get(node), now_ms);
            }
            silence
        })
    }
}

impl SilenceCache {
    fn of_no_machines() -> Self {
        let (stale, silent_nodes, unusable) = Default::default();
        Self { nodes: Table::default(), from_ms: 0, until_ms: u64::MAX, stale, silent_nodes, unusable }
    }

    fn judge(&mut self, node: NodeId, last: Option<&LastHeartbeat>, now_ms: u64) {
        self.silent_nodes.remove(&node);
        self.unusable.remove(&node);
        let Some(record) = self.nodes.get(&node) else { return };
        let heard = last.filter(|last| last.holds(record.value.epoch, now_ms));
        if let Some(last) = heard {
            self.until_ms = self.until_ms.min(last.holds_until_ms());
        } else {
            self.from_ms = now_ms;
            self.silent_nodes.insert(node);
        }
        if !heard.is_some_and(|last| last.is_received) {
            self.unusable.insert(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::leader::world::{World, new_node};

    fn walked(detector: &FailureDetector, state: &State, now_ms: u64) -> [BTreeSet<NodeId>; 2] {
        let nodes = || state.nodes.iter().map(|(id, node)| (*id, node.value.epoch));
        let is_silent = |(id, epoch): &(NodeId, u64)| detector.is_silent(*id, *epoch, now_ms);
        let is_unusable = |node: &(NodeId, u64)| is_silent(node) || !detector.last[&node.0].is_received;
        [
            nodes().filter(is_silent).map(|node| node.0).collect(),
            nodes().filter(is_unusable).map(|node| node.0).collect(),
        ]
    }

    /// Callers pass clones of the state, so an older state may follow a newer one.
    #[test]
    fn cached_silent_nodes_match_a_full_scan() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut world, mut detector, mut now_ms) = (World::new(), FailureDetector::default(), 0u64);
            let (mut known, mut states) = (Vec::new(), vec![world.state.clone()]);
            for _ in 0..400 {
                match random.random_range(0..20) {
                    _ if known.is_empty() => known.push(world.register(new_node("n1", 1, 1))),
                    0 => {
                        let number = random.random_range(1..6);
                        known.push(world.register(new_node(&format!("n{number}"), number, 1)));
                        states.push(world.state.clone());
                    }
                    1 => now_ms = now_ms.saturating_sub(HEARTBEAT_TIMEOUT_MS / 4),
                    2..7 => now_ms += [1, HEARTBEAT_TIMEOUT_MS / 4, HEARTBEAT_TIMEOUT_MS][random.random_range(0..3)],
                    step => {
                        let (node, epoch) = known[known.len() - 1 - random.random_range(0..known.len().min(5))];
                        match step {
                            7 => drop(detector.count_from(node, epoch, now_ms)),
                            _ => drop(detector.record_heartbeat(node, epoch, now_ms)),
                        }
                    }
                }
                let state = &states[states.len() - 1 - random.random_range(0..states.len().min(3))];
                let kept = [detector.silent_nodes(state, now_ms), detector.unusable(state, now_ms)];
                assert_eq!(kept, walked(&detector, state, now_ms), "seed {seed} at {now_ms} ms");
            }
        }
    }

    #[test]
    fn nodes_are_not_rescanned_before_the_earliest_possible_timeout() {
        let (mut world, mut detector) = (World::new(), FailureDetector::default());
        let (node, epoch) = world.register(new_node("n1", 1, 1));
        detector.record_heartbeat(node, epoch, 5);
        assert_eq!(detector.silent_nodes(&world.state, 5), BTreeSet::new());
        // Only a re-evaluation would notice this change.
        detector.last.clear();
        assert_eq!(detector.silent_nodes(&world.state, 5 + HEARTBEAT_TIMEOUT_MS), BTreeSet::new());
        assert_eq!(detector.silent_nodes(&world.state, 6 + HEARTBEAT_TIMEOUT_MS), BTreeSet::from([node]));
    }
}
