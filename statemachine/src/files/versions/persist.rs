//! The checkpoint version that follows an attempt of a job with a persistent directory.
//!
//! It is entered when the lease closes, with a pending shard for each node. The job is then held, without GPUs, until
//! the nodes have captured their shards. If one is [lost](super::silence), the version is dropped, and the job
//! resumes from an earlier one. If one fails, the job stays held until its user accepts that.

use vocabulary::checkpoint::BRIEF_JOB_MS;

use crate::command::context::Ctx;
use crate::id::{JobId, NodeId, Token};
use crate::record::VerdictKind::{self, LaunchJob, LaunchNode};
use crate::record::{
    CheckpointSet, CheckpointVersion, Lease, LeasePhase, Part, PersistTrigger, Shard, ShardContent, VersionId,
};
use crate::state::State;

impl VersionId {
    /// It follows all of the attempt's other versions.
    pub fn after_exit(token: Token) -> Self {
        Self { token, sequence: vocabulary::checkpoint::SEQUENCE_AFTER_EXIT }
    }
}

impl CheckpointSet {
    /// The path and step of the job's latest recorded checkpoint, which the next automatic version carries on.
    pub(super) fn recorded(&self) -> (String, u64) {
        self.saved().next().map(|newest| (newest.path.clone(), newest.step)).unwrap_or_default()
    }
}

impl State {
    pub fn persists(&self, job: JobId) -> bool {
        self.body(job).is_some_and(|body| !body.persist.is_empty())
    }

    /// Whether the job has asked for a persistent directory, or has stored a version of one.
    pub(crate) fn may_resume_from_directory(&self, job: JobId) -> bool {
        let Some(body) = self.body(job) else { return false };
        let has_version = self.checkpoints.get(&job).is_some_and(|set| !set.versions.is_empty());
        !body.persist.is_empty() && (!body.persists_by_default || has_version)
    }

    /// Whether the leader can order these nodes to capture an attempt's files, at any time.
    pub fn captures_on_demand(&self, nodes: &[NodeId]) -> bool {
        let is_able = |id: &NodeId| self.nodes.get(id).is_some_and(|node| !node.value.has_agent_before_0_7());
        self.meta.level >= 7 && !nodes.is_empty() && nodes.iter().all(is_able)
    }

    /// Whether all of these nodes are reachable, or expected back.
    pub fn may_all_have_files(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| self.may_have_files(*node))
    }

    /// Whether the attempt's files can do without a version for now. A version costs ten times as much as a short task.
    fn is_brief(&self, lease: &Lease, verdict: VerdictKind, runs_again: bool) -> bool {
        let ran_ms = lease.began_ms().map_or(0, |began_ms| self.meta.real_ms().saturating_sub(began_ms));
        let nodes: Vec<NodeId> = lease.parts.iter().map(|part| part.node).collect();
        // An older agent does not say whether a persistent directory has files.
        // Nor does any agent, if the attempt was lost. A silent node is not waited for, since so little work is at stake.
        let is_unreported = verdict == VerdictKind::Lost && nodes.iter().all(|node| self.serves_checkpoints(*node));
        let may_have_files = lease.consumed.left_files || is_unreported || !self.captures_on_demand(&nodes);
        !self.may_resume_from_directory(lease.task.job) && ran_ms < BRIEF_JOB_MS && !(runs_again && may_have_files)
    }

    /// Call this before the task moves on, so that the job is never schedulable in between.
    pub(crate) fn request_exit_version(
        &mut self,
        ctx: &mut Ctx<'_>,
        token: Token,
        lease: &Lease,
        verdict: VerdictKind,
        runs_again: bool,
    ) {
        let job = lease.task.job;
        // A start that is reported after its timeout leaves the verdict of a failed launch, although the job ran.
        let is_known_to_have_run = self.meta.level >= 6 && has_reported_run(lease);
        if !self.persists(job)
            || !(is_known_to_have_run || may_have_run(lease))
            || self.is_brief(lease, verdict, runs_again)
        {
            return;
        }
        let set = self.checkpoints.get(&job).cloned().or_else(|| self.empty_checkpoint_set(job));
        let Some(mut set) = set.and_then(|set| self.reconciled_checkpoints(job, set)) else { return };
        let ((path, step), id) = (set.recorded(), VersionId::after_exit(token));
        // After a restore, nodes may have reported the saves of a later attempt before this lease closes.
        let is_superseded = self.meta.level >= 6 && set.versions.last().is_some_and(|last| last.id > id);
        if id <= set.watermark || set.get(id).is_some() || is_superseded {
            return;
        }
        set.watermark = id;
        // An attempt that is stopped during its launch has no files of its own.
        if is_known_to_have_run {
            set.uncopied = lease.parts.iter().map(|part| part.node).collect();
        }
        set.versions.push(CheckpointVersion {
            id,
            attempt: lease.attempt,
            path,
            step,
            wall_ms: self.meta.wall_ms,
            shards: lease.parts.iter().map(|part| Shard { target: Some(part.node), ..Shard::default() }).collect(),
            persist: Some(PersistTrigger::Exit),
            ..CheckpointVersion::default()
        });
        self.store_checkpoints(ctx, job, Some(set));
    }

    /// Why a pending version after an exit cannot be completed.
    pub(super) fn exit_interruption(&self, job: JobId, version: &CheckpointVersion) -> Option<String> {
        // The results of an ended job may be those of an attempt before its last.
        if version.id.token < self.newest_token(job) && (self.meta.level < 7 || self.may_still_run(job)) {
            return Some("a newer attempt has started".to_owned());
        }
        let pending = version.shards.iter().filter(|shard| shard.content == ShardContent::Pending);
        let lost = pending.filter_map(|shard| shard.target).find(|node| !self.can_capture(*node))?;
        Some(format!("{} is unreachable", self.node_name(lost)))
    }

    /// Whether the node can capture its shard, now or once it is back.
    fn can_capture(&self, id: NodeId) -> bool {
        let Some(node) = self.nodes.get(&id).map(|node| &node.value) else { return false };
        let has_files = if self.meta.level >= 6 { self.may_have_files(id) } else { node.has_files_at_level_5() };
        has_files && !node.has_agent_before_0_5()
    }
}

fn has_reported_run(lease: &Lease) -> bool {
    lease.phase != LeasePhase::Prepare && (lease.started_ms.is_some() || lease.parts.iter().any(Part::all_exited))
}

/// Whether a rank may have started. A single node needs no barrier, and may end before its start is reported.
fn may_have_run(lease: &Lease) -> bool {
    let has_failed_to_launch =
        lease.verdict.as_ref().is_some_and(|verdict| matches!(verdict.kind, LaunchJob | LaunchNode));
    lease.phase != LeasePhase::Prepare && (lease.parts.len() > 1 || !has_failed_to_launch)
}
