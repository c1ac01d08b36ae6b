//! Decides which silences enter the nodes' history. Pure.
//!
//! A node also looks silent while its agent restarts or searches for a new leader, and to a leader that was frozen or
//! cut off. That must stop new work at once, but is no outage of the node.

use std::collections::BTreeSet;

use statemachine::{Command, NodeId, State};

use super::lease_expiry::LeaseTracker;

/// How long a recorded silence must last. It begins three heartbeats after the last one.
const CONFIRMATION_DELAY_MS: u64 = 3_000;
/// How long agents get to find a leader that is new, or was interrupted.
const RECONNECT_TIMEOUT_MS: u64 = 30_000;
/// A leader counts as interrupted if it has not run, or has had no quorum, for this long.
const INTERRUPTION_MS: u64 = 5_000;
/// Nodes per command, so that it fits into a log entry.
const MAX_CONFIRMED_NODES: usize = 4_096;

/// Lives for one term. Times are ms of the term's monotonic clock, unless called cluster time.
#[derive(Default)]
pub struct OutageMonitor {
    uninterrupted_since_ms: u64,
    last_round_ms: u64,
}

impl OutageMonitor {
    /// Call it regularly, from the start of the term.
    pub fn note_round(&mut self, now_ms: u64, quorum_silent_ms: u64) {
        if now_ms.saturating_sub(self.last_round_ms).max(quorum_silent_ms) >= INTERRUPTION_MS {
            self.uninterrupted_since_ms = now_ms;
        }
        self.last_round_ms = now_ms;
    }

    /// Reports the nodes with a lasting outage a second time, which confirms it.
    pub fn confirmations(
        &self,
        state: &State,
        tracker: &LeaseTracker,
        silent: &BTreeSet<NodeId>,
        now_ms: u64,
        cluster_now_ms: u64,
    ) -> Option<Command> {
        let uninterrupted_ms = now_ms.saturating_sub(self.uninterrupted_since_ms);
        let is_due = |id: &NodeId| {
            let Some(node) = state.nodes.get(id).map(|node| &node.value) else { return false };
            let Some(outage) = node.current_outage() else { return false };
            let lasted_ms = cluster_now_ms.saturating_sub(outage.from_ms.max(node.registered_clock_ms));
            // The start of the term stands in for the heartbeat of a node with leases, hence the strict comparison.
            let had_reconnected = tracker.heard_ms_ago(*id, now_ms).is_some_and(|ago_ms| ago_ms < uninterrupted_ms);
            !node.history.is_silent
                && lasted_ms >= CONFIRMATION_DELAY_MS
                && (had_reconnected || uninterrupted_ms >= RECONNECT_TIMEOUT_MS)
        };
        let unreachable: Vec<NodeId> = silent.iter().copied().filter(is_due).take(MAX_CONFIRMED_NODES).collect();
        (!unreachable.is_empty()).then_some(Command::RecordReachability { unreachable, reachable: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::leader::timer::reachability_changes;
    use crate::leader::world::{World, new_node, one_gpu};

    const NEVER: Range<u64> = 0..0;

    /// A node with a job.
    fn world() -> World {
        let mut world = World::new();
        let (node, _) = world.register(new_node("n1", 1, 1));
        let job = world.submit(one_gpu());
        world.place(job, &[node]).expect("it fits");
        world
    }

    /// Plays a term, in seconds: no heartbeat arrives during `silence`, and the leader does not run during `freeze`.
    fn term(world: &mut World, length: u64, silence: Range<u64>, freeze: Range<u64>) {
        let (mut tracker, mut monitor) = (LeaseTracker::new(&world.state, 0), OutageMonitor::default());
        for second in 1..length {
            world.clock_ms += 1_000;
            let now_ms = second * 1_000;
            if freeze.contains(&second) {
                continue;
            }
            if !silence.contains(&second) {
                tracker.record_heartbeat(&world.state, NodeId(1), world.epoch(NodeId(1)), now_ms);
            }
            monitor.note_round(now_ms, 0);
            let silent = tracker.silent_nodes(&world.state, now_ms);
            let changes = reachability_changes(&world.state, &silent);
            let confirmations = monitor.confirmations(&world.state, &tracker, &silent, now_ms, world.clock_ms);
            for command in changes.into_iter().chain(confirmations).filter(|_| second >= 10) {
                world.run(command);
            }
        }
    }

    fn history(world: &World) -> Vec<String> {
        world.state.audit_entries(1, "").map(|(entry, _)| entry.change).collect()
    }

    #[test]
    fn a_slow_reconnect_or_a_frozen_leader_is_no_outage() {
        for (silence, freeze) in [(0..25, NEVER), (40..48, NEVER), (40..80, 40..60)] {
            let mut world = world();
            term(&mut world, 100, silence.clone(), freeze);
            let outage = world.state.nodes.get(&NodeId(1)).and_then(|node| node.value.last_outage);
            assert!(outage.is_some() && history(&world).is_empty(), "{silence:?}: {:?}", history(&world));
        }
    }

    #[test]
    fn an_outage_is_recorded_once_however_leaders_change() {
        let lasting = (40, 0..40);
        for terms in [
            vec![(60, 20..35)],
            vec![(40, 20..40), lasting.clone(), lasting.clone(), (20, NEVER)],
            vec![(22, 20..22), lasting, (40, 0..20)],
        ] {
            let mut world = world();
            terms.iter().for_each(|(length, silence)| term(&mut world, *length, silence.clone(), NEVER));
            assert_eq!(history(&world), ["stopped responding", "responds again"], "{terms:?}");
        }
    }
}
