//! Hold, Release and Requeue: a user keeps a job from starting, lets it start again, or sends it back to its place in
//! the queue. Each accepts a job that is already in that state and changes nothing.
//!
//! Hold: a running job goes on, and is held when it returns to the queue. A held array starts no task, and none of its
//! tasks starts again. The task of an array that has not begun is held and released as by `hold_tasks`.
//!
//! Release ends the user's hold, the hold after too many excused attempts or lost nodes (their count starts anew), and the hold of a
//! restore (the user thereby confirms that no old attempt runs). From level 2 on that one stays while there is another
//! to end: the user may only repeat a release that the restore forgot. Until a restore is confirmed it stays too. The hold for an orphan ends by itself. Of an
//! array it also releases the tasks that were held before they began, and from level 4 on those held afterwards, as by
//! idle reclaim. If there is no such hold to end, a job whose managed checkpoint is unavailable starts over.
//!
//! Requeue ends a running attempt as PREEMPTED and cuts a backoff short; a lent job is called back. It refuses
//! ALREADY_DECIDED if the attempt has a verdict, and CONFLICT for an array. A pending retry may then use the node on
//! which it failed.
//!
//! All refuse NOT_FOUND, ALREADY_ENDED, NOT_OWNER. Release refuses ROLE_NEEDED if it would end an operator's hold.

use super::operator_holds::check_release;
use super::{hold_tasks, ownership};
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::jobs::transition::{self, Trigger};
use crate::record::*;
use crate::state::State;

pub(crate) fn hold(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) -> Result<Reply, Rejection> {
    if let Some((array, index)) = ownership::waiting_task(state, id) {
        return hold_tasks::apply(state, ctx, array, &[(index, index)], true);
    }
    if !ownership::live_job(state, ctx, id)?.holds.user {
        state.change_job(ctx, id, |state, _| state.jobs.update(&id, |job| job.value.holds.user = true));
    }
    DONE
}

pub(crate) fn release(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) -> Result<Reply, Rejection> {
    if let Some((array, index)) = ownership::waiting_task(state, id) {
        return hold_tasks::apply(state, ctx, array, &[(index, index)], false);
    }
    let is_array = ownership::live_job(state, ctx, id)?.array().is_some();
    check_release(state, ctx, id, &[])?;
    if is_array && state.meta.level >= 4 {
        let has_other = |job: &Job| job.ended.is_none() && has_other_than_restore(job);
        let keeps_restore = state.jobs.get(&id).is_some_and(|array| has_other(&array.value))
            || state.selected_jobs(id, &[]).any(|(_, job)| has_other(job));
        let is_held = |job: &Job| job.element().is_some() && (has_other(job) || job.holds.restore && !keeps_restore);
        let held = state.selected_jobs(id, &[]).filter(|(_, job)| is_held(job)).map(|(task, _)| task);
        for task in held.collect::<Vec<_>>() {
            end_holds(state, ctx, task);
        }
        if keeps_restore && !state.jobs.get(&id).is_some_and(|array| has_other(&array.value)) {
            return DONE;
        }
    }
    let awaits_only_checkpoint = |job: &Job| job.holds.checkpoint && !job.holds.restore && !has_other_than_restore(job);
    if state.jobs.get(&id).is_some_and(|job| awaits_only_checkpoint(&job.value)) {
        state.start_over(ctx, id);
    }
    end_holds(state, ctx, id);
    DONE
}

fn has_other_than_restore(job: &Job) -> bool {
    job.holds.user || job.holds.launch || job.array().is_some_and(|(_, progress)| !progress.held.is_empty())
}

fn end_holds(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) {
    let Some(job) = state.jobs.get(&id).map(|job| &job.value).filter(|job| job.ended.is_none()) else { return };
    let (holds, has_other) = (job.holds, has_other_than_restore(job));
    let restore = holds.restore && (has_other && state.meta.level >= 2 || state.is_restore_unconfirmed());
    if holds.launch {
        state.forget_node_losses(id);
    }
    if has_other || holds.restore {
        state.change_job(ctx, id, |state, ctx| {
            state.jobs.update(&id, |job| {
                job.value.holds.user = false;
                job.value.holds.launch = false;
                job.value.holds.restore = restore;
                if let Some(progress) = job.value.progress_mut() {
                    progress.release(&[(0, u32::MAX)]);
                }
                job.value.drop_ended_holds();
            });
            state.tasks.update(&TaskKey::only(id), |task| task.value.excused_in_row = 0);
            state.settle_recovered(ctx, id);
        });
    }
}

pub(crate) fn requeue(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) -> Result<Reply, Rejection> {
    if let Some((array, _)) = ownership::waiting_task(state, id) {
        // An unstarted array task is already queued.
        return ownership::live_job(state, ctx, array).and(DONE);
    }
    if ownership::live_job(state, ctx, id)?.array().is_some() {
        let detail = format!("job {id} is an array: requeue its running tasks instead");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    if state.jobs.get(&id).is_some_and(|job| job.value.holds.away) {
        state.jobs.update(&id, |job| job.value.lending_mut().loan.iter_mut().for_each(|loan| loan.is_recalled = true));
        return DONE;
    }
    let task = TaskKey::only(id);
    match state.tasks.get(&task).map(|task| task.value.phase.clone()) {
        Some(Phase::Leased { token }) => state.change_job(ctx, id, |state, ctx| {
            let is_owner = state.jobs.get(&id).is_some_and(|job| state.user_name(job.value.user) == ctx.actor);
            let cause = if is_owner { VerdictCause::RequeueByOwner } else { VerdictCause::Requeue };
            let text = format!("{} {}", wording::REQUEUED_BY, ownership::author_name(state, ctx.actor));
            state.decide(ctx, token, Ruling::new(VerdictKind::Preempted, text).caused_by(cause))
        })?,
        Some(phase @ Phase::Retrying { .. }) => state.change_job(ctx, id, |state, _| {
            if let Some(next) = transition::next(&phase, Trigger::BackoffOver) {
                state.tasks.update(&task, |task| task.value.phase = next.phase);
            }
        }),
        Some(Phase::Pending) => state.lift_retry_exclusion(id),
        Some(Phase::Ended { .. }) | None => {}
    }
    DONE
}
