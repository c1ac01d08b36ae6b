//! Finds the job that a user's command names, and checks that it has not ended and belongs to the user. In a secure
//! cluster operators may change all jobs, and owners of a tenant those in it.
//!
//! Refuses NOT_FOUND, CONFLICT (the task of an array that has not started), ALREADY_ENDED, NOT_OWNER.

use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::JobId;
use crate::record::{Job, TaskOutcome};
use crate::state::State;

/// The array and index of a task that is no job and may still start. Below level 2 it can't be named.
pub(super) fn waiting_task(state: &State, id: JobId) -> Option<(JobId, u32)> {
    state.unstarted_task(id).filter(|_| state.meta.level >= 2 && state.end_of_unstarted(id).is_none())
}

pub(crate) fn live_job<'a>(state: &'a State, ctx: &Ctx<'_>, id: JobId) -> Result<&'a Job, Rejection> {
    let ended = |outcome: TaskOutcome| {
        let name = crate::jobs::view::ShownState::from(outcome).name();
        Rejection::new(Code::AlreadyEnded, format!("job {id} has ended: {name}"))
    };
    let job = match state.jobs.get(&id) {
        Some(job) => &job.value,
        None => {
            if let Some(outcome) = state.end_of_unstarted(id).filter(|_| state.meta.level >= 2) {
                return Err(ended(outcome));
            }
            if let Some((array, index)) = state.unstarted_task(id) {
                let detail =
                    format!("task {index} of array {array} has not started: only the whole array can be changed");
                return Err(Rejection::new(Code::Conflict, detail));
            }
            let unknown = || Rejection::new(Code::NotFound, format!("there is no job {id}"));
            return Err(state.ended_job(id).map_or_else(unknown, |(outcome, _)| ended(outcome)));
        }
    };
    match &job.ended {
        Some(end) => Err(ended(end.outcome)),
        None => check_owner(state, ctx, job).map(|()| job),
    }
}

/// Whom notes and verdicts name as the author of a command.
pub(crate) fn author_name<'a>(state: &State, actor: &'a str) -> &'a str {
    if actor.is_empty() && state.meta.level >= 7 { crate::command::LEADER_NAME } else { actor }
}

/// The leader's own commands have no actor and may change any job.
fn check_owner(state: &State, ctx: &Ctx<'_>, job: &Job) -> Result<(), Rejection> {
    let owner = state.user_name(job.user);
    if ctx.actor.is_empty() || owner.is_empty() || ctx.actor == owner || state.manages(ctx.actor, job.tenant) {
        return Ok(());
    }
    Err(Rejection::new(Code::NotOwner, format!("the job is {owner}'s, not {}'s", ctx.actor)))
}
