//! History: after a restore, each node reports the attempts that it ran or still runs. A job's highest token wins.
//!
//! - A higher token proves that the old cluster closed all earlier leases and loans of the job, so these end at once.
//! - The attempt is adopted (`adopt`) when all nodes of its gang have reported it. Until then its agents let it run.
//! - An attempt that still runs is the job's last one, since two never run at once.
//! - An attempt that has ended may have been given up. Its result is deferred until every node and partner has reported,
//!   and until then no job of the backup starts. Releasing a job, or confirming a node dead, overrides that.
//! - If a partner that may have run the job has lost its own history, the deferred result is dropped and the job runs again.
//!
//! Refuses NOT_FOUND, EPOCH_STALE. A repeated page changes nothing.

use super::{adopt, extensions};
use crate::apply::check_checkpoint_path;
use crate::apply::federation::lend;
use crate::apply::leases::report;
use crate::command::context::{Ctx, DONE};
use crate::command::{Rejection, Reply};
use crate::event::Change;
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::state::State;
use crate::state::violation::{Violation, must};

/// Nodes that joined after the backup can't be awaited by name. They get this long to report before results are committed.
const MIN_DURATION_MS: u64 = 10_000;
/// Maximum array tasks that one command turns into jobs. The leader repeats a page that needs more.
const MAX_TASKS_PER_COMMAND: u32 = 2_048;
const SUPERSEDED: &str = "given up after the backup that this cluster was restored from";
const UNCONFIRMED: &str = "its result is in doubt: a partner may have run the job later, and has lost its records";

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, history: &History) -> Result<Reply, Rejection> {
    state.node_of_epoch(history.node, history.epoch)?;
    let mut budget = MAX_TASKS_PER_COMMAND;
    for part in &history.parts {
        while budget > 0 && state.needs_task_for(part) {
            budget -= 1;
            lend::begin_next_task_towards(state, ctx, part.job);
        }
        if state.jobs.contains(&part.job) && state.is_interested_in(part) {
            learn(state, ctx, history, part);
        }
    }
    if history.is_last {
        extensions::learn(state, &history.lease_extensions);
        state.stop_awaiting(history.node);
    }
    DONE
}

fn learn(state: &mut State, ctx: &mut Ctx<'_>, history: &History, part: &PastPart) {
    let (id, token, node) = (part.job, part.token, history.node);
    // Home numbers a guest's attempts, and runs the job again if it comes back.
    let is_guest = state.jobs.get(&id).is_some_and(|job| job.value.origin().is_some());
    if token > state.newest_token(id) {
        state.change_job(ctx, id, |state, ctx| {
            state.supersede(ctx, id);
            if state.jobs.get(&id).is_some_and(|job| job.value.lending().is_some_and(|it| it.loan.is_some())) {
                lend::close_loan(state, id, SUPERSEDED);
            }
            if !is_guest && state.is_live(id) {
                count_attempt(state, ctx, part);
            }
            lend::end_if_due(state, ctx, id);
        });
    }
    release_displaced(state, ctx, node, part);
    if !is_guest {
        learn_checkpoint(state, ctx, part);
    }
    let last_closed = state.tasks.get(&TaskKey::only(id)).and_then(|task| Some(task.value.attempts.back()?.token));
    if token != state.newest_token(id) || last_closed == Some(token) || !state.is_live(id) {
        return;
    }
    state.change_job(ctx, id, |state, ctx| {
        if let Some(Recovered::Parts(mut parts)) = state.recovered(id).cloned() {
            parts.insert(node, (history.epoch, PastPart { checkpoint: None, ..part.clone() }));
            state.set_recovered(id, Some(Recovered::Parts(parts)));
        } else if part.is_running && state.allocs.get(&node).is_some_and(|it| it.leases.contains(&token)) {
            state.jobs.update(&id, |job| job.value.holds.restore = false);
            // The old cluster may have extended the lease, and acknowledged the exits of some ranks.
            state.leases.update(&token, |lease| lease.value.ttl_ms = lease.value.ttl_ms.max(part.ttl_ms));
            report::exited(state, ctx, token, node, &part.exits);
        }
    });
    adopt::if_complete(state, ctx, id, token);
}

/// Releases older parts on this attempt's GPUs. The old cluster must have released them, even if their agent has no
/// exit records.
fn release_displaced(state: &mut State, ctx: &mut Ctx<'_>, id: NodeId, part: &PastPart) {
    let Some(node) = state.nodes.get(&id) else { return };
    let reused = (0..=u8::MAX).zip(&node.value.gpus).filter(|(_, gpu)| part.gpus.contains(&gpu.uuid));
    let holders = reused.flat_map(|(slot, _)| state.gpu_holders(id, slot));
    let could_coexist =
        |held: &Part| part.share_milli > 0 && held.gpu_milli() + u32::from(part.share_milli) <= MILLI_PER_GPU;
    let displaced = holders.filter(|(token, held)| *token < part.token && !could_coexist(held));
    for token in displaced.map(|(token, _)| token).collect::<Vec<_>>() {
        if let Some(job) = state.leases.get(&token).map(|lease| lease.value.task.job) {
            state.change_job(ctx, job, |state, ctx| state.release_part(ctx, token, id));
        }
    }
}

/// Makes the part's attempt the job's newest. It and any unknown ones before it count as preempted, which costs nothing.
fn count_attempt(state: &mut State, ctx: &mut Ctx<'_>, part: &PastPart) {
    let key = TaskKey::only(part.job);
    state.touch_task(key);
    state.tasks.update(&key, |task| {
        let task = &mut task.value;
        let more = u16::try_from(part.attempt.saturating_sub(task.attempt).max(1)).unwrap_or(u16::MAX);
        let more = more.min(u16::MAX - task.used.preempted);
        task.attempt = task.attempt.saturating_add(more.into());
        task.used.preempted += more;
        task.phase = Phase::Pending;
        task.raise_fence(part.token, ctx.rev);
    });
    ctx.emit(Change::JobFenced { task: key, token: part.token });
    // The old cluster had ended these holds. Other nodes of the gang may run it still, even if it was released here.
    state.jobs.update(&part.job, |job| {
        job.value.holds = Holds { user: false, launch: false, restore: true, ..job.value.holds };
        job.value.drop_ended_holds();
    });
    state.set_recovered(part.job, Some(Recovered::Parts(Default::default())));
}

fn learn_checkpoint(state: &mut State, ctx: &mut Ctx<'_>, part: &PastPart) {
    let Some((path, step)) = part.checkpoint.clone().filter(|it| check_checkpoint_path(&it.0).is_ok()) else { return };
    let clock_ms = state.meta.restored_ms.unwrap_or(0).saturating_add(state.meta.paused_ms);
    let is_newest = part.token == state.newest_token(part.job);
    state.tasks.update(&TaskKey::only(part.job), |task| {
        let attempt = if is_newest { task.value.attempt } else { part.attempt.min(task.value.attempt) };
        // One that was recorded since the restore stays.
        if task.value.checkpoint.as_ref().is_none_or(|it| (it.attempt, it.clock_ms) <= (attempt, clock_ms)) {
            task.value.checkpoint = Some(Checkpoint { path, attempt, clock_ms, step, is_managed: false }.into());
        }
    });
    let newest = state.tasks.get(&TaskKey::only(part.job)).and_then(|task| task.value.checkpoint.as_ref());
    if newest.is_some_and(|checkpoint| !checkpoint.is_managed) {
        state.discard_versions(ctx, part.job, "");
    }
}

/// Cluster time at which reconciliation ends; `None` while a node or the operator's confirmation is awaited.
pub(super) fn end_ms(state: &State) -> Option<u64> {
    state.meta.reconciliation.as_ref().filter(|it| it.awaited.is_empty() && !state.is_restore_unconfirmed())?;
    Some(state.meta.restored_ms.unwrap_or(0).saturating_add(MIN_DURATION_MS))
}

fn is_open(state: &State) -> bool {
    state.meta.reconciliation.is_some() && end_ms(state).is_none_or(|end_ms| state.meta.clock_ms < end_ms)
}

/// Commits at most `limit` deferred results, and ends reconciliation after the last.
pub(super) fn finish(state: &mut State, ctx: &mut Ctx<'_>, limit: usize) {
    if state.meta.reconciliation.is_none() || is_open(state) {
        return;
    }
    let held = state.index.restoring.iter().map(|(_, id)| *id);
    let due: Vec<JobId> = held.filter(|id| state.due_result(*id).is_some()).take(limit).collect();
    if due.len() < limit {
        state.meta.reconciliation = None;
    }
    for id in due {
        state.change_job(ctx, id, |state, ctx| state.settle_recovered(ctx, id));
    }
}

impl State {
    /// Whether nodes should report their history when they register.
    pub fn wants_history(&self) -> bool {
        self.meta.level >= 3 && (self.meta.reconciliation.is_some() || !self.index.restoring.is_empty())
    }

    pub fn is_before_restore(&self, token: Token) -> bool {
        token.generation() < self.meta.generation || token < self.meta.restore_token
    }

    /// Whether this attempt may still be running, and be adopted once its nodes have reported.
    pub fn awaits_adoption(&self, token: Token) -> bool {
        self.wants_history() && self.is_before_restore(token) && !self.leases.contains(&token)
    }

    /// Whether the job may have such an attempt.
    pub fn may_have_unadopted_attempt(&self, id: JobId) -> bool {
        let job = self.jobs.get(&self.unstarted_task(id).map_or(id, |(array, _)| array)).map(|job| &job.value);
        self.wants_history() && job.is_some_and(|job| job.ended.is_none() && job.holds.restore && !job.holds.away)
    }

    /// Whether the part may add information. Most of a node's history is about finished or unknown jobs.
    pub fn is_interested_in(&self, part: &PastPart) -> bool {
        let Some(job) = self.jobs.get(&part.job).map(|job| &job.value) else { return self.needs_task_for(part) };
        let is_undecided = self.is_before_restore(self.newest_token(part.job)) && job.ended.is_none();
        self.is_before_restore(part.token) && is_undecided && job.array().is_none()
    }

    /// Whether the part belongs to an array task that is not a job yet but can become one.
    pub fn needs_task_for(&self, part: &PastPart) -> bool {
        let has_room = u64::try_from(self.jobs.len()).is_ok_and(|jobs| jobs < self.meta.settings.live_jobs);
        let waits = self.unstarted_task(part.job).is_some() && self.end_of_unstarted(part.job).is_none();
        has_room && waits && self.is_before_restore(part.token)
    }

    /// The node's orphans that may yet be adopted, which its agent must not stop.
    pub fn undecided_on(&self, node: NodeId) -> Vec<Token> {
        let is_undecided = |orphan: &&Orphan| {
            let has_parts = matches!(self.recovered(orphan.job), Some(Recovered::Parts(_)));
            has_parts && self.is_live(orphan.job) && self.newest_token(orphan.job) == orphan.token
        };
        self.allocs.get(&node).iter().flat_map(|it| &it.orphans).filter(is_undecided).map(|it| it.token).collect()
    }

    pub fn awaited_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.meta.reconciliation.iter().flat_map(|it| &it.awaited).copied()
    }

    /// Returns whether the node was awaited.
    pub(crate) fn stop_awaiting(&mut self, node: NodeId) -> bool {
        self.meta.reconciliation.as_mut().is_some_and(|it| it.awaited.remove(&node))
    }

    /// Whether the result of this attempt has to wait, since a later attempt may have run.
    pub(crate) fn defers_result(&self, id: JobId, token: Token) -> bool {
        let is_in_doubt = |holds: Holds| holds.partners || holds.restore && is_open(self);
        self.meta.level >= 3
            && self.is_before_restore(token)
            && self.jobs.get(&id).is_some_and(|job| is_in_doubt(job.value.holds))
    }

    /// Whether the job has a deferred result, or an attempt on a node that has not reported since the restore.
    pub(crate) fn may_recover_result(&self, id: JobId) -> bool {
        let Some(reconciliation) = &self.meta.reconciliation else { return false };
        let lease = self.lease_of(id).and_then(|token| self.leases.get(&token));
        let is_held = self.jobs.get(&id).is_some_and(|job| job.value.holds.restore);
        self.recovered(id).and_then(Recovered::result).is_some()
            || is_held
                && lease.is_some_and(|lease| {
                    lease.value.parts.iter().any(|part| reconciliation.awaited.contains(&part.node))
                })
    }

    pub(crate) fn defer_result(&mut self, id: JobId, result: TaskResult) {
        let is_held = self.jobs.get(&id).is_some_and(|job| job.value.holds.restore);
        self.set_recovered(id, Some(if is_held { Recovered::Result(result) } else { Recovered::LastResult(result) }));
    }

    /// The partner can't report the loans that it had. That matters only if this cluster still waits for them.
    pub(crate) fn lose_partner_history(&mut self, name: &str) {
        if self.meta.level >= 3 && self.meta.federation.asking.contains(name) {
            self.meta.partners_without_history.insert(name.to_owned());
        }
    }

    /// Whether an attempt that nobody can report may have followed the deferred result.
    fn may_have_unreported_attempt(&self, id: JobId) -> bool {
        let policy = self.jobs.get(&id).and_then(|job| job.value.spec.federation_policy());
        matches!(self.recovered(id), Some(Recovered::Result(_)))
            && policy.is_some_and(|policy| self.meta.partners_without_history.iter().any(|name| policy.names(name)))
    }

    fn due_result(&self, id: JobId) -> Option<TaskResult> {
        let result = self.recovered(id).filter(|_| self.is_live(id))?.result()?;
        (!self.defers_result(id, result.token?)).then(|| result.clone())
    }

    /// Follows the end of a hold: commits a deferred result, or gives up an incomplete gang. Must run inside `change_job`.
    pub(crate) fn settle_recovered(&mut self, ctx: &mut Ctx<'_>, id: JobId) {
        let is_held = self.jobs.get(&id).is_some_and(|job| job.value.holds.restore);
        if let Some(result) = self.due_result(id) {
            if self.may_have_unreported_attempt(id) {
                self.drop_recovered(id, UNCONFIRMED);
                return lend::end_if_due(self, ctx, id);
            }
            self.set_recovered(id, None);
            self.tasks.update(&TaskKey::only(id), |task| task.value.phase = Phase::Ended { outcome: result.outcome });
            self.end_task(ctx, TaskKey::only(id), TaskResult { rev: ctx.rev, ..result });
        } else if !is_held && matches!(self.recovered(id), Some(Recovered::Parts(_))) {
            self.set_recovered(id, None);
        }
    }

    /// A later attempt or loan of the job has turned up: drops its lease or deferred result. Must run inside `change_job`.
    pub(crate) fn supersede(&mut self, ctx: &mut Ctx<'_>, id: JobId) {
        if let Some(token) = self.lease_of(id) {
            let lease = self.leases.update(&token, |lease| {
                lease.value.verdict = None;
                lease.value.parts.iter().map(|part| part.node).collect::<Vec<_>>()
            });
            let _ = self.decide(ctx, token, Ruling::new(VerdictKind::Lost, SUPERSEDED));
            lease.into_iter().flatten().for_each(|node| self.release_part(ctx, token, node));
        }
        self.drop_recovered(id, SUPERSEDED);
    }

    /// Discards the job's recovered state. An attempt with a deferred result then counts as lost.
    fn drop_recovered(&mut self, id: JobId, reason: &str) {
        if self.recovered(id).and_then(Recovered::result).is_some() {
            let cause = self.storable_cause(VerdictCause::Other);
            self.tasks.update(&TaskKey::only(id), |task| {
                task.value.used.lost = task.value.used.lost.saturating_add(1);
                if let Some(row) = task.value.attempts.back_mut() {
                    row.verdict = VerdictKind::Lost;
                    reason.clone_into(&mut row.text);
                    row.recorded_cause = cause;
                }
            });
        }
        self.set_recovered(id, None);
    }

    pub(super) fn recovered(&self, id: JobId) -> Option<&Recovered> {
        self.jobs.get(&id)?.value.recovered()
    }

    pub(crate) fn set_recovered(&mut self, id: JobId, recovered: Option<Recovered>) {
        if recovered.is_some() || self.recovered(id).is_some() {
            self.jobs.update(&id, |job| job.value.rare.get_or_insert_default().recovered = recovered.map(Box::new));
        }
    }

    fn is_live(&self, id: JobId) -> bool {
        self.jobs.get(&id).is_some_and(|job| job.value.ended.is_none())
    }

    /// Of the job's attempts and loans.
    pub fn newest_token(&self, id: JobId) -> Token {
        let fence = self.tasks.get(&TaskKey::only(id)).and_then(|task| Some(task.value.fence.as_ref()?.value));
        fence.max(self.jobs.get(&id).and_then(|job| Some(job.value.lending()?.newest))).unwrap_or_default()
    }

    /// Checks that an undecided attempt is the job's newest, and that no other can start meanwhile.
    pub(crate) fn check_recovered(&self, id: JobId, job: &Job) -> Result<(), Violation> {
        let Some(recovered) = job.recovered().filter(|_| job.ended.is_none()) else { return Ok(()) };
        let (newest, holds) = (self.newest_token(id), job.holds);
        let is_sound = match recovered {
            Recovered::Parts(parts) => holds.restore && parts.values().all(|(_, part)| part.token == newest),
            Recovered::Result(result) | Recovered::LastResult(result) => {
                result.token == Some(newest) && (holds.partners || holds.restore && self.meta.reconciliation.is_some())
            }
        };
        must(is_sound && self.lease_of(id).is_none(), "highest_token_wins", || {
            format!("job {id} with token {newest} and holds {:?} has {recovered:?}", holds.names())
        })
    }
}
