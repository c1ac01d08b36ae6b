//! ReportCheckpoints and ReconcileCheckpoints store what [`crate::files::versions`] computes. PlaceCopies and
//! ReleaseCopies enter the leader's decisions, and ignore those that are no longer valid. All may be repeated.
//!
//! Refuses NOT_FOUND (the node). Emits the changes of the jobs' holds.

use crate::command::context::{Ctx, DONE, unknown_node};
use crate::command::{Rejection, Reply};
use crate::files::versions::{CopyPlacement, JobReport, MAX_JOBS_PER_COMMAND};
use crate::id::{JobId, NodeId, TaskKey};
use crate::record::{Checkpoint, CheckpointSet, CheckpointVersion, StoredReply};
use crate::state::State;

pub(super) fn report(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    node: NodeId,
    reports: &[JobReport],
) -> Result<Reply, Rejection> {
    state.nodes.get(&node).ok_or_else(|| unknown_node(node))?;
    state.note_contact(node);
    for report in reports.iter().take(MAX_JOBS_PER_COMMAND) {
        let previous = state.checkpoints.get(&report.job).and_then(|set| set.saved().next()).map(|it| it.id);
        let set = state.checkpoints_after(node, report);
        if let Some(set) = &set
            && let Some(newest) = set.saved().next().filter(|newest| Some(newest.id) > previous)
        {
            // Ares cannot know whether an automatic version has a new checkpoint.
            if !newest.is_automatic() {
                record_progress(state, report.job, newest);
            }
            if state.meta.level < 7 {
                evict_ended(state, ctx, &set.user, report.job, newest.bytes());
            }
        }
        state.store_checkpoints(ctx, report.job, set);
    }
    DONE
}

pub(super) fn reconcile(state: &mut State, ctx: &mut Ctx<'_>, jobs: &[JobId]) -> Result<Reply, Rejection> {
    for job in jobs.iter().take(MAX_JOBS_PER_COMMAND) {
        if let Some(set) = state.checkpoints.get(job).cloned() {
            let set = state.reconciled_checkpoints(*job, set);
            state.store_checkpoints(ctx, *job, set);
        }
    }
    DONE
}

pub(super) fn place(state: &mut State, ctx: &mut Ctx<'_>, placements: &[CopyPlacement]) -> Result<Reply, Rejection> {
    for of_job in placements.chunk_by(|one, next| one.job == next.job).take(MAX_JOBS_PER_COMMAND) {
        let job = of_job[0].job;
        if let Some(mut set) = state.checkpoints.get(&job).cloned() {
            of_job.iter().for_each(|placement| state.place_copy(&mut set, placement));
            let set = state.reconciled_checkpoints(job, set);
            state.store_checkpoints(ctx, job, set);
        }
    }
    DONE
}

pub(super) fn release(state: &mut State, ctx: &mut Ctx<'_>, node: NodeId, keys: &[JobId]) -> Result<Reply, Rejection> {
    for &key in keys.iter().take(MAX_JOBS_PER_COMMAND) {
        let Some(set) = state.checkpoints.get(&key) else { continue };
        if !state.is_second_copy(key, set, node) {
            continue;
        }
        let mut set = CheckpointSet { keeps_one_copy: true, ..set.clone() };
        for shard in set.versions.iter_mut().flat_map(|version| &mut version.shards) {
            shard.holders.remove(&node);
            shard.target = None;
        }
        state.store_checkpoints(ctx, key, Some(set));
    }
    DONE
}

/// Preemption, stall detection and accounting read the task's checkpoint.
fn record_progress(state: &mut State, job: JobId, version: &CheckpointVersion) {
    let CheckpointVersion { attempt, step, .. } = *version;
    let checkpoint =
        Checkpoint { path: version.path.clone(), attempt, clock_ms: state.meta.real_ms(), step, is_managed: true };
    state.tasks.update(&TaskKey::only(job), |task| task.value.checkpoint = Some(checkpoint.into()));
}

/// Discards the checkpoints of the user's oldest ended jobs until the job's new one fits the quota. Pinned inputs stay.
fn evict_ended(state: &mut State, ctx: &mut Ctx<'_>, user: &str, job: JobId, bytes: u64) {
    let others: Vec<(JobId, u64)> = state.checkpoint_usage(user).filter(|(other, _)| *other != job).collect();
    let mut total = others.iter().map(|(_, bytes)| *bytes).fold(bytes, u64::saturating_add);
    for (other, bytes) in others {
        if total > state.meta.settings.planning.checkpoints.quota_bytes() && !state.needs_versions(other) {
            state.discard_versions(ctx, other, "the checkpoint was deleted to stay within the user's quota");
            total = total.saturating_sub(bytes);
        }
    }
}

/// Gives a resubmitted job the checkpoint versions of the original. The two share the copies on the nodes.
pub(super) fn inherit(state: &mut State, ctx: &mut Ctx<'_>, submitted: &Reply) {
    let Reply::Stored(StoredReply::Job(id)) = *submitted else { return };
    let Some(job) = state.jobs.get_recent(&id).map(|job| &job.value) else { return };
    // The resubmission sets this, unless it starts afresh.
    if !job.spec.shape.node_selector.as_ref().is_some_and(|selector| selector.checkpoints) {
        return;
    }
    let heir = |index: u32| job.spec.array().map_or(Some(id), |array| Some(id.nth_task(array.nth_of(index)?)));
    let inherited = |old: &CheckpointSet| {
        let versions = old.saved().rev().chain(old.pending_exit()).cloned().collect();
        let user = old.user.clone();
        let task = (id, if job.spec.lone_task().is_some() { 0 } else { old.task.1 });
        let mut set = CheckpointSet { user, task, versions, watermark: old.watermark, ..Default::default() };
        if old.is_unsaved {
            set.is_unsaved = true;
            set.warning.clone_from(&old.warning);
        }
        Some((heir(task.1)?, set))
    };
    let skips_successes = state.body(id).and_then(|body| body.run).is_some_and(|run| run.skips_successes);
    let own = state.resumable_checkpoints(job.spec.again_of(), skips_successes).filter(|old| old.user == ctx.actor);
    for (heir, set) in own.filter_map(inherited).collect::<Vec<_>>() {
        state.store_checkpoints(ctx, heir, Some(set));
    }
}
