//! Invariants of managed checkpoints.

use super::MAX_VERSIONS;
use crate::record::{CheckpointVersion, Shard, ShardContent};
use crate::state::State;
use crate::state::violation::{Violation, must};

impl State {
    pub(crate) fn check_checkpoints(&self) -> Result<(), Violation> {
        for (job, set) in self.checkpoints.iter() {
            let describe = || format!("job {job} has {set:?}");
            let is_ordered = set.versions.is_sorted_by(|older, newer| older.id < newer.id);
            must(is_ordered && set.versions.len() <= MAX_VERSIONS, "checkpoints_bounded", describe)?;
            must(set.versions.iter().all(is_consistent), "checkpoints_consistent", describe)?;
            // An attempt from before a restore may have been adopted, without a grant.
            let Some(token) = self.lease_of(*job).filter(|token| !self.is_before_restore(*token)) else { continue };
            let has_earlier = set.saved().any(|it| it.id.token < token && !self.is_before_restore(it.id.token));
            let restore = self.version_restore(*job, token);
            must(restore.is_some() || !has_earlier, "checkpoint_restored", describe)?;
            let is_pinned = restore.is_none_or(|it| set.watermark.token >= token || set.get(it.version).is_some());
            must(is_pinned, "checkpoint_restored", describe)?;
        }
        for (id, _) in self.jobs.iter().filter(|(_, job)| job.value.holds.checkpoint) {
            let has_saved = self
                .checkpoints
                .get(id)
                .is_some_and(|set| set.is_unsaved || set.saved().next().or(set.pending_exit()).is_some());
            must(has_saved && self.lease_of(*id).is_none(), "checkpoint_restored", || {
                format!("job {id} is held for a checkpoint that it does not need")
            })?;
        }
        Ok(())
    }
}

fn is_consistent(version: &CheckpointVersion) -> bool {
    let is_valid = |shard: &Shard| {
        shard.target.is_none_or(|target| !shard.holders.contains(&target))
            && (shard.content != ShardContent::Pending || shard.holders.is_empty())
    };
    let is_complete = version.caller.is_none() && version.nonempty_shards().all(|shard| shard.content.is_sealed());
    version.shards.iter().all(is_valid) && (is_complete || !version.was_durable)
}
