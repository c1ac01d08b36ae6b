//! Cancel: sets the job's `stop` for good. A waiting task ends at once; a running one gets the verdict CANCELLED and
//! drains. An earlier verdict stands, but the job does not return to the queue after it.
//!
//! An array's unstarted tasks are cancelled at once, the others by a chore; none of them starts again meanwhile.
//!
//! Refuses NOT_FOUND, ALREADY_ENDED, NOT_OWNER; below level 2 also CONFLICT, for the task of an array that has not
//! started. A second cancel is accepted and changes nothing.

use super::{cancel_tasks, ownership};
use crate::command::context::{Ctx, DONE};
use crate::command::{Rejection, Reply};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::jobs::transition::{self, Trigger};
use crate::record::*;
use crate::state::State;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) -> Result<Reply, Rejection> {
    if let Some((array, index)) = ownership::waiting_task(state, id) {
        return cancel_tasks::apply(state, ctx, array, &[(index, index)]);
    }
    if !is_cancelled(ownership::live_job(state, ctx, id)?) {
        state.change_job(ctx, id, |state, ctx| stop_job(state, ctx, id, ctx.actor));
    }
    DONE
}

pub(super) fn is_cancelled(job: &Job) -> bool {
    // A guest may have been stopped only from starting again.
    job.stop().is_some() && job.origin().is_none_or(|origin| origin.is_cancelled)
}

/// Must be called inside `change_job`. The verdict reads "cancelled by `by`".
pub(crate) fn stop_job(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, by: &str) {
    let stop = Stop { by: state.intern_user(ctx.actor), rev: ctx.rev };
    state.jobs.update(&id, |job| {
        let rare = job.value.rare.get_or_insert_default();
        rare.stop = Some(stop);
        rare.origin.iter_mut().for_each(|origin| origin.is_cancelled = true);
    });
    state.begin_sweep(id);
    stop_task(state, ctx, id, by);
}

/// Cancels tasks of arrays that were cancelled as a whole or in part, at most `steps` of them. Returns the steps that
/// are left.
pub(crate) fn sweep(state: &mut State, salt: u64, steps: u32) -> u32 {
    let mut left = steps;
    if state.index.sweeping.is_empty() {
        return left;
    }
    let mut ctx = Ctx::new(state, salt, "", None);
    while let (true, Some(array)) = (left > 0, state.index.sweeping.get_min().copied()) {
        left -= 1;
        let next = state.sweep(&mut ctx, array).or_else(|| state.next_stopping(&mut ctx, array));
        let Some((id, array)) = next.zip(state.jobs.get(&array).map(|array| &array.value)) else { continue };
        // After several partial cancellations, the array does not record which one covered this task.
        let of_some = || array.array()?.1.cancelled_by.last().copied();
        let stop = array.stop().unwrap_or_else(|| Stop { by: of_some().unwrap_or(array.user), rev: ctx.rev });
        let by = state.user_name(stop.by).to_owned();
        let notes = state.jobs.get(&id).map(|task| array.cancel_notes_of(&task.value)).unwrap_or_default();
        state.change_job(&mut ctx, id, |state, ctx| {
            state.jobs.update(&id, |job| {
                let rare = job.value.rare.get_or_insert_default();
                if rare.stop.is_none() {
                    rare.stop = Some(stop);
                    rare.notes.extend(notes);
                }
            });
            stop_task(state, ctx, id, &by);
        });
    }
    state.finish(ctx);
    left
}

fn stop_task(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, by: &str) {
    let task = TaskKey::only(id);
    if let Some(Phase::Leased { token }) = state.tasks.get(&task).map(|task| task.value.phase.clone()) {
        let is_unsettled = state.jobs.get(&id).is_some_and(|job| job.value.holds.is_unsettled());
        let verdict = if is_unsettled { VerdictKind::Preempted } else { VerdictKind::Cancelled };
        // An earlier verdict stands; `stop` still keeps the task from returning to the queue.
        let _ = state.decide(ctx, token, Ruling::new(verdict, format!("cancelled by {by}")));
        return;
    }
    state.end_unstarted(ctx, task, Trigger::Cancel, None);
}

impl State {
    /// Ends a task that has no lease, with a result that no attempt committed. For an array, ends all tasks that have
    /// not started. While a partner cluster may run the job its end is put off: `lend` comes back to it.
    pub(crate) fn end_unstarted(&mut self, ctx: &mut Ctx<'_>, key: TaskKey, by: Trigger, cause: Option<EndCause>) {
        if self.jobs.get(&key.job).is_some_and(|job| job.value.holds.is_unsettled()) {
            if let Some(EndCause::Parent(parent)) = cause {
                self.jobs.update(&key.job, |job| job.value.lending_mut().skipped_by = Some(parent));
            }
            return;
        }
        if self.jobs.get(&key.job).is_some_and(|job| job.value.array().is_some()) {
            if let Some(Phase::Ended { outcome }) = transition::next(&Phase::Pending, by).map(|next| next.phase) {
                self.end_rest(ctx, key.job, outcome, cause);
            }
            return;
        }
        self.touch_task(key);
        let next = self.tasks.get(&key).and_then(|task| transition::next(&task.value.phase, by));
        let Some(Phase::Ended { outcome }) = next.map(|next| next.phase) else { return };
        let attempt = self.tasks.update(&key, |task| {
            task.value.phase = Phase::Ended { outcome };
            task.value.attempt
        });
        let result = TaskResult {
            outcome,
            token: None,
            attempt: attempt.unwrap_or(0),
            exit: None,
            rev: ctx.rev,
            wall_ms: self.meta.wall_ms,
            cause,
        };
        self.end_task(ctx, key, result);
    }

    /// Creates the task's record if there is none; its revisions continue from the job's.
    pub(crate) fn touch_task(&mut self, key: TaskKey) {
        if self.tasks.contains(&key) {
            return;
        }
        if let Some(job) = self.jobs.get(&key.job) {
            let task = Versioned {
                create_rev: job.create_rev,
                mod_rev: job.mod_rev,
                version: job.version,
                value: Task::untouched(),
            };
            self.tasks.insert(key, task);
        }
    }
}
