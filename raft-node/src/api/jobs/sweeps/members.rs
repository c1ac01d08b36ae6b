//! Which jobs belong to a sweep, and which of them stands for each task.

use api_model::tasks::{difference, intersection, union};
use proto::v1::IndexRange;
use statemachine::record::{Job, TaskOutcome};
use statemachine::{JobId, State, TaskKey};

use crate::api::spec;

/// Ascending indexes for each outcome, in the order of [`TaskOutcome::ALL`].
type ByOutcome = [Vec<IndexRange>; TaskOutcome::ALL.len()];

/// An array or a lone task within a sweep.
pub(in crate::api) struct Member {
    pub id: JobId,
    pub job: Job,
    pub indexes: Vec<IndexRange>,
    /// The tasks that it stands for.
    pub standing: Vec<IndexRange>,
    ended: ByOutcome,
}

impl Member {
    pub fn new(state: &State, id: JobId, job: Job) -> Self {
        let own = job.spec.task_indexes().map(|array| array.ranges).unwrap_or_default();
        let mut ended = ByOutcome::default();
        for (number, index) in (0..).zip(own.iter().flat_map(|(first, last)| *first..=*last)) {
            let Some(outcome) = outcome_of(state, id, &job, number) else { continue };
            match ended[outcome as usize].last_mut() {
                Some(range) if range.last + 1 == index => range.last = index,
                _ => ended[outcome as usize].push(IndexRange { first: index, last: index }),
            }
        }
        let indexes = spec::ranges(&own);
        Self { id, job, standing: indexes.clone(), indexes, ended }
    }

    pub fn is_lone_task(&self) -> bool {
        self.job.spec.lone_task().is_some()
    }

    /// The ID of its task with this index.
    pub fn task(&self, index: u32) -> JobId {
        let number = self.job.spec.array().and_then(|array| array.nth_of(index));
        number.map_or(self.id, |number| self.id.nth_task(number))
    }

    /// The tasks that it stands for, and that ended in this way.
    pub fn ended(&self, outcome: TaskOutcome) -> Vec<IndexRange> {
        intersection(&self.standing, &self.ended[outcome as usize])
    }

    /// The tasks that it stands for, and that have not ended.
    pub fn unfinished(&self) -> Vec<IndexRange> {
        intersection(&self.standing, &self.all_unfinished())
    }

    fn all_unfinished(&self) -> Vec<IndexRange> {
        // The tasks of a finished job may have left history.
        if self.job.ended.is_some() {
            return Vec::new();
        }
        self.ended.iter().fold(self.indexes.clone(), |left, ended| difference(&left, ended))
    }

    /// Those of the unfinished tasks that have had no attempt.
    pub fn unstarted(&self, state: &State) -> Vec<IndexRange> {
        if let Some((array, progress)) = self.job.array() {
            return intersection(&self.unfinished(), &spec::ranges(&array.indexes_of(&progress.unstarted(array))));
        }
        let has_started = state.tasks.get(&TaskKey::only(self.id)).is_some_and(|task| task.value.attempt > 0);
        if has_started { Vec::new() } else { self.unfinished() }
    }
}

fn outcome_of(state: &State, id: JobId, job: &Job, number: u32) -> Option<TaskOutcome> {
    match job.array() {
        Some((_, progress)) => state.known_task_outcome(id, progress, number),
        None => job.ended.as_ref().map(|end| end.outcome),
    }
}

/// Whether `new`, a resubmission of `original` or of one of its tasks, belongs to the sweep that has the `older` members.
/// One that repeats a success begins a sweep of its own.
pub(super) fn is_rerun(new: &Member, original: &Member, older: &[Member]) -> bool {
    if let Some(lone) = new.job.spec.lone_task() {
        return lone.is_rerun;
    }
    let repeats_success_of =
        |member: &Member| !intersection(&member.ended[TaskOutcome::Succeeded as usize], &new.indexes).is_empty();
    // A part stays in the sweep, since the sweep would otherwise lose its other tasks when an older rerun succeeds.
    let is_whole = new.indexes == original.indexes;
    !(repeats_success_of(original) || is_whole && older.iter().any(repeats_success_of))
}

/// An array with at least one rerun.
pub(in crate::api) struct Sweep {
    /// The array, and then its reruns, oldest first.
    pub members: Vec<Member>,
}

impl Sweep {
    /// A task without success is replaced by the oldest rerun in which it succeeded, or else by the newest in which it
    /// still may, or else by the newest.
    pub(super) fn new(mut array: Member, mut reruns: Vec<Member>) -> Self {
        let unsuccessful = TaskOutcome::ALL.into_iter().filter(|outcome| *outcome != TaskOutcome::Succeeded);
        let replaceable = union(unsuccessful.flat_map(|outcome| array.ended(outcome)));
        let mut left = replaceable.clone();
        for rerun in &mut reruns {
            rerun.standing = intersection(&rerun.ended(TaskOutcome::Succeeded), &left);
            left = difference(&left, &rerun.standing);
        }
        for candidates_of in [Member::all_unfinished, |rerun: &Member| rerun.indexes.clone()] {
            for rerun in reruns.iter_mut().rev() {
                let newest = intersection(&candidates_of(rerun), &left);
                left = difference(&left, &newest);
                rerun.standing = union(rerun.standing.iter().copied().chain(newest));
            }
        }
        array.standing = difference(&array.indexes, &difference(&replaceable, &left));
        reruns.insert(0, array);
        Self { members: reruns }
    }

    pub fn reruns(&self) -> &[Member] {
        &self.members[1..]
    }

    pub fn ended(&self, outcomes: &[TaskOutcome]) -> Vec<IndexRange> {
        union(self.members.iter().flat_map(|member| outcomes.iter().flat_map(|outcome| member.ended(*outcome))))
    }

    /// The outcome once all tasks have ended, by the rule for an array, and a member that has a task with it.
    pub fn outcome_so_far(&self) -> Option<(TaskOutcome, &Member)> {
        TaskOutcome::ALL.into_iter().find_map(|outcome| {
            let member = self.members.iter().rev().find(|member| !member.ended(outcome).is_empty())?;
            Some((outcome, member))
        })
    }
}
