//! Rules that only entries below the floor follow. No running cluster uses them, but a stored log must replay as it was
//! first applied, so they never change. `tests/recorded_logs` checks that.

use crate::id::{JobId, NodeId};
use crate::nodes::network_domain::Level;
use crate::record::{Amounts, Node, NodeAdmin, Shard, Usage};
use crate::state::State;
use crate::tenants::quota::{DECAY_STEPS, decay};

/// Nodes that are compared for one copy.
const MAX_CANDIDATES: usize = 128;

impl State {
    /// The node that copies a shard. It keeps a usable target, and otherwise prefers a node that is in service, and
    /// then one in another rack. From level 5, the leader chooses.
    pub(crate) fn copy_target_at_level_4(&self, job: JobId, user: &str, shard: &Shard) -> Option<NodeId> {
        let source = *shard.holders.iter().find(|node| self.serves_checkpoints(**node))?;
        if shard.target.is_some_and(|target| self.can_copy_at_level_4(shard, target)) {
            return shard.target;
        }
        let rack = self.nodes.get(&source)?.value.domain(Level::Rack);
        let nodes = self.nodes.range(source..).chain(self.nodes.range(..source));
        let candidates = nodes.filter(|(id, _)| self.can_copy_at_level_4(shard, **id)).take(MAX_CANDIDATES);
        let best = candidates.min_by_key(|(id, node)| {
            let node = &node.value;
            let spread =
                xxhash_rust::xxh3::xxh3_64_with_seed([source.0, id.0].map(u32::to_le_bytes).as_flattened(), job.0);
            (node.lacks.contains(user), node.admin != NodeAdmin::Ready, node.domain(Level::Rack) == rack, spread)
        });
        best.map(|(id, _)| *id)
    }

    fn can_copy_at_level_4(&self, shard: &Shard, node: NodeId) -> bool {
        !shard.holders.contains(&node) && !shard.failed.contains(&node) && self.serves_checkpoints(node)
    }
}

impl Node {
    /// Any silence loses the files, until the agent registers again.
    pub(crate) fn has_files_at_level_5(&self) -> bool {
        let is_silent = self.last_outage.is_some_and(|outage| outage.until_ms.is_none() && outage.epoch == self.epoch);
        self.stores_checkpoints() && !is_silent
    }
}

impl Usage {
    /// [`Usage::at`] at level 1: a long job's use decays as if all of it had come at the job's start.
    pub(crate) fn at_level_1(mut self, now_ms: u64, used: &Amounts, half_life_ms: u64) -> Self {
        let since = now_ms.saturating_sub(self.at_ms);
        self.gpu_ms = self.gpu_ms.saturating_add(used.all_gpus().saturating_mul(since));
        self.core_ms = self.core_ms.saturating_add(u64::from(used.cores).saturating_mul(since));
        self.at_ms = self.at_ms.max(now_ms);
        let step_ms = (half_life_ms / DECAY_STEPS).max(1);
        let steps = now_ms.saturating_sub(self.decayed_ms) / step_ms;
        self.gpu_ms = decay(self.gpu_ms, steps);
        self.core_ms = decay(self.core_ms, steps);
        // The rest of a step counts towards the next one.
        self.decayed_ms = self.decayed_ms.saturating_add(steps.saturating_mul(step_ms));
        self
    }
}
