//! Calendar rules, the only ones that follow wall time: a job's begin time, the last moment at which it may start, and
//! the windows of reservations. Once a begin time has been reached, setting the wall clock back does not undo it.

use vocabulary::Cause;

use super::nodes::reservation;
use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::TaskKey;
use crate::jobs::transition::Trigger;
use crate::record::*;
use crate::spec::JobSpec;
use crate::state::{CalendarKind, State};

/// Refuses a deadline that the job could not meet even if it started as early as it may.
pub(super) fn check_deadline(state: &State, spec: &JobSpec) -> Result<(), Rejection> {
    let window = state.reservation(spec.reservation()).filter(|(_, window)| window.begun.is_none());
    let begins_ms = window.map_or(0, |(_, window)| window.start_wall_ms);
    check_start(spec, state.meta.wall_ms.max(spec.begin_wall_ms()).max(begins_ms))
}

/// Refuses a deadline that a job started at `earliest_ms` could not meet.
pub(super) fn check_start(spec: &JobSpec, earliest_ms: i64) -> Result<(), Rejection> {
    if spec.latest_start_wall_ms().is_none_or(|latest_ms| latest_ms >= earliest_ms) {
        return Ok(());
    }
    let detail = format!(
        "deadline_wall_ms is {}; the job starts at {earliest_ms} at the earliest and may run {} ms",
        spec.deadline_wall_ms(),
        spec.limit_ms
    );
    let cause =
        Cause::DeadlineTooSoon { deadline_ms: spec.deadline_wall_ms(), start_ms: earliest_ms, limit_ms: spec.limit_ms };
    Err(Rejection::new(Code::DeadlineTooSoon, detail).with_cause(cause))
}

/// Fires the rules due by the entry's wall time, oldest first, at most `limit`.
pub(super) fn fire(state: &mut State, ctx: &mut Ctx<'_>, limit: u32) {
    for _ in 0..limit {
        let Some(rule) = state.index.calendar.get_min().copied() else { return };
        if rule.due_wall_ms > state.meta.wall_ms {
            return;
        }
        match rule.what {
            CalendarKind::Begin(job) => state.change_job(ctx, job, |state, _| {
                state.jobs.update(&job, |job| job.value.holds.begin = false);
            }),
            CalendarKind::Deadline(job) => state.change_job(ctx, job, |state, ctx| {
                state.end_unstarted(ctx, TaskKey::only(job), Trigger::Cancel, Some(EndCause::Deadline));
            }),
            CalendarKind::ReservationBegins(id) => reservation::begin(state, ctx, id),
            CalendarKind::ReservationEnds(id) => reservation::remove(state, id),
        }
    }
}
