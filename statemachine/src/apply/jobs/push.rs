//! `UpdateJob::top`: an operator puts a job ahead of all but guaranteed ones, or takes that back. The push lasts until
//! the job ends, and covers all tasks of an array. It is no part of the spec, so no resubmission or partner gets it.

use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::JobId;
use crate::record::{Push, Role};
use crate::state::State;

pub(crate) fn needs_operator() -> Rejection {
    Rejection::new(Code::RoleNeeded, "only an operator can put a job at the top of the queue, or take that back")
}

/// An open cluster has no roles, and lets anyone change the policy.
pub(super) fn check(state: &State, actor: &str) -> Result<(), Rejection> {
    if state.people.is_empty() || state.is_at_least(Role::Operator, actor) { Ok(()) } else { Err(needs_operator()) }
}

pub(super) fn apply(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, top: bool) {
    // This also wakes the planner.
    state.meta.policy = state.meta.policy.saturating_add(1);
    let push = top.then(|| Box::new(Push { by: ctx.actor.to_owned(), serial: state.meta.policy }));
    let changed = state.selected_jobs(id, &[]).filter(|(_, job)| job.ended.is_none() && (top || job.push().is_some()));
    for id in changed.map(|(id, _)| id).collect::<Vec<_>>() {
        state.change_job(ctx, id, |state, _| {
            state.jobs.update(&id, |job| job.value.rare.get_or_insert_default().push.clone_from(&push))
        });
    }
}
