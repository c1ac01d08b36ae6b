//! HoldTasks: holds or releases tasks of an array that have not begun, named by ranges of indexes. The array goes on
//! with the others. Named tasks that have begun are jobs with holds of their own, and stay as they are.
//!
//! To release some tasks of a held array turns its hold into one of all its other tasks that have not begun.
//!
//! Refuses INVALID_SPEC, NOT_FOUND, ALREADY_ENDED (all named tasks ended before they began), NOT_OWNER, ROLE_NEEDED
//! for the release of an operator's hold, and LIMIT for too many ranges. Tasks that are in the wanted state already are accepted.

use super::{cancel_tasks, operator_holds, ownership};
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::id::*;
use crate::jobs::array::ranges::{common, without};
use crate::state::State;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: JobId,
    ranges: &[(u32, u32)],
    held: bool,
) -> Result<Reply, Rejection> {
    let job = ownership::live_job(state, ctx, id)?;
    let Some((array, before)) = job.array() else {
        return Err(Rejection::new(Code::InvalidSpec, format!("array_job_id is {id}, which is not an array")));
    };
    let (named, left) = (cancel_tasks::numbers(id, array, ranges)?, before.unstarted(array));
    let tasks = common(&left, &named);
    if tasks.is_empty() || before.rest.is_some() {
        let has_jobs = !without(&without(&named, &left), &before.cancelled).is_empty();
        return if has_jobs { DONE } else { Err(cancel_tasks::ended(state, id, array, &named)) };
    }
    if !held {
        operator_holds::check_release(state, ctx, id, ranges)?;
    }
    let (mut progress, is_split) = (before.clone(), job.holds.user && !held);
    if is_split {
        progress.hold(&without(&left, &tasks));
    }
    match held {
        true => progress.hold(&tasks),
        false => progress.release(&tasks),
    }
    cancel_tasks::check_ranges(id, &progress)?;
    // Wakes the planner for the array's queued retries, as Release does.
    if is_split && state.meta.level >= 4 {
        state.meta.policy = state.meta.policy.saturating_add(1);
    }
    state.change_job(ctx, id, |state, _| {
        state.jobs.update(&id, |job| {
            job.value.holds.user &= !is_split;
            if is_split {
                job.value.narrow_holds_to(&left);
            }
            job.value.progress_mut().into_iter().for_each(|known| known.clone_from(&progress));
            job.value.drop_ended_holds();
        });
    });
    DONE
}
