//! Merges a node's report into a job's set.

use serde::{Deserialize, Serialize};
use vocabulary::checkpoint::{is_checkpoint_path, size_limit_message};

use super::MAX_VERSIONS;
use crate::apply::MAX_GANG_NODES;
use crate::encoding::extension::Extension;
use crate::id::{JobId, NodeId};
use crate::record::{CheckpointSet, CheckpointVersion, PersistTrigger, Shard, ShardContent, VersionId};
use crate::state::State;
use crate::text::clip;

/// How long a node that failed to store a shard is passed over.
const RETRY_DELAY_MS: u64 = 60_000;

/// Everything that a node has of one job's checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobReport {
    pub job: JobId,
    /// Orders the reports of one node.
    pub sequence: u64,
    /// Oldest first. A pending shard is a request for a version, and any other is a copy.
    pub shards: Vec<ShardReport>,
    /// Copies that the node could not make, by version and index.
    pub failures: Vec<(VersionId, u32, String)>,
    /// Shards that it received with the wrong digest.
    pub suspects: Vec<(VersionId, u32)>,
    /// The job has ended, and the node would not keep its results any longer. Only logs of earlier releases have it.
    #[serde(with = "Extension::<187>")]
    pub has_expired: bool,
    /// Those versions in `failures` whose files are intact, and would be lost by a restart.
    #[serde(with = "Extension::<244>")]
    pub blocks_restart: Vec<VersionId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    pub version: VersionId,
    pub index: u32,
    pub count: u32,
    pub attempt: u32,
    pub path: String,
    pub step: u64,
    pub content: ShardContent,
    /// The indexes of the version's empty shards, if the node knows them.
    pub empty_shards: Vec<u32>,
    #[serde(with = "Extension::<186>")]
    pub persist: Option<PersistTrigger>,
}

impl State {
    /// The job's set after this report; `None` = it has none.
    pub fn checkpoints_after(&self, node: NodeId, report: &JobReport) -> Option<CheckpointSet> {
        let old = self.checkpoints.get(&report.job);
        if old.is_some_and(|old| old.has_merged(node, report.sequence)) {
            return old.cloned();
        }
        let mut set = old.cloned().or_else(|| self.empty_checkpoint_set(report.job))?;
        // A version cannot be confirmed after the next attempt has chosen where to start.
        set.reject(|version| {
            let is_stale = version.caller.is_some() && version.id.token < self.newest_token(report.job);
            is_stale.then(|| "a newer attempt has started".to_owned())
        });
        for shard in &report.shards {
            self.add_version(&mut set, report.job, node, shard);
        }
        if old.is_none() && set.versions.is_empty() {
            return None;
        }
        let wanted_copies = set.wanted_copies();
        for version in &mut set.versions {
            self.merge_report(version, wanted_copies, node, report);
        }
        let is_new = |version: &CheckpointVersion| {
            version.is_captured()
                && !old.and_then(|old| old.get(version.id)).is_some_and(CheckpointVersion::is_captured)
        };
        let is_emptied = |version: &CheckpointVersion| {
            version.is_automatic() && is_new(version) && version.nonempty_shards().next().is_none()
        };
        let is_expendable = || !self.may_still_run(report.job) && !self.is_pinned_input(report.job);
        let has_expired = report.has_expired && !set.persist.is_empty() && set.nodes().any(|it| it == node);
        // An empty persistent directory needs no copy, and supersedes the earlier ones.
        if set.versions.last().is_some_and(is_emptied) || has_expired && is_expendable() {
            set.clear();
            set.warning.clear();
        }
        let awaited_exit = old.and_then(CheckpointSet::pending_exit).and_then(|version| set.get(version.id));
        let max_bytes = self.meta.settings.planning.checkpoints.max_bytes();
        set.is_unsaved |= self.meta.level >= 7
            && set.pin.is_none()
            && awaited_exit.is_some_and(|exit| {
                let has_failed =
                    report.blocks_restart.contains(&exit.id) && self.capture_error(exit, node, report).is_some();
                has_failed || exit.is_captured() && exit.bytes() > max_bytes
            });
        let user = set.user.clone();
        set.reject(|version| match is_new(version) {
            // The old cluster has checked the limits, and the usage in the backup is out of date.
            true if version.is_recovered && version.nonempty_shards().next().is_some() => None,
            true => self.limit_error(&user, report.job, version),
            false => self.capture_error(version, node, report),
        });
        if set.saved().next().is_some_and(|newest| is_new(newest) && newest.id >= set.watermark) {
            set.warning.clear();
        }
        if set.versions.iter().flat_map(|it| &it.shards).any(|shard| shard.holders.contains(&node)) {
            set.reports.entry(node).or_insert(report.sequence);
        }
        let mut set = self.reconciled_checkpoints(report.job, set)?;
        // The node may delete such a copy, so no delayed report may list it again.
        let is_surplus = |copy: &ShardReport| {
            let shard = set.get(copy.version).and_then(|version| version.shards.get(copy.index as usize));
            copy.content != ShardContent::Pending && shard.is_some_and(|shard| !shard.holders.contains(&node))
        };
        if old != Some(&set) || report.shards.iter().any(is_surplus) {
            set.reports.insert(node, report.sequence);
        }
        Some(set)
    }

    pub(super) fn empty_checkpoint_set(&self, id: JobId) -> Option<CheckpointSet> {
        let task = match self.jobs.get(&id) {
            Some(job) if job.value.array().is_some() => return None,
            Some(job) => job.value.element().map_or((id, 0), |element| (element.array, element.index)),
            None => self.unstarted_task(id)?,
        };
        let user = self.user_name(self.jobs.get(&task.0)?.value.user).to_owned();
        Some(CheckpointSet { user, task, ..CheckpointSet::default() })
    }

    /// Adds the shard's version if it is new: the latest attempt has requested it, or it is missing from the backup from
    /// which the cluster was restored.
    fn add_version(&self, set: &mut CheckpointSet, job: JobId, node: NodeId, shard: &ShardReport) {
        let id = shard.version;
        let Err(position) = set.versions.binary_search_by_key(&id, |version| version.id) else { return };
        let has_valid_path = is_checkpoint_path(&shard.path) || shard.path.is_empty() && shard.persist.is_some();
        let is_valid = has_valid_path && shard.index < shard.count && shard.count <= MAX_GANG_NODES;
        let is_recovered = self.is_before_restore(id.token) && shard.content != ShardContent::Pending;
        // An adopted attempt may save before the nodes with an earlier version have reported.
        let is_overtaken = id.token < set.watermark.token || id < set.first_since_restore;
        let floor = if is_recovered && is_overtaken { set.discarded } else { set.watermark };
        if !is_valid || id <= floor || set.versions.len() >= MAX_VERSIONS {
            return;
        }
        let (mut path, mut step) = (shard.path.clone(), shard.step);
        let (attempt, caller, shards) = if is_recovered {
            (shard.attempt, None, vec![Shard::default(); shard.count as usize])
        } else {
            let Some((attempt, nodes)) = self.latest_attempt(job, id.token) else { return };
            if nodes.get(shard.index as usize) != Some(&node) || !self.manages_checkpoints(job, &nodes) {
                return;
            }
            let is_busy = set.versions.iter().any(CheckpointVersion::is_in_progress);
            match shard.persist {
                None | Some(PersistTrigger::Request) => {}
                // It must not displace a version that the job waits for, or that another node has requested.
                Some(PersistTrigger::Interval) if !is_busy && shard.content == ShardContent::Pending => {
                    (path, step) = set.recorded();
                }
                Some(PersistTrigger::Interval | PersistTrigger::Exit | PersistTrigger::Pin) => return,
            }
            if self.is_before_restore(id.token) && set.first_since_restore.token < id.token {
                set.first_since_restore = id;
            }
            set.watermark = id;
            (attempt, Some(node), nodes.iter().map(|node| Shard { target: Some(*node), ..Shard::default() }).collect())
        };
        let (wall_ms, persist) = (self.meta.wall_ms, shard.persist);
        set.versions.insert(
            position,
            CheckpointVersion {
                id,
                attempt,
                path,
                step,
                wall_ms,
                caller,
                was_durable: false,
                is_recovered,
                shards,
                persist,
                removed: Default::default(),
            },
        );
    }

    fn merge_report(&self, version: &mut CheckpointVersion, wanted_copies: usize, node: NodeId, report: &JobReport) {
        let (id, is_recovered) = (version.id, version.is_recovered);
        for index in report.shards.iter().filter(|it| is_recovered && it.version == id).flat_map(|it| &it.empty_shards)
        {
            if let Some(shard) =
                version.shards.get_mut(*index as usize).filter(|it| it.content == ShardContent::Pending)
            {
                shard.content = ShardContent::Empty;
            }
        }
        for (index, shard) in (0..).zip(&mut version.shards) {
            let is_copy =
                |it: &&ShardReport| (it.version, it.index) == (id, index) && it.content != ShardContent::Pending;
            let copy = report.shards.iter().find(is_copy).map(|copy| copy.content);
            if let Some(content) =
                copy.filter(|content| self.accepts_copy(is_recovered, wanted_copies, shard, node, *content))
            {
                if !shard.content.is_sealed() {
                    shard.content = content;
                }
                if shard.holders.insert(node) {
                    shard.error.clear();
                }
                shard.target.take_if(|target| *target == node);
                version.caller.take_if(|caller| *caller == node);
            } else {
                shard.holders.remove(&node);
            }
            if let Some((.., message)) = report.failures.iter().find(|it| (it.0, it.1) == (id, index))
                && shard.content.is_sealed()
                && shard.target.take_if(|target| *target == node).is_some()
            {
                shard.failed.insert(node);
                shard.retry_ms = self.meta.clock_ms.saturating_add(RETRY_DELAY_MS);
                shard.error = format!("{}: {}", self.node_name(node), clip(message));
            }
            if report.suspects.contains(&(id, index)) {
                shard.audits = shard.audits.wrapping_add(1);
            }
        }
    }

    fn accepts_copy(
        &self,
        is_recovered: bool,
        wanted_copies: usize,
        shard: &Shard,
        node: NodeId,
        content: ShardContent,
    ) -> bool {
        let is_holder = shard.holders.contains(&node);
        let is_expected = is_holder || is_recovered || shard.target == Some(node);
        match (shard.content, content) {
            // The agent restarted before it had recorded the seal.
            (ShardContent::Sealed { .. }, ShardContent::Captured { .. }) => is_holder || is_recovered,
            (ShardContent::Sealed { .. } | ShardContent::Empty, _) => {
                let is_needed =
                    shard.holders.iter().filter(|node| self.serves_checkpoints(**node)).count() < wanted_copies;
                content == shard.content && (is_expected || is_needed)
            }
            // Nodes can only know of an unsealed shard by having captured it.
            (ShardContent::Captured { .. }, _) if shard.holders.is_empty() => true,
            _ => is_expected,
        }
    }

    fn capture_error(&self, version: &CheckpointVersion, node: NodeId, report: &JobReport) -> Option<String> {
        if !version.is_in_progress() {
            return None;
        }
        let is_target = version.shards.iter().any(|shard| shard.target == Some(node));
        if let Some((.., message)) = report.failures.iter().find(|failure| is_target && failure.0 == version.id) {
            return Some(format!("on {}, {}", self.node_name(node), clip(message)));
        }
        let is_withdrawn =
            version.caller == Some(node) && report.shards.iter().all(|shard| shard.version != version.id);
        is_withdrawn.then(|| "the job did not wait for the snapshot".to_owned())
    }

    fn limit_error(&self, user: &str, job: JobId, version: &CheckpointVersion) -> Option<String> {
        let limits = self.meta.settings.planning.checkpoints;
        let others = self.checkpoint_usage(user).filter(|(other, _)| *other != job && self.needs_versions(*other));
        if version.nonempty_shards().next().is_none() {
            // Whoever asked for a pin must be able to tell that from a failure.
            (version.persist != Some(PersistTrigger::Pin)).then(|| "no node has that path".to_owned())
        } else if version.bytes() > limits.max_bytes() {
            Some(size_limit_message(limits.max_bytes()))
        } else if self.meta.level >= 7 {
            // The quota makes new jobs wait, and costs a running one no save.
            None
        } else if others.map(|(_, bytes)| bytes).fold(version.bytes(), u64::saturating_add) > limits.quota_bytes() {
            Some(format!(
                "{user}'s jobs would exceed the quota of {} MiB (ares policy set --checkpoint-quota)",
                limits.quota_mib
            ))
        } else {
            None
        }
    }
}
