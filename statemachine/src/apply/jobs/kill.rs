//! Kill: a Cancel or CancelTasks that also marks the live attempts as killed, so that their agents send SIGKILL at once.
//! It applies to attempts that are already ending, whose verdict stands.
//!
//! Refuses what those commands refuse. A second kill is accepted and changes nothing.

use super::{cancel, cancel_tasks, ownership};
use crate::command::context::{Ctx, DONE};
use crate::command::{Rejection, Reply};
use crate::id::{JobId, TaskKey, Token};
use crate::record::{Job, Phase};
use crate::state::State;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: JobId,
    ranges: &[(u32, u32)],
) -> Result<Reply, Rejection> {
    if !ranges.is_empty() {
        cancel_tasks::apply(state, ctx, id, ranges)?;
    } else if let Some(token) = state.lease_token(id) {
        let is_cancelled = cancel::is_cancelled(ownership::live_job(state, ctx, id)?);
        // A single change, so that watchers get one event for the lease.
        state.change_job(ctx, id, |state, ctx| {
            if !is_cancelled {
                cancel::stop_job(state, ctx, id, ctx.actor);
            }
            mark_killed(state, token);
        });
        return DONE;
    } else {
        cancel::apply(state, ctx, id)?;
    }
    // Array tasks get their verdicts from the cancel's chore.
    let leased = state.selected_jobs(id, ranges).filter_map(|(task, _)| Some((task, state.lease_token(task)?)));
    for (task, token) in leased.collect::<Vec<_>>() {
        state.change_job(ctx, task, |state, _| mark_killed(state, token));
    }
    DONE
}

fn mark_killed(state: &mut State, token: Token) {
    if state.leases.get(&token).is_some_and(|lease| !lease.value.killed) {
        state.leases.update(&token, |lease| lease.value.killed = true);
    }
}

impl State {
    /// The token of the job's live attempt.
    pub fn lease_token(&self, id: JobId) -> Option<Token> {
        match self.tasks.get(&TaskKey::only(id))?.value.phase {
            Phase::Leased { token } => Some(token),
            _ => None,
        }
    }

    /// The job and, for an array, its started tasks with an index in `ranges`; empty = all of them.
    pub fn selected_jobs(&self, id: JobId, ranges: &[(u32, u32)]) -> impl Iterator<Item = (JobId, &Job)> {
        let tasks = self.jobs.get(&id).map_or(0, |job| job.value.ids_of_tasks());
        let is_selected =
            move |index| ranges.is_empty() || ranges.iter().any(|(first, last)| (*first..=*last).contains(&index));
        let jobs = self.jobs.range(id..=JobId(id.0.saturating_add(tasks))).map(|(id, job)| (*id, &job.value));
        jobs.filter(move |(_, job)| job.element().is_none_or(|task| is_selected(task.index)))
    }
}
