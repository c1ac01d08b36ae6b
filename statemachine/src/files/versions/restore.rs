//! Decides which checkpoint version an attempt starts from, and holds a job that has none to start from.

use crate::command::context::Ctx;
use crate::id::{JobId, TaskKey, Token};
use crate::record::{CheckpointSet, CheckpointVersion, TaskOutcome, VerdictCause, VersionRestore};
use crate::state::State;

/// After this many failed restores in a row, a job falls back to its durable version.
const MAX_FAILED_RESTORES: usize = 3;

impl State {
    /// The newest version whose shards are all on reachable nodes.
    fn restore_candidate<'a>(&self, set: &'a CheckpointSet) -> Option<&'a CheckpointVersion> {
        set.saved().find(|version| self.has_reachable_shards(version))
    }

    /// A holder may send heartbeats although other nodes cannot reach it. Skips no version that may have been durable.
    fn fallback<'a>(&self, job: JobId, set: &'a CheckpointSet) -> Option<&'a CheckpointVersion> {
        let attempts = self.tasks.get(&TaskKey::only(job))?.value.attempts.iter().rev();
        // An outage of a holder explains the failures before its end, and is no reason to skip the newest version.
        let since_ms = if self.meta.level >= 6 { self.last_return_ms(set.saved().next()?) } else { 0 };
        let failures = attempts
            .take_while(|row| row.verdict_cause() == VerdictCause::RestoreFailed && row.granted_ms >= since_ms)
            .count();
        let durable = set.saved().find(|version| version.was_durable || version.is_recovered)?;
        (failures >= MAX_FAILED_RESTORES && self.reachable_copies(durable) > 0).then_some(durable)
    }

    /// The job's newest version, if neither it nor an older one can be restored.
    pub fn unavailable_checkpoint(&self, job: JobId) -> Option<&CheckpointVersion> {
        let set = self.checkpoints.get(&job).filter(|set| set.pending_exit().is_none())?;
        set.saved().next().filter(|_| self.restore_candidate(set).is_none())
    }

    pub(super) fn awaits_checkpoint(&self, job: JobId, set: &CheckpointSet) -> bool {
        let lacks_copy = || {
            set.saved().next().is_some()
                && self.restore_candidate(set).is_none_or(|version| self.reachable_copies(version) == 0)
        };
        self.may_still_run(job)
            && self.lease_of(job).is_none()
            && (set.is_unsaved || set.pending_exit().is_some() || self.awaited_version(set).is_some() || lacks_copy())
    }

    /// Derives the job's hold and its need for a new agent from its set. [`State::change_job`] calls it.
    pub(crate) fn update_checkpoint_hold(&mut self, id: JobId) {
        let Some(set) = self.checkpoints.get(&id) else { return };
        let Some(job) = self.jobs.get(&id).map(|job| &job.value) else { return };
        let is_held = self.awaits_checkpoint(id, set);
        let is_first =
            set.saved().next().is_some() && !job.spec.shape.node_selector.as_ref().is_some_and(|it| it.checkpoints);
        if job.holds.checkpoint != is_held {
            self.jobs.update(&id, |job| job.value.holds.checkpoint = is_held);
        }
        if is_first {
            self.jobs.update(&id, |job| job.value.spec.shape.node_selector.get_or_insert_default().checkpoints = true);
        }
    }

    /// Chooses once for the whole gang. If the last copy became unreachable just before the grant, the launch fails.
    pub(crate) fn choose_restore(&mut self, job: JobId, token: Token, attempt: u32) {
        let Some(set) = self.checkpoints.get(&job) else { return };
        let restore = set.saved().next().map(|newest| {
            let reachable = || self.fallback(job, set).or_else(|| self.restore_candidate(set));
            let chosen = self.awaited_version(set).or_else(reachable).unwrap_or(newest);
            let notice = match chosen.id == newest.id {
                true => String::new(),
                false if chosen.persist.is_some() => format!(
                    "attempt {attempt} resumes from an older snapshot, because the newest has no complete, reachable copy"
                ),
                false => format!(
                    "attempt {attempt} resumes from the older checkpoint {}, because {} has no complete, reachable copy",
                    chosen.path, newest.path
                ),
            };
            VersionRestore { token, version: chosen.id, path: chosen.path.clone(), notice }
        });
        self.checkpoints.update(&job, |set| set.restore = restore);
    }

    pub fn version_restore(&self, job: JobId, token: Token) -> Option<&VersionRestore> {
        self.checkpoints.get(&job)?.restore.as_ref().filter(|restore| restore.token == token)
    }

    /// Gives up the files that could not be saved, or else the job's versions if none can be restored.
    pub(crate) fn start_over(&mut self, ctx: &mut Ctx<'_>, job: JobId) {
        if let Some(set) = self.checkpoints.get(&job)
            && set.is_unsaved
        {
            return self.store_checkpoints(ctx, job, Some(CheckpointSet { is_unsaved: false, ..set.clone() }));
        }
        let Some(lost) = self.unavailable_checkpoint(job) else { return };
        let warning = format!("{} was unavailable, and {} released the job to start over", lost.name(), ctx.actor);
        // Beside a persistent directory, the job may have recorded a checkpoint on shared storage, which is not lost.
        let persists = self.persists(job);
        self.tasks
            .update(&TaskKey::only(job), |task| drop(task.value.checkpoint.take_if(|it| it.is_managed || !persists)));
        self.discard_versions(ctx, job, &warning);
    }

    /// The sets from which a resubmission of this job or array resumes.
    pub fn resumable_checkpoints(
        &self,
        original: JobId,
        skips_successes: bool,
    ) -> impl Iterator<Item = &CheckpointSet> {
        // The IDs of an array's tasks follow its own. The original may also be one task.
        let sets = self.checkpoints.range(original..);
        let sets = sets.take_while(move |(id, set)| set.task.0 == original || **id == original);
        let is_resumable = move |id: JobId, set: &CheckpointSet| {
            let has_version = set.saved().next().or(set.pending_exit()).is_some();
            let has_succeeded = self.outcome_of_job(id) == Some(TaskOutcome::Succeeded);
            has_version && (!set.persist.is_empty() && !skips_successes || !has_succeeded)
        };
        sets.filter(move |(id, set)| is_resumable(**id, set)).map(|(_, set)| set)
    }
}
