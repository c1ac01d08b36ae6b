//! Keeps the nodes of a planned start free while one of them is briefly unusable.
//!
//! A node is unusable between its agent's restart, or an election, and its next heartbeat. The planner cannot plan a
//! start on it then, and would give the other nodes that idle for a gang to later jobs. So the leader records each
//! planned start, and withholds all of its nodes from the planner until the missing one is back.

use std::collections::BTreeSet;
use std::time::Duration;

use scheduling::plan::PlannedStart;
use scheduling::queue::fair_share::is_waiting;
use statemachine::{NodeId, State, TaskKey};

/// Long enough for an agent to restart. A node that is away for longer may be dead, and should not idle the others.
const MAX_HOLD: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct HeldNodes {
    starts: Vec<RecordedStart>,
    /// The last result of [`Self::excluded`].
    excluded: BTreeSet<NodeId>,
    /// Whether some of those nodes are usable.
    withholds_usable: bool,
}

struct RecordedStart {
    task: TaskKey,
    nodes: Vec<NodeId>,
    /// Since when one of the nodes has been unusable.
    held_since: Option<Duration>,
}

impl HeldNodes {
    /// Replaces the recorded starts by those of a new plan. Held starts stay, because that plan could not contain them.
    pub(super) fn record(&mut self, planned: &[PlannedStart]) {
        self.starts.retain(|start| start.held_since.is_some());
        for start in planned {
            let nodes: Vec<NodeId> = start.parts.iter().map(|part| part.node).collect();
            // Otherwise, a node that stays away would begin a new hold each time the last one expires.
            if !nodes.iter().any(|node| self.excluded.contains(node)) {
                self.starts.push(RecordedStart { task: start.task, nodes, held_since: None });
            }
        }
    }

    /// The nodes on which nothing may start: the `unusable` ones, and those that share a planned start with them.
    pub(super) fn excluded(&mut self, state: &State, unusable: BTreeSet<NodeId>, now: Duration) -> BTreeSet<NodeId> {
        self.starts.retain_mut(|start| {
            if !start.nodes.iter().any(|node| unusable.contains(node)) {
                start.held_since = None;
                return true;
            }
            let held_since = *start.held_since.get_or_insert(now);
            now < held_since + MAX_HOLD && is_waiting(state, start.task)
        });
        let unusable_count = unusable.len();
        self.excluded = unusable;
        for start in self.starts.iter().filter(|start| start.held_since.is_some()) {
            self.excluded.extend(&start.nodes);
        }
        self.withholds_usable = self.excluded.len() > unusable_count;
        self.excluded.clone()
    }

    pub(super) fn withholds_usable(&self) -> bool {
        self.withholds_usable
    }

    pub(super) fn is_holding(&self) -> bool {
        self.starts.iter().any(|start| start.held_since.is_some())
    }
}

#[cfg(test)]
#[path = "held_nodes_tests.rs"]
mod tests;
