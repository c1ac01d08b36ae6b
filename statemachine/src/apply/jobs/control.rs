//! ControlJob: a cancel, kill, hold or requeue that also leaves a note on the job. `jobs::notes` has their rules.
//!
//! Refuses what the plain command refuses; INVALID_SPEC for a bad reason; ROLE_NEEDED for an operator's hold by anyone
//! else; LIMIT for too many notes.

use super::{cancel, cancel_tasks, hold, hold_tasks, kill, ownership};
use crate::command::context::Ctx;
use crate::command::{Code, ControlJob, JobAction, Rejection, Reply};
use crate::id::*;
use crate::jobs::array::ranges::{TaskNumberRange, common, without};
use crate::record::*;
use crate::state::State;

const MAX_REASON_BYTES: usize = 256;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, control: &ControlJob) -> Result<Reply, Rejection> {
    check(state, ctx, control)?;
    let (id, ranges) = match ownership::waiting_task(state, control.job).filter(|_| control.ranges.is_empty()) {
        // An unstarted task is already queued, so there is nothing to explain.
        Some(_) if control.action == JobAction::Requeue => return hold::requeue(state, ctx, control.job),
        Some((array, index)) => (array, vec![(index, index)]),
        None => (control.job, control.ranges.clone()),
    };
    let job = ownership::live_job(state, ctx, id)?;
    let kind = match control.action {
        JobAction::Cancel | JobAction::Kill => NoteKind::Cancel,
        JobAction::Hold => NoteKind::Hold,
        JobAction::OperatorHold => NoteKind::OperatorHold,
        JobAction::Requeue => NoteKind::Requeue { attempt: latest_attempt(state, id, job) },
    };
    let tasks = if ranges.is_empty() { Vec::new() } else { affected_tasks((id, job), kind, &ranges)? };
    let has_effect = ranges.is_empty() || !tasks.is_empty();
    let note = JobNote {
        kind,
        by: ownership::author_name(state, ctx.actor).to_owned(),
        reason: control.reason.clone(),
        tasks,
    };
    let notes = has_effect.then(|| job.notes_with(id, note)).transpose()?;

    let reply = match control.action {
        JobAction::Cancel if ranges.is_empty() => cancel::apply(state, ctx, id),
        JobAction::Cancel => cancel_tasks::apply(state, ctx, id, &ranges),
        JobAction::Kill => kill::apply(state, ctx, id, &ranges),
        JobAction::Hold | JobAction::OperatorHold if ranges.is_empty() => hold::hold(state, ctx, id),
        JobAction::Hold | JobAction::OperatorHold => hold_tasks::apply(state, ctx, id, &ranges, true),
        JobAction::Requeue => hold::requeue(state, ctx, id),
    }?;
    if let Some(notes) = notes {
        state.change_job(ctx, id, |state, _| {
            state.jobs.update(&id, |job| job.value.rare.get_or_insert_default().notes = notes)
        });
    }
    Ok(reply)
}

fn check(
    state: &State,
    ctx: &Ctx<'_>,
    ControlJob { job: _, ranges, action, reason }: &ControlJob,
) -> Result<(), Rejection> {
    let invalid = |detail: String| Err(Rejection::new(Code::InvalidSpec, detail));
    if reason.len() > MAX_REASON_BYTES {
        return invalid(format!("reason has {} bytes, the limit is {MAX_REASON_BYTES}", reason.len()));
    }
    // Reasons go into logs, terminals and mail.
    if reason.contains(|c: char| c.is_control() || ['\u{2028}', '\u{2029}'].contains(&c)) {
        return invalid("reason has a line break or another control character".to_owned());
    }
    match action {
        JobAction::OperatorHold if !state.is_at_least(Role::Operator, ctx.actor) => {
            Err(Rejection::new(Code::RoleNeeded, "an operator's hold requires an operator"))
        }
        JobAction::OperatorHold => Ok(()),
        JobAction::Requeue if !ranges.is_empty() => invalid("ranges is set, but a requeue names one job".to_owned()),
        _ if reason.is_empty() => invalid("reason is empty".to_owned()),
        _ => Ok(()),
    }
}

fn latest_attempt(state: &State, id: JobId, job: &Job) -> u32 {
    let here = state.tasks.get(&TaskKey::only(id)).map_or(0, |task| task.value.attempt);
    job.loan().and_then(|loan| loan.live.as_ref()).map_or(here, |live| live.attempt)
}

/// The numbers of the named tasks that the action changes.
fn affected_tasks(
    (id, job): (JobId, &Job),
    kind: NoteKind,
    ranges: &[(u32, u32)],
) -> Result<Vec<TaskNumberRange>, Rejection> {
    // The plain command refuses a job that is no array.
    let Some((array, progress)) = job.array() else { return Ok(Vec::new()) };
    let named = cancel_tasks::numbers(id, array, ranges)?;
    Ok(match kind.is_hold() {
        true => common(&named, &progress.unstarted(array)),
        false => without(&named, &progress.cancelled),
    })
}
