//! Only an operator may release a hold that an operator has placed.

use super::{cancel_tasks, ownership};
use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::*;
use crate::jobs::array::ranges::common;
use crate::record::*;
use crate::state::State;

/// `ranges`: the indexes of the unstarted tasks to release; empty = the whole job.
pub(super) fn check_release(state: &State, ctx: &Ctx<'_>, id: JobId, ranges: &[(u32, u32)]) -> Result<(), Rejection> {
    if state.is_at_least(Role::Operator, ctx.actor) { Ok(()) } else { check_user_may_release(state, id, ranges) }
}

/// Refuses a release that touches an operator's hold.
pub(crate) fn check_user_may_release(state: &State, id: JobId, ranges: &[(u32, u32)]) -> Result<(), Rejection> {
    if let Some((array, index)) = ownership::waiting_task(state, id).filter(|_| ranges.is_empty()) {
        return check_user_may_release(state, array, &[(index, index)]);
    }
    let notes: Vec<JobNote> = if ranges.is_empty() {
        state.selected_jobs(id, &[]).flat_map(|(_, job)| state.notes_of(job)).collect()
    } else {
        let Some(job) = state.jobs.get(&id).map(|job| &job.value) else { return Ok(()) };
        // The release itself refuses ranges that name no tasks.
        let Some(Ok(named)) = job.spec.array().map(|array| cancel_tasks::numbers(id, array, ranges)) else {
            return Ok(());
        };
        job.notes()
            .into_iter()
            .filter(|note| note.tasks.is_empty() || !common(&note.tasks, &named).is_empty())
            .collect()
    };
    let Some(JobNote { by, .. }) = notes.iter().find(|note| note.kind == NoteKind::OperatorHold) else { return Ok(()) };
    let detail = format!("job {id} has a hold by operator {by}, which only an operator can release");
    Err(Rejection::new(Code::RoleNeeded, detail))
}
