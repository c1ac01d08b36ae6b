//! What a node's silence means for its files.
//!
//! A node that is briefly silent has lost nothing. So from level 6 on, a job whose newest save is on such a node waits
//! for it, until the node is confirmed dead, removed, or silent for [`SILENCE_TIMEOUT_MS`].

use std::collections::BTreeSet;

use crate::id::{JobId, NodeId};
use crate::record::{CheckpointSet, CheckpointVersion, LastSign, Node, Outage, Shard, ShardContent};
use crate::state::State;

/// A silent node's files count as lost after this long, so that a reboot costs no save and moves no data.
pub(super) const SILENCE_TIMEOUT_MS: u64 = 300_000;

impl Node {
    pub fn current_outage(&self) -> Option<Outage> {
        self.last_outage.filter(|outage| outage.until_ms.is_none())
    }

    pub(crate) fn unreachable_since_ms(&self) -> Option<u64> {
        self.current_outage().map(|outage| outage.from_ms)
    }
}

impl State {
    /// The node's agent has just called the leader.
    pub(crate) fn note_contact(&mut self, id: NodeId) {
        self.record_sign(id, LastSign::Heard { at_ms: self.meta.clock_ms });
    }

    /// The node is said to be off. Returns whether that is news of a silent node.
    pub(crate) fn note_death(&mut self, id: NodeId) -> bool {
        self.record_sign(id, LastSign::ConfirmedDead)
    }

    fn record_sign(&mut self, id: NodeId, last_sign: LastSign) -> bool {
        if self.meta.level < 6 {
            return false;
        }
        let Some(outage) = self.nodes.get(&id).and_then(|node| node.value.current_outage()) else { return false };
        self.nodes.update(&id, |node| node.value.last_outage = Some(Outage { last_sign, ..outage }));
        outage.last_sign != last_sign
    }

    /// For how much longer jobs wait for this silent node's files. `None` if it is reachable, or they count as lost.
    fn remaining_wait_ms(&self, id: NodeId) -> Option<u64> {
        let node = &self.nodes.get(&id)?.value;
        let outage = node.current_outage().filter(|_| self.meta.level >= 6 && node.stores_checkpoints())?;
        let silent_since_ms = match outage.last_sign {
            LastSign::None => outage.from_ms,
            LastSign::Heard { at_ms } => at_ms,
            LastSign::ConfirmedDead => return None,
        };
        let remaining_ms = silent_since_ms.saturating_add(SILENCE_TIMEOUT_MS).saturating_sub(self.meta.clock_ms);
        (remaining_ms > 0).then_some(remaining_ms)
    }

    /// Whether the node is reachable, or expected back.
    pub(super) fn may_have_files(&self, id: NodeId) -> bool {
        self.serves_checkpoints(id) || self.remaining_wait_ms(id).is_some()
    }

    /// The newest version that is not lost, if some of it is only on nodes that are expected back.
    pub(super) fn awaited_version<'a>(&self, set: &'a CheckpointSet) -> Option<&'a CheckpointVersion> {
        let may_exist = |shard: &Shard| shard.holders.iter().any(|node| self.may_have_files(*node));
        let newest = set.saved().find(|version| version.nonempty_shards().all(may_exist))?;
        (!self.has_reachable_shards(newest)).then_some(newest)
    }

    /// The silent nodes that have the job's newest save, and the longest that it still waits for one of them.
    pub fn awaited_files(&self, job: JobId) -> Option<(BTreeSet<NodeId>, u64)> {
        let set = self.checkpoints.get(&job)?;
        let version = set.pending_exit().or_else(|| self.awaited_version(set))?;
        let mut nodes = BTreeSet::new();
        for shard in version.nonempty_shards() {
            if shard.content == ShardContent::Pending {
                nodes.extend(shard.target);
            } else if !shard.holders.iter().any(|node| self.serves_checkpoints(*node)) {
                nodes.extend(&shard.holders);
            }
        }
        nodes.retain(|node| self.remaining_wait_ms(*node).is_some());
        let longest_ms = nodes.iter().filter_map(|node| self.remaining_wait_ms(*node)).max()?;
        Some((nodes, longest_ms))
    }

    /// The real time at which a holder of this version last returned from an outage; 0 if none has.
    pub(super) fn last_return_ms(&self, version: &CheckpointVersion) -> u64 {
        let holders = version.shards.iter().flat_map(|shard| &shard.holders);
        let returns = holders.filter_map(|id| self.nodes.get(id)?.value.last_outage?.until_ms);
        returns.max().map_or(0, |clock_ms| clock_ms.saturating_add(self.meta.paused_ms))
    }
}
