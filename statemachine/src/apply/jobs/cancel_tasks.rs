//! CancelTasks: cancels some tasks of an array, named by ranges of indexes.
//!
//! Tasks that have begun are jobs: a chore cancels them, and none of them starts again meanwhile. Tasks that have not
//! begun are kept as ranges of numbers in the array's [`Progress`]: they count as CANCELLED at once, never become jobs,
//! and the array goes on with the task behind them.
//!
//! Refuses INVALID_SPEC, NOT_FOUND, ALREADY_ENDED (all named tasks have ended), NOT_OWNER, CONFLICT while a restored
//! cluster asks its partners, and LIMIT for too many ranges. A second cancel of tasks that still run is accepted and
//! changes nothing.

use super::ownership;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::id::*;
use crate::jobs::array::pending::MAX_HELD_RANGES;
use crate::jobs::array::ranges::{TaskNumberRange, between, common, has, joined, merged};
use crate::jobs::view::ShownState;
use crate::record::*;
use crate::state::State;

/// Ranges of cancelled tasks that an array keeps, and ranges in one command.
const MAX_CANCELLED_RANGES: usize = 64;
/// Maximum number of cancelling users recorded per array.
const MAX_CANCELLING_USERS: usize = 8;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: JobId,
    ranges: &[(u32, u32)],
) -> Result<Reply, Rejection> {
    let job = ownership::live_job(state, ctx, id)?;
    let Some((array, progress)) = job.array() else {
        return Err(Rejection::new(Code::InvalidSpec, format!("array_job_id is {id}, which is not an array")));
    };
    let named = numbers(id, array, ranges)?;
    let begun = between(&named, 0, progress.begun);
    let open = state.open_among(id, &begun);
    // After a cancel of the whole array, a deadline or a failed parent nothing is left that could begin.
    let unstarted = if progress.rest.is_some() { Vec::new() } else { common(&progress.unstarted(array), &named) };
    if unstarted.is_empty() && open != Some(OpenTasks::Runs) {
        return if open.is_some() { DONE } else { Err(ended(state, id, array, &named)) };
    }
    if job.holds.is_unsettled() && !unstarted.is_empty() {
        let detail = format!("a partner may run tasks of array {id} that this restored cluster does not know of yet");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    let mut progress = progress.clone();
    progress.cancel(&unstarted);
    if open == Some(OpenTasks::Runs) {
        progress.stopping = joined(&progress.stopping, &begun);
    }
    check_ranges(id, &progress)?;
    let kept = progress.cancelled.len().max(progress.stopping.len());
    if kept > MAX_CANCELLED_RANGES {
        let detail = format!(
            "array {id} would have {kept} ranges of tasks that were cancelled before they started, the limit is {MAX_CANCELLED_RANGES}: \
             cancel neighbours of those, or the whole array"
        );
        return Err(Rejection::new(Code::Limit, detail));
    }
    state.change_job(ctx, id, |state, ctx| {
        progress.note_cancelled_by(state.intern_user(ctx.actor));
        state.jobs.update(&id, |job| job.value.progress_mut().map(|known| *known = progress));
        state.ripen_tasks(id);
        state.end_array(ctx, id);
        state.note_ended_peer(ctx, id);
    });
    DONE
}

/// The refusal when all named tasks have ended.
pub(super) fn ended(state: &State, id: JobId, array: &Array, named: &[TaskNumberRange]) -> Rejection {
    let detail = match named {
        [(first, last)] if first == last => {
            let outcome = state.outcome_of_task(id, *first).map_or("", |outcome| ShownState::from(outcome).name());
            let index = array.index_of(*first).unwrap_or_default();
            format!("task {index} of array {id} has ended: {outcome}")
        }
        _ => format!("all of these tasks of array {id} have ended"),
    };
    Rejection::new(Code::AlreadyEnded, detail)
}

/// The numbers of the tasks whose indexes are in these ranges. Each range must name a task.
pub(super) fn numbers(id: JobId, array: &Array, ranges: &[(u32, u32)]) -> Result<Vec<TaskNumberRange>, Rejection> {
    if ranges.is_empty() || ranges.len() > MAX_CANCELLED_RANGES {
        let detail = format!("ranges has {} items, must have 1 to {MAX_CANCELLED_RANGES}", ranges.len());
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    let mut named = Vec::new();
    for (first, last) in ranges {
        let (known, mut before) = (named.len(), 0u32);
        for (from, to) in &array.ranges {
            let (low, high) = (*first.max(from), *last.min(to));
            if low <= high {
                let number = |index: u32| before.saturating_add(index.saturating_sub(*from));
                named.push((number(low), number(high)));
            }
            before = before.saturating_add(to.saturating_sub(*from)).saturating_add(1);
        }
        if named.len() == known {
            let what = if first == last { first.to_string() } else { format!("{first}-{last}") };
            return Err(Rejection::new(Code::NotFound, format!("array {id} has no task {what}")));
        }
    }
    Ok(merged(named))
}

/// What a cancel finds among tasks that have begun.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenTasks {
    /// All that have not ended are being cancelled.
    Stops,
    Runs,
}

impl Array {
    /// The indexes of the tasks with these numbers, as ranges; the inverse of `numbers`.
    pub fn indexes_of(&self, numbers: &[(u32, u32)]) -> Vec<(u32, u32)> {
        let mut indexes = Vec::new();
        for (first, last) in numbers {
            let mut before = 0u32;
            for (from, to) in &self.ranges {
                let end = before.saturating_add(to.saturating_sub(*from));
                let (low, high) = ((*first).max(before), (*last).min(end));
                if low <= high {
                    let index = |number: u32| from.saturating_add(number.saturating_sub(before));
                    indexes.push((index(low), index(high)));
                }
                before = end.saturating_add(1);
            }
        }
        merged(indexes)
    }
}

impl Progress {
    fn note_cancelled_by(&mut self, user: UserId) {
        self.cancelled_by.retain(|known| *known != user);
        self.cancelled_by.push(user);
        let more = self.cancelled_by.len().saturating_sub(MAX_CANCELLING_USERS);
        self.cancelled_by.drain(..more);
    }
}

impl Job {
    /// The users who may have cancelled an array task that has no record of its own. `alone` means that the task was
    /// cancelled rather than the whole array.
    pub fn task_cancelled_by(&self, alone: bool) -> Vec<UserId> {
        match (self.stop(), self.array()) {
            (Some(stop), _) if !alone => vec![stop.by],
            (_, Some((_, progress))) => progress.cancelled_by.clone(),
            (_, None) => Vec::new(),
        }
    }

    /// Whether a partial cancellation of this array is pending for `task`.
    pub(crate) fn stops_task(&self, task: &Job) -> bool {
        let stopping = self.array().filter(|(_, progress)| !progress.stopping.is_empty());
        let number = |array: &Array| array.nth_of(task.element()?.index);
        stopping.is_some_and(|(array, progress)| number(array).is_some_and(|number| has(&progress.stopping, number)))
    }
}

impl State {
    /// Looks for tasks with these numbers that have not ended.
    fn open_among(&self, array: JobId, begun: &[TaskNumberRange]) -> Option<OpenTasks> {
        let jobs = begun.iter().flat_map(|(first, last)| {
            self.jobs.range(array.nth_task(*first)..=array.nth_task(*last)).map(|(_, job)| &job.value)
        });
        let mut found = None;
        for job in jobs.filter(|job| job.ended.is_none()) {
            if !self.is_stopped(job) {
                return Some(OpenTasks::Runs);
            }
            found = Some(OpenTasks::Stops);
        }
        found
    }

    /// The next task with a pending partial cancellation, if any.
    pub(super) fn next_stopping(&mut self, ctx: &mut Ctx<'_>, id: JobId) -> Option<JobId> {
        let (_, progress) = self.jobs.get(&id)?.value.array().filter(|(_, progress)| !progress.stopping.is_empty())?;
        let open = |(first, last): &TaskNumberRange| {
            let mut jobs = self.jobs.range(id.nth_task(*first)..=id.nth_task(*last));
            jobs.find(|(_, job)| job.value.ended.is_none()).map(|(job, _)| *job)
        };
        let found = progress.stopping.iter().find_map(open);
        // Task ids follow the array's own id.
        let next = found.and_then(|job| u32::try_from(job.0.saturating_sub(id.0)).ok()).unwrap_or(u32::MAX);
        let left = between(&progress.stopping, next, u32::MAX);
        self.change_job(ctx, id, |state, _| {
            state.jobs.update(&id, |job| job.value.progress_mut().map(|progress| progress.stopping = left));
        });
        found
    }
}

/// Refuses a change after which the array would have to keep too many ranges.
pub(super) fn check_ranges(id: JobId, progress: &Progress) -> Result<(), Rejection> {
    let kept = progress.held_ranges();
    if kept <= MAX_HELD_RANGES {
        return Ok(());
    }
    let detail = format!(
        "array {id} would have {kept} ranges of tasks that are or were held and have not started, the limit is \
         {MAX_HELD_RANGES}: name neighbours of those, or the whole array"
    );
    Err(Rejection::new(Code::Limit, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_index_ranges_convert_to_task_number_ranges() {
        let array = Array { ranges: vec![(0, 0), (4, 4), (8, 8), (100, 199)], throttle: 0 };
        let numbers = |ranges: &[(u32, u32)]| numbers(JobId(17), &array, ranges).map_err(|no| no.detail);
        assert_eq!(numbers(&[(0, 8)]), Ok(vec![(0, 2)]), "each fourth index is one range of tasks");
        assert_eq!(numbers(&[(150, u32::MAX), (4, 4), (8, 100)]), Ok(vec![(1, 3), (53, 102)]));
        assert_eq!(numbers(&[(0, 0), (5, 7)]), Err("array 17 has no task 5-7".to_owned()));
        assert_eq!(numbers(&[(9, 2)]), Err("array 17 has no task 9-2".to_owned()));
        assert_eq!(array.indexes_of(&[(1, 3), (53, 102)]), [(4, 4), (8, 8), (100, 100), (150, 199)]);
        assert_eq!(numbers(&[]), Err("ranges has 0 items, must have 1 to 64".to_owned()));
    }
}
