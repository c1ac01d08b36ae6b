//! A sweep as the API shows it: its first array, with the state, result and progress of all members.

use api_model::tasks::{count, union};
use proto::v1;
use statemachine::State;
use statemachine::record::TaskOutcome;
use vocabulary::JobState;

use super::members::{Member, Sweep};
use crate::api::enum_names;

pub(super) fn rerun(state: &State, member: &Member) -> v1::Rerun {
    let name = match &member.job.ended {
        Some(end) => enum_names::outcome(end.outcome),
        None => state.job_view(member.id).map_or("", |view| view.task.state.name()),
    };
    v1::Rerun {
        job_id: member.id.0,
        state: name.to_owned(),
        is_lone_task: member.is_lone_task(),
        indexes: member.indexes.clone(),
        standing: member.standing.clone(),
        again_of: member.job.spec.again_of().0,
        request_id: member.job.request.map(|id| id.to_string()).unwrap_or_default(),
    }
}

/// The member whose reason or result is that of the sweep: the oldest unfinished one, or else one that decides the
/// outcome.
pub(super) fn leading_member(sweep: &Sweep) -> &Member {
    let unfinished = sweep.members.iter().find(|member| !member.unfinished().is_empty());
    unfinished.or(sweep.outcome_so_far().map(|(_, member)| member)).unwrap_or(&sweep.members[0])
}

/// Turns the view of the array into that of its sweep. `leading` is the view of the [`leading_member`].
pub(super) fn merge(view: &mut v1::Job, state: &State, sweep: &Sweep, leading: v1::Job) {
    view.unstarted_indexes = union(sweep.members.iter().flat_map(|member| member.unstarted(state)));
    let unfinished: u32 = sweep.members.iter().map(|member| count(&member.unfinished())).sum();
    let left = count(&view.unstarted_indexes);
    let ended = |outcome| count(&sweep.ended(&[outcome]));
    view.array = Some(v1::ArrayProgress {
        tasks: count(&sweep.members[0].indexes),
        left,
        next_index: view.unstarted_indexes.first().map_or(0, |range| range.first),
        open: unfinished - left,
        succeeded: ended(TaskOutcome::Succeeded),
        failed: ended(TaskOutcome::Failed),
        timed_out: ended(TaskOutcome::TimedOut),
        cancelled: ended(TaskOutcome::Cancelled),
        skipped: ended(TaskOutcome::Skipped),
        never_started: view.array.map_or(0, |progress| progress.never_started),
    });
    view.cancelled_indexes = api_model::tasks::intersection(&view.cancelled_indexes, &sweep.members[0].standing);
    if unfinished > 0 {
        set_unfinished(view, leading, unfinished > left);
    } else if let Some((outcome, _)) = sweep.outcome_so_far() {
        set_ended(view, sweep, leading, outcome);
    }
}

fn set_unfinished(view: &mut v1::Job, leading: v1::Job, is_under_way: bool) {
    view.state = if is_under_way { JobState::Running } else { JobState::Pending }.to_string();
    view.result = None;
    view.ended_unix_ms = 0;
    view.ended_clock_ms = 0;
    view.ending = leading.ending;
    view.reason = leading.reason;
    view.reason_code = leading.reason_code;
    view.latest_start_unix_ms = leading.latest_start_unix_ms;
    view.notes = leading.notes;
    view.held_indexes = leading.held_indexes;
    if let Some(spec) = &mut view.spec {
        spec.hold = leading.spec.is_some_and(|spec| spec.hold);
    }
}

fn set_ended(view: &mut v1::Job, sweep: &Sweep, leading: v1::Job, outcome: TaskOutcome) {
    view.state = enum_names::outcome(outcome).to_owned();
    let ends = sweep.members.iter().filter(|member| !member.standing.is_empty());
    if let Some(last) = ends.filter_map(|member| member.job.ended.as_ref()).max_by_key(|end| end.real_ms()) {
        view.ended_unix_ms = last.wall_ms;
        view.ended_clock_ms = last.real_ms();
    }
    let mut result = leading.result.unwrap_or_default();
    if result.outcome != view.state {
        // Its cause is that of tasks that were replaced.
        result = v1::Result { outcome: view.state.clone(), revision: result.revision, ..Default::default() };
    }
    view.result = Some(v1::Result { unix_ms: view.ended_unix_ms, ..result });
}
