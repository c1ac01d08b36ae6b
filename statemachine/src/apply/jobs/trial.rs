//! Applies a submission or an update to a copy of the state, so that the leader can judge the job as it will be stored.

use super::{submit, update};
use crate::command::context::Ctx;
use crate::command::{Rejection, SubmitJob, UpdateJob};
use crate::id::JobId;
use crate::rules::JobKind;
use crate::state::State;

/// The state after this submission, and the job's ID in it. The job's upload need not exist yet.
pub fn admitted_job(state: &State, user: &str, kind: JobKind, submit: &SubmitJob) -> Result<(State, JobId), Rejection> {
    let mut trial = state.clone();
    let mut ctx = Ctx { job_kind: Some(kind), ..Ctx::new(state, 0, user, None) };
    submit::apply(&mut trial, &mut ctx, Box::new(submit.clone()))?;
    Ok((trial, JobId(state.meta.next_job)))
}

/// The state after this update.
pub fn updated_job(state: &State, user: &str, update: &UpdateJob) -> Result<State, Rejection> {
    let mut trial = state.clone();
    update::apply(&mut trial, &mut Ctx::new(state, 0, user, None), update)?;
    Ok(trial)
}
