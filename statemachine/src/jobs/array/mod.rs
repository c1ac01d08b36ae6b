//! Job arrays: one job that stands for many tasks with the same spec and body, and starts them in index order.
//! `pending` selects the next one.
//!
//! A task that has not started is only a number. At its first grant it becomes a job, whose id was reserved at the
//! submission: the n-th task of array 17 is job 17 + 1 + n. From then on it is retried, preempted, cancelled and kept
//! in history like any job; the array counts its tasks and ends with the last one.

pub(crate) mod pending;
pub(crate) mod ranges;

use vocabulary::array::MAX_RANGES;

use crate::command::context::Ctx;
use crate::event::Change;
use crate::id::*;
use crate::record::*;
pub use crate::record::{Array, ArrayRole, DependencyProgress, Element, Progress};
use crate::settings::Settings;
use crate::state::State;

/// Maximum number of tasks of one array.
pub const MAX_TASKS: u64 = 10_000_000;

impl Progress {
    /// How many more tasks may start now.
    pub fn room(&self, array: &Array, settings: &Settings) -> u32 {
        let freed = self.paced.map_or(u32::MAX, |paced| self.waiting_below(paced.freed));
        array.max_open(settings).saturating_sub(self.open).min(self.unheld(array)).min(freed)
    }

    pub(crate) fn count(&mut self, outcome: TaskOutcome, tasks: u32) {
        let slot = &mut self.ended[outcome as usize];
        *slot = slot.saturating_add(tasks);
    }

    /// The array's own outcome: the first that occurs among its tasks.
    fn outcome(&self) -> TaskOutcome {
        let all = TaskOutcome::ALL.into_iter();
        all.zip(self.ended).find(|(_, count)| *count > 0).map_or(TaskOutcome::Succeeded, |(outcome, _)| outcome)
    }
}

impl Array {
    /// Why the array is invalid, if it is.
    pub fn validation_error(&self) -> Option<String> {
        if self.ranges.is_empty() {
            return Some("array names no index".into());
        }
        if self.ranges.len() > MAX_RANGES {
            return Some(format!("array has {} ranges, the limit is {MAX_RANGES}", self.ranges.len()));
        }
        if let Some((first, last)) = self.ranges.iter().find(|(first, last)| last < first) {
            return Some(format!("array has the range {first}-{last}, which ends before it begins"));
        }
        if let Some(pair) = self.ranges.windows(2).find(|pair| pair[1].0 <= pair[0].1) {
            return Some(format!(
                "array has the range {}-{} behind {}-{}, must rise and name each index once",
                pair[1].0, pair[1].1, pair[0].0, pair[0].1
            ));
        }
        let count = self.count();
        (count > MAX_TASKS).then(|| format!("array has {count} tasks, the limit is {MAX_TASKS}"))
    }

    /// Tasks that may be open at a time.
    pub fn max_open(&self, settings: &Settings) -> u32 {
        if self.throttle == 0 { settings.array_open } else { self.throttle.min(settings.array_open) }
    }
}

impl Job {
    /// Number of ids after the job's own that belong to its tasks.
    pub(crate) fn ids_of_tasks(&self) -> u64 {
        self.array().map_or(0, |(array, _)| u64::from(array.tasks()))
    }

    /// The array and index that the processes of job `id` see. A lone task counts as its own array, so that its output
    /// files do not replace the old task's.
    pub fn position_seen(&self, id: JobId) -> Option<Element> {
        self.element().or_else(|| Some(Element { array: id, index: self.spec.lone_task()?.index }))
    }
}

impl JobId {
    /// The job id of the array's n-th task.
    pub fn nth_task(self, nth: u32) -> Self {
        Self(self.0.saturating_add(1).saturating_add(u64::from(nth)))
    }
}

impl State {
    /// The job that holds a job's body: for a task, its array.
    pub fn body_id(&self, id: JobId) -> JobId {
        self.jobs.get(&id).and_then(|job| job.value.element()).map_or(id, |element| element.array)
    }

    pub fn body(&self, id: JobId) -> Option<&Body> {
        self.bodies.get(&self.body_id(id))
    }

    /// The array of a task, while both are in memory.
    pub fn array_of(&self, job: &Job) -> Option<&Job> {
        self.jobs.get(&job.element()?.array).map(|array| &array.value)
    }

    /// Whether the job was cancelled, directly or through its array.
    pub fn is_stopped(&self, job: &Job) -> bool {
        job.stop().is_some() || self.array_of(job).is_some_and(|array| array.stop().is_some() || array.stops_task(job))
    }

    /// The job must not start. A user's hold on an array also holds its tasks that started before.
    pub fn is_barred(&self, job: &Job) -> bool {
        self.is_stopped(job)
            || job.holds.any()
            || self.array_of(job).is_some_and(|array| array.holds.user || array.holds.launch)
    }

    /// The task of a job that starts next, as plans name it: for an array `{array, index}`, since the task is no job
    /// yet. `nth` further tasks count as started. `None` if no more may start.
    pub fn task_to_start(&self, id: JobId, nth: u32) -> Option<TaskKey> {
        let job = &self.jobs.get(&id)?.value;
        let Some((array, progress)) = job.array() else { return (nth == 0).then_some(TaskKey::only(id)) };
        if nth >= progress.room(array, &self.meta.settings) {
            return None;
        }
        let index = array.index_of(progress.number_after(nth))?;
        Some(TaskKey { job: id, index })
    }

    /// The task that plans name for a waiting job.
    pub fn front_task(&self, id: JobId) -> TaskKey {
        self.task_to_start(id, 0).unwrap_or(TaskKey::only(id))
    }

    /// For an id reserved for an array's task that has not started: the array, and the task's index.
    pub fn unstarted_task(&self, id: JobId) -> Option<(JobId, u32)> {
        let (last, found) = self.jobs.range(..=id).next_back()?;
        let array_id = found.value.element().map_or(*last, |element| element.array);
        let (array, progress) = self.jobs.get(&array_id)?.value.array()?;
        let nth = u32::try_from(id.0.checked_sub(array_id.0.saturating_add(1))?).ok()?;
        let index = array.index_of(nth)?;
        progress.is_unstarted(nth).then_some((array_id, index))
    }

    /// For the id of an unstarted task: the array's progress and the task's number.
    fn among_unstarted(&self, id: JobId) -> Option<(&Progress, u32)> {
        let (array, index) = self.unstarted_task(id)?;
        let (array, progress) = self.jobs.get(&array)?.value.array()?;
        Some((progress, array.nth_of(index)?))
    }

    /// Whether the id was set aside for the task of an array that was cancelled before it began.
    pub fn is_cancelled_unstarted(&self, id: JobId) -> bool {
        self.among_unstarted(id).is_some_and(|(progress, number)| progress.is_cancelled(number))
    }

    /// Whether the ID belongs to an unstarted array task that is held individually.
    pub fn is_held_unstarted(&self, id: JobId) -> bool {
        self.among_unstarted(id).is_some_and(|(progress, number)| progress.is_held(number))
    }

    /// The outcome of the array task with this ID, if it ended without starting.
    pub(crate) fn end_of_unstarted(&self, id: JobId) -> Option<TaskOutcome> {
        match self.among_unstarted(id) {
            Some((progress, number)) => Some(progress.end_of(number)?.0),
            None => Some(self.ended_unstarted(id)?.0),
        }
    }

    /// The indexes of an array's tasks that ended in one of these ways. `job`: its record, which may have left memory.
    pub fn tasks_that_ended(&self, id: JobId, job: &Job, wanted: &[TaskOutcome]) -> Vec<(u32, u32)> {
        let Some((array, progress)) = job.array() else { return Vec::new() };
        let mut found: Vec<(u32, u32)> = Vec::new();
        for (number, index) in (0..).zip(array.ranges.iter().flat_map(|(first, last)| *first..=*last)) {
            if self.known_task_outcome(id, progress, number).is_none_or(|outcome| !wanted.contains(&outcome)) {
                continue;
            }
            match found.last_mut() {
                Some((_, last)) if last.checked_add(1) == Some(index) => *last = index,
                _ => found.push((index, index)),
            }
        }
        found
    }

    /// How the task with this number among those of array `id` has ended; `None` if it has not, or has left history.
    pub fn known_task_outcome(&self, id: JobId, progress: &Progress, number: u32) -> Option<TaskOutcome> {
        match progress.end_of(number) {
            Some((outcome, _)) => Some(outcome),
            None if progress.is_unstarted(number) => None,
            None => self.outcome_of_job(id.nth_task(number)),
        }
    }

    /// How a job in memory or history has ended.
    pub fn outcome_of_job(&self, id: JobId) -> Option<TaskOutcome> {
        match self.jobs.get(&id) {
            Some(job) => job.value.ended.as_ref().map(|end| end.outcome),
            None => self.ended_job(id).map(|(outcome, _)| outcome),
        }
    }

    /// The job that the next task of an array becomes; `None` for the task of a plain job.
    pub(crate) fn next_element(&self, key: TaskKey) -> Option<(JobId, Job)> {
        let array = &self.jobs.get(&key.job)?.value;
        let (_, progress) = array.array()?;
        let element = Element { array: key.job, index: key.index };
        let push = array.push().cloned().map(Box::new);
        let rules = array.applied_rules().cloned().map(Box::new);
        let job = Job {
            spec: array.spec.of_element(),
            request: None,
            // After a retry or preemption the task comes before those that have not started.
            seq: array.seq.saturating_sub(1),
            rare: Some(Box::new(JobExtras {
                role: Some(ArrayRole::Task(element)),
                push,
                rules,
                ..JobExtras::default()
            })),
            unmet: 0,
            holds: Holds { after: array.holds.after && self.meta.level < 4, ..array.holds },
            ..array.clone()
        };
        Some((key.job.nth_task(progress.next_number()), job))
    }

    /// Counts the array's next task as begun, and emits the new job.
    pub(crate) fn count_begun(&mut self, ctx: &mut Ctx<'_>, array: JobId, task: JobId) {
        self.change_job(ctx, array, |state, _| {
            state.jobs.update(&array, |job| job.value.progress_mut().map(Progress::begin_next));
        });
        ctx.emit(Change::JobSubmitted { job: task });
    }

    /// Inserts the record of a task that becomes a job. Must run inside `change_job` of the task.
    pub(crate) fn insert_element(&mut self, ctx: &Ctx<'_>, id: JobId, job: Job) {
        self.tenants.update(&job.tenant, |tenant| tenant.live_jobs = tenant.live_jobs.saturating_add(1));
        self.jobs.insert(id, Versioned::new(ctx.rev, job));
    }

    /// Counts an ended task of the array.
    pub(crate) fn count_ended(&mut self, ctx: &mut Ctx<'_>, array: JobId, outcome: TaskOutcome) {
        self.change_job(ctx, array, |state, ctx| {
            let most = state.jobs.get(&array).and_then(|job| job.value.spec.array());
            let most = most.map_or(0, |array| array.max_open(&state.meta.settings));
            state.jobs.update(&array, |job| {
                if let Some(progress) = job.value.progress_mut() {
                    progress.open = progress.open.saturating_sub(1);
                    progress.surplus = progress.surplus.min(progress.open.saturating_sub(most));
                    progress.count(outcome, 1);
                }
            });
            state.end_array(ctx, array);
        });
        self.note_ended_peer(ctx, array);
    }

    /// Ends all tasks of the array that have not started. Must run inside `change_job` of the array.
    pub(crate) fn end_rest(&mut self, ctx: &mut Ctx<'_>, id: JobId, outcome: TaskOutcome, cause: Option<EndCause>) {
        self.jobs.update(&id, |job| {
            let left = job.value.array().map_or(0, |(array, progress)| progress.left(array));
            if let Some(progress) = job.value.progress_mut().filter(|_| left > 0) {
                progress.rest = Some((outcome, cause));
                progress.count(outcome, left);
            }
        });
        self.ripen_tasks(id);
        self.end_array(ctx, id);
        self.note_ended_peer(ctx, id);
    }

    /// Ends the array if all its tasks have ended.
    pub(crate) fn end_array(&mut self, ctx: &mut Ctx<'_>, id: JobId) {
        let Some((array, progress)) = self.jobs.get(&id).and_then(|job| job.value.array()) else { return };
        if progress.open > 0 || progress.left(array) > 0 {
            return;
        }
        let outcome = progress.outcome();
        let cause = progress.rest.and_then(|(_, cause)| cause);
        self.touch_task(TaskKey::only(id));
        self.tasks.update(&TaskKey::only(id), |task| task.value.phase = Phase::Ended { outcome });
        let (rev, wall_ms) = (ctx.rev, self.meta.wall_ms);
        let result = TaskResult { outcome, token: None, attempt: 0, exit: None, rev, wall_ms, cause };
        self.end_task(ctx, TaskKey::only(id), result);
    }

    /// Notes that the array entered the queue.
    pub(crate) fn note_queued(&mut self, id: JobId, rev: Revision) {
        self.jobs.update(&id, |job| job.value.progress_mut().map(|progress| progress.queued = rev));
    }

    /// Marks the array's open tasks to be cancelled by a chore. Must run inside `change_job` of the array.
    pub(crate) fn begin_sweep(&mut self, id: JobId) {
        self.jobs.update(&id, |job| {
            if let Some(progress) = job.value.progress_mut().filter(|progress| progress.open > 0) {
                progress.sweep = Some(id.nth_task(0));
            }
        });
    }

    /// The next task that the array's cancel has to reach. `None` if there is none left, which ends the sweep.
    pub(crate) fn sweep(&mut self, ctx: &mut Ctx<'_>, array: JobId) -> Option<JobId> {
        let job = &self.jobs.get(&array)?.value;
        let from = job.array()?.1.sweep?;
        let last = JobId(array.0.saturating_add(job.ids_of_tasks()));
        let found = self.jobs.range(from..=last).find(|(_, job)| job.value.ended.is_none()).map(|(id, _)| *id);
        self.change_job(ctx, array, |state, _| {
            state.jobs.update(&array, |job| {
                if let Some(progress) = job.value.progress_mut() {
                    progress.sweep = found.map(|id| JobId(id.0.saturating_add(1)));
                }
            });
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(ranges: &[(u32, u32)]) -> Array {
        Array { ranges: ranges.to_vec(), throttle: 0 }
    }

    #[test]
    fn task_positions_and_array_indexes_convert_both_ways() {
        let array = array(&[(3, 5), (9, 9), (4_294_967_290, u32::MAX)]);
        assert_eq!((array.tasks(), array.validation_error()), (10, None));
        for nth in 0..array.tasks() {
            let index = array.index_of(nth).expect("a task");
            assert_eq!(array.nth_of(index), Some(nth));
        }
        assert_eq!((array.index_of(10), array.nth_of(6), array.nth_of(0)), (None, None, None));
    }

    #[test]
    fn invalid_arrays_are_rejected() {
        let wrong = |ranges: &[(u32, u32)]| array(ranges).validation_error().unwrap_or_default();
        assert_eq!(wrong(&[]), "array names no index");
        assert_eq!(wrong(&[(2, 1)]), "array has the range 2-1, which ends before it begins");
        assert_eq!(wrong(&[(1, 1), (1, 1)]), "array has the range 1-1 behind 1-1, must rise and name each index once");
        assert_eq!(wrong(&[(0, 5), (5, 9)]), "array has the range 5-9 behind 0-5, must rise and name each index once");
        assert_eq!(wrong(&[(0, 10_000_000)]), "array has 10000001 tasks, the limit is 10000000");
        assert_eq!(wrong(&[(0, u32::MAX)]), "array has 4294967296 tasks, the limit is 10000000");
        assert_eq!(array(&[(0, 9_999_999)]).validation_error(), None);
        let many: Vec<(u32, u32)> = (0..65).map(|at| (2 * at, 2 * at)).collect();
        assert_eq!(wrong(&many), "array has 65 ranges, the limit is 64");
    }
}
