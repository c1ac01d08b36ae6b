//! Decides which checkpoint versions are kept.

use super::silence::SILENCE_TIMEOUT_MS;
use super::{COPIES, MAX_JOBS_PER_COMMAND};
use crate::command::Command;
use crate::id::{JobId, NodeId};
use crate::record::{CheckpointSet, CheckpointVersion, Shard, ShardContent, TaskOutcome, VersionId};
use crate::state::{HOUR_MS, State};

/// How long the checkpoints of an unsuccessful job are kept for a resubmission, below level 7.
const KEEP_MS: u64 = 7 * 24 * 3_600_000;

impl State {
    /// The command that the leader should propose, if any set or hold is out of date.
    pub fn checkpoints_due(&self) -> Option<Command> {
        let is_due = |job: JobId, set: &CheckpointSet| {
            self.reconciled_checkpoints(job, set.clone()).as_ref() != Some(set)
                || self.jobs.get(&job).is_some_and(|it| it.value.holds.checkpoint != self.awaits_checkpoint(job, set))
        };
        let due = self.checkpoints.iter().filter(|(job, set)| is_due(**job, set)).map(|(job, _)| *job);
        let jobs: Vec<JobId> = due.take(MAX_JOBS_PER_COMMAND).collect();
        (!jobs.is_empty()).then_some(Command::ReconcileCheckpoints { jobs })
    }

    /// Idempotent. `None` = the set is to be removed.
    pub(crate) fn reconciled_checkpoints(&self, job: JobId, mut set: CheckpointSet) -> Option<CheckpointSet> {
        set.reject(|version| self.interruption(job, version));
        if self.meta.level >= 5 {
            set.allowed_nodes = self.node_filter(job).or(set.allowed_nodes.take());
            if let Some(body) = self.body(job) {
                set.persist = body.persistent_path();
            }
        }
        if self.meta.level >= 7
            && let Some(filter) = self.filter_of_reader(job, &set)
        {
            set.allowed_nodes = Some(filter);
        }
        if !set.uncopied.is_empty() {
            let is_copied = set.saved().any(|version| set.is_final(version) && version.copies(|_| true) > 0);
            set.uncopied.retain(|node| !is_copied && self.nodes.contains(node));
        }
        if let Some(pin) = set.pin {
            if self.age_pin(job, pin, &mut set) {
                return None;
            }
        } else if !self.may_still_run(job) {
            let ended_ms = *set.ended_ms.get_or_insert(self.meta.clock_ms);
            // A data set that is read again and again must not expire between two readers.
            if self.meta.clock_ms.saturating_sub(ended_ms) >= HOUR_MS && self.needs_versions(job) {
                set.ended_ms = Some(self.meta.clock_ms);
            }
            let ended_ms = set.ended_ms.unwrap_or(ended_ms);
            if self.has_outlived_job(job, &set, self.meta.clock_ms.saturating_sub(ended_ms)) {
                set.clear();
            }
            // The watermark is needed while the job has a record.
            if set.versions.is_empty() && set.uncopied.is_empty() && !self.jobs.contains(&set.task.0) {
                return None;
            }
        }
        // Finding it may scan all nodes, and most sets have only a durable version.
        let required = if set.versions.iter().all(|it| it.was_durable) { COPIES } else { self.required_copies(&set) };
        for version in &mut set.versions {
            version.shards.iter_mut().for_each(|shard| self.trim_shard(shard, version.is_recovered));
            // A holder that is known only from a backup may have deleted its copy.
            let is_confirmed = |node| self.serves_checkpoints(node) && set.reports.contains_key(&node);
            version.was_durable =
                version.was_durable || version.caller.is_none() && version.copies(is_confirmed) >= required;
        }
        let replicated = self.apply_retention(job, &mut set);
        for version in &mut set.versions {
            let is_allowed = |node| self.may_store(set.allowed_nodes.as_ref(), &set.user, node);
            for shard in version.shards.iter_mut().filter(|shard| shard.content.is_sealed()) {
                shard.target = if !replicated.contains(&Some(version.id)) {
                    None
                } else if self.meta.level >= 5 {
                    shard.target.filter(|node| self.can_pull(shard, *node) && is_allowed(*node))
                } else if self.counted_holders(shard, version.was_durable).count() < COPIES {
                    self.copy_target_at_level_4(job, &set.user, shard)
                } else {
                    None
                };
            }
        }
        Some(set)
    }

    /// Whether the versions of an ended job are to be deleted. A persistent directory is a result. Below level 7, its
    /// holders say when it has expired.
    fn has_outlived_job(&self, job: JobId, set: &CheckpointSet, ended_ago_ms: u64) -> bool {
        let keep_ms = if self.meta.level >= 7 { self.files_keep_ms() } else { KEEP_MS };
        if set.persist.is_empty() {
            ended_ago_ms >= keep_ms || matches!(self.ended_job(job), Some((TaskOutcome::Succeeded, _)))
        } else if self.meta.level >= 7 {
            ended_ago_ms >= keep_ms && !self.is_pinned_input(job)
        } else {
            ended_ago_ms >= keep_ms && !set.nodes().any(|node| self.nodes.contains(&node))
        }
    }

    /// Why a version in progress cannot be completed.
    fn interruption(&self, job: JobId, version: &CheckpointVersion) -> Option<String> {
        if version.is_pending_exit() {
            return self.exit_interruption(job, version);
        }
        version.caller?;
        if !self.leases.contains(&version.id.token) {
            return Some("the attempt ended during the snapshot".to_owned());
        }
        let pending = version.shards.iter().filter(|shard| shard.content == ShardContent::Pending);
        let mut peers = pending.filter_map(|shard| shard.target).filter(|node| Some(*node) != version.caller);
        peers
            .find(|node| !self.serves_checkpoints(*node))
            .map(|node| format!("{} is unreachable", self.node_name(node)))
    }

    /// Forgets removed nodes, replaced copies and old failures.
    fn trim_shard(&self, shard: &mut Shard, is_recovered: bool) {
        let is_replaced =
            !is_recovered && shard.holders.iter().filter(|node| self.serves_checkpoints(**node)).count() >= COPIES;
        shard
            .holders
            .retain(|node| if is_replaced { self.serves_checkpoints(*node) } else { self.nodes.contains(node) });
        if shard.retry_ms <= self.meta.clock_ms {
            shard.failed.clear();
        }
    }

    /// Drops superseded versions. Returns those to replicate: the last durable one, and the one in transfer.
    fn apply_retention(&self, job: JobId, set: &mut CheckpointSet) -> [Option<VersionId>; 2] {
        let id = |version: &CheckpointVersion| version.id;
        let durable = set.durable().map(id);
        let newer = || set.saved().filter(|version| Some(version.id) > durable);
        let in_transfer = self.version_in_transfer(set).map(id);
        // An attempt that has requested a version is past its restore.
        let restore =
            set.restore.as_ref().filter(|it| self.lease_of(job) == Some(it.token) && set.watermark.token < it.token);
        let kept = [
            durable,
            in_transfer,
            newer().find(|version| version.copies(|_| true) > 0).map(id),
            newer().find(|version| version.is_captured()).map(id),
            set.versions.last().map(id),
            restore.map(|restore| restore.version),
        ];
        // Holders that the backup does not list may yet report, and cannot add a version below the watermark again.
        let watermark = set.watermark;
        let may_have_been_durable = |it: &CheckpointVersion| {
            let has_holder = it.shards.iter().any(|shard| !shard.holders.is_empty());
            it.is_recovered && Some(it.id) > durable && (has_holder || it.id <= watermark)
        };
        set.versions.retain(|version| kept.contains(&Some(version.id)) || may_have_been_durable(version));
        [durable, in_transfer]
    }

    /// The oldest version after the durable one, or frequent saves would keep any transfer from finishing. One that
    /// the restore skipped comes last, because its holders may be unable to send it.
    pub fn version_in_transfer<'a>(&self, set: &'a CheckpointSet) -> Option<&'a CheckpointVersion> {
        let newer = set.saved().take_while(|version| !version.was_durable);
        newer.filter(|version| self.has_reachable_shards(version)).min_by_key(|it| (set.was_skipped(it.id), it.id))
    }

    /// Whether the version can be restored, at least once it is sealed.
    pub fn has_reachable_shards(&self, version: &CheckpointVersion) -> bool {
        version.nonempty_shards().all(|shard| shard.holders.iter().any(|node| self.serves_checkpoints(*node)))
    }

    /// The holders whose copies need no replacement.
    pub fn counted_holders(&self, shard: &Shard, was_durable: bool) -> impl Iterator<Item = NodeId> {
        let grace_ms = if was_durable { SILENCE_TIMEOUT_MS } else { 0 };
        let is_recent = move |since_ms: u64| self.meta.clock_ms < since_ms.saturating_add(grace_ms);
        shard.holders.iter().copied().filter(move |id| {
            let Some(node) = self.nodes.get(id) else { return false };
            node.value.stores_checkpoints() && node.value.unreachable_since_ms().is_none_or(is_recent)
        })
    }
}
