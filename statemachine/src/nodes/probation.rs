//! A node is on probation for a week after it returns from a fault: a lease lost to silence, a reboot under running
//! ranks, or a GPU fault. The planner then prefers it for small jobs, and other nodes for large ones.

use crate::id::NodeId;
use crate::record::{Node, Probation};
use crate::state::State;

const PROBATION_PERIOD_MS: u64 = 7 * 24 * 3_600_000;

impl Node {
    pub fn is_on_probation(&self, clock_ms: u64) -> bool {
        clock_ms < self.probation.until_ms
    }
}

impl State {
    /// Starts the probation at once, since a node may recover without registering again.
    pub(crate) fn note_node_fault(&mut self, node: NodeId) {
        if self.meta.level >= 3 {
            self.start_probation(node, true);
        }
    }

    /// Restarts it at the first registration after the fault, since a repair may take longer than the probation.
    pub(crate) fn note_node_return(&mut self, node: NodeId) {
        if self.nodes.get(&node).is_some_and(|node| node.value.probation.awaits_return) {
            self.start_probation(node, false);
        }
    }

    fn start_probation(&mut self, node: NodeId, awaits_return: bool) {
        let until_ms = self.meta.clock_ms.saturating_add(PROBATION_PERIOD_MS);
        self.nodes.update(&node, |node| node.value.probation = Probation { until_ms, awaits_return });
    }
}
