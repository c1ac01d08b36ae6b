//! An array as it is read: each task that ended without success is replaced by its rerun.
//!
//! A rerun is another array of the same user, whose `again_of` names the array or one of its reruns. The search uses
//! only calls that every release with resubmission has.

use std::collections::BTreeMap;

use proto::v1::{self, IndexRange};
use vocabulary::JobState;

use crate::tasks::{self, Task};

const SUCCEEDED: [JobState; 1] = [JobState::Succeeded];
const UNSUCCESSFUL: [JobState; 4] = [JobState::Failed, JobState::TimedOut, JobState::Cancelled, JobState::Skipped];

/// The cluster's calls, through the command line's client or a replica's.
pub trait JobReader: Sync {
    type Error;

    /// `None` if there is no such job any more.
    fn job(&self, id: u64) -> impl Future<Output = Result<Option<v1::Job>, Self::Error>> + Send;
    fn page(&self, request: v1::ListJobsRequest)
    -> impl Future<Output = Result<v1::ListJobsReply, Self::Error>> + Send;
    /// The ascending indexes of the array's tasks that ended in one of these ways.
    fn ended(
        &self,
        array: u64,
        outcomes: &[JobState<'_>],
    ) -> impl Future<Output = Result<Vec<IndexRange>, Self::Error>> + Send;
}

/// An array, and the state of its tasks.
struct Run {
    job: v1::Job,
    succeeded: Vec<IndexRange>,
    unstarted: Vec<IndexRange>,
}

impl Run {
    fn new(job: v1::Job, succeeded: Vec<IndexRange>) -> Self {
        Self { unstarted: tasks::unstarted(&job), job, succeeded }
    }

    async fn read<R: JobReader>(reader: &R, job: v1::Job) -> Result<Self, R::Error> {
        let has_successes = job.array.is_some_and(|progress| progress.succeeded > 0);
        let succeeded = if has_successes { reader.ended(job.id, &SUCCEEDED).await? } else { Vec::new() };
        Ok(Self::new(job, succeeded))
    }

    fn task(&self, index: u32) -> Option<Task> {
        let nth = tasks::nth_of(tasks::ranges(&self.job), index)?;
        Some(Task { id: self.job.id + 1 + u64::from(nth), array: self.job.id, index })
    }
}

pub struct Sweep {
    original: Run,
    /// The tasks of the original that may be replaced.
    unsuccessful: Vec<IndexRange>,
    /// Oldest first.
    reruns: Vec<Run>,
}

impl Sweep {
    pub async fn read<R: JobReader>(reader: &R, array: v1::Job) -> Result<Self, R::Error> {
        let mut runs = Vec::new();
        for rerun in reruns(reader, &array).await? {
            runs.push(Run::read(reader, rerun).await?);
        }
        let unsuccessful = if runs.is_empty() { Vec::new() } else { reader.ended(array.id, &UNSUCCESSFUL).await? };
        Ok(Self { original: Run::read(reader, array).await?, unsuccessful, reruns: runs })
    }

    pub fn array(&self) -> &v1::Job {
        &self.original.job
    }

    /// The tasks that stand for these indexes, in order.
    pub fn tasks<'a>(&'a self, indexes: &'a [IndexRange]) -> impl Iterator<Item = Task> + 'a {
        tasks::selected(self.array(), indexes).map(|task| self.replacement(task.index).unwrap_or(task))
    }

    /// The rerun that succeeded first, so that a success is never replaced, or else the newest.
    pub fn replacement(&self, index: u32) -> Option<Task> {
        if !contains(&self.unsuccessful, index) {
            return None;
        }
        match self.reruns.iter().find(|run| contains(&run.succeeded, index)) {
            Some(run) => run.task(index),
            None => self.reruns.iter().rev().find_map(|run| run.task(index)),
        }
    }

    /// All tasks that replace one of the array's, in order.
    pub fn replacements(&self) -> impl Iterator<Item = Task> {
        self.unsuccessful.iter().flat_map(|range| range.first..=range.last).filter_map(|index| self.replacement(index))
    }

    pub fn has_succeeded(&self, task: Task) -> bool {
        contains(&self.run_of(task).succeeded, task.index)
    }

    /// Whether the task is still only a part of its array, without a job of its own.
    pub fn is_unstarted(&self, task: Task) -> bool {
        tasks::nth_of(&self.run_of(task).unstarted, task.index).is_some()
    }

    /// The number of tasks in the task's own array.
    pub fn array_size(&self, task: Task) -> usize {
        self.run_of(task).job.array.map_or(0, |progress| progress.tasks as usize)
    }

    fn run_of(&self, task: Task) -> &Run {
        self.reruns.binary_search_by_key(&task.array, |run| run.job.id).map_or(&self.original, |at| &self.reruns[at])
    }
}

/// The arrays that rerun tasks of this one, or of its reruns. Oldest first, and without their commands.
pub async fn reruns<R: JobReader>(reader: &R, array: &v1::Job) -> Result<Vec<v1::Job>, R::Error> {
    if array.array.is_none_or(|tasks| tasks.failed + tasks.timed_out + tasks.cancelled + tasks.skipped == 0) {
        return Ok(Vec::new());
    }
    let filter = v1::JobFilter {
        users: vec![array.user.clone()],
        ids: vec![v1::IdRange { first: array.id + 1, last: u64::MAX }],
        since_unix_ms: array.submitted_unix_ms,
        whole: true,
        ..Default::default()
    };
    let states = JobState::names(&JobState::OUTCOMES);
    let ended = v1::JobFilter { states, ..filter.clone() };
    let mut later = BTreeMap::new();
    // First the jobs in memory, and then the ended ones: a job that moves to history in between is in the second list.
    for (by_id, filter) in [(true, filter), (false, ended)] {
        let mut request =
            v1::ListJobsRequest { ended: true, brief: true, by_id, filter: Some(filter), ..Default::default() };
        loop {
            let reply = reader.page(request.clone()).await?;
            let is_rerun = |job: &v1::Job| job.array.is_some() && job.again_of >= array.id;
            later.extend(reply.jobs.into_iter().filter(is_rerun).map(|job| (job.id, job)));
            request.page = reply.next_page;
            if request.page.is_empty() {
                break;
            }
        }
    }
    let mut found: Vec<v1::Job> = Vec::new();
    for job in later.into_values() {
        if job.again_of == array.id || found.binary_search_by_key(&job.again_of, |rerun| rerun.id).is_ok() {
            found.push(job);
        }
    }
    Ok(found)
}

/// The first array of the sweep that this job completes. An array that also reran a success starts a sweep of its own.
pub async fn original<R: JobReader>(reader: &R, mut job: v1::Job) -> Result<v1::Job, R::Error> {
    while job.array.is_some() && (1..job.id).contains(&job.again_of) {
        let Some(earlier) = reader.job(job.again_of).await? else { break };
        let unsuccessful = reader.ended(earlier.id, &UNSUCCESSFUL).await?;
        if !tasks::ranges(&job).iter().all(|range| tasks::without(*range, &unsuccessful).is_empty()) {
            break;
        }
        job = earlier;
    }
    Ok(job)
}

/// `ranges` ascend.
fn contains(ranges: &[IndexRange], index: u32) -> bool {
    ranges.get(ranges.partition_point(|range| range.last < index)).is_some_and(|range| range.first <= index)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::convert::Infallible;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Arrays as their ID, the array that they rerun, and a letter for each index from 0: `s` has succeeded, `f` has
    /// failed, `r` runs, and `-` is not a task. Its lists have one job on a page.
    pub(crate) struct Arrays<'a>(pub &'a [(u64, u64, &'a str)]);

    fn indexes(states: &str, letters: &str) -> Vec<IndexRange> {
        let matching = (0..).zip(states.chars()).filter(|(_, state)| letters.contains(*state));
        matching.map(|(index, _)| IndexRange { first: index, last: index }).collect()
    }

    pub(crate) fn now<T>(future: impl Future<Output = Result<T, Infallible>>) -> T {
        let Poll::Ready(Ok(value)) = pin!(future).poll(&mut Context::from_waker(Waker::noop())) else {
            unreachable!("the arrays are in memory")
        };
        value
    }

    impl Arrays<'_> {
        fn array(&self, wanted: u64) -> Option<v1::Job> {
            let &(id, again_of, states) = self.0.iter().find(|(id, ..)| *id == wanted)?;
            let count = |letters| indexes(states, letters).len() as u32;
            let progress = v1::ArrayProgress {
                tasks: count("sfr"),
                succeeded: count("s"),
                failed: count("f"),
                ..Default::default()
            };
            let array = Some(v1::Array { ranges: indexes(states, "sfr"), throttle: 0 });
            let spec = Some(v1::JobSpec { array, ..Default::default() });
            Some(v1::Job { id, again_of, spec, array: Some(progress), ..Default::default() })
        }

        pub(crate) fn sweep(&self, id: u64) -> Sweep {
            now(Sweep::read(self, self.array(id).unwrap()))
        }
    }

    impl JobReader for Arrays<'_> {
        type Error = Infallible;

        async fn job(&self, id: u64) -> Result<Option<v1::Job>, Infallible> {
            Ok(self.array(id))
        }

        async fn page(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsReply, Infallible> {
            // Those that have ended are only in history.
            let listed = self.0.iter().rev().filter(|(.., states)| states.contains('r') == request.by_id);
            let jobs = Vec::from_iter(listed.filter_map(|(id, ..)| self.array(*id)).nth(request.page.len()));
            let next_page = if jobs.is_empty() { String::new() } else { request.page + "." };
            Ok(v1::ListJobsReply { jobs, next_page, ..Default::default() })
        }

        async fn ended(&self, array: u64, outcomes: &[JobState<'_>]) -> Result<Vec<IndexRange>, Infallible> {
            let (.., states) = self.0.iter().find(|(id, ..)| *id == array).unwrap();
            Ok(indexes(states, if outcomes == SUCCEEDED { "s" } else { "f" }))
        }
    }

    const ARRAYS: Arrays<'_> = Arrays(&[
        (10, 0, "sffffr"),
        (20, 10, "-sff"),
        (30, 0, "ffffff"),
        (40, 20, "--s"),
        (50, 10, "-ffr"),
        (60, 30, "ssssss"),
        (70, 10, "s"),
        (80, 5, "f"),
    ]);

    #[test]
    fn an_unsuccessful_task_is_replaced_by_its_first_successful_rerun_or_else_its_newest() {
        let ids = |id: u64| {
            let sweep = ARRAYS.sweep(id);
            sweep.tasks(tasks::ranges(sweep.array())).map(|task| (task.array, task.id)).collect::<Vec<_>>()
        };
        assert_eq!(ids(10), [(10, 11), (20, 21), (40, 41), (50, 53), (10, 15), (10, 16)]);
        assert_eq!(ids(20), [(20, 21), (40, 41), (20, 23)]);
        assert_eq!(ARRAYS.sweep(10).replacements().map(|task| task.index).collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn a_rerun_leads_back_to_its_original_unless_it_repeats_a_success() {
        let first = |id: u64| now(original(&ARRAYS, ARRAYS.array(id).unwrap())).id;
        assert_eq!([10, 20, 40, 50, 60, 70, 80].map(first), [10, 10, 10, 10, 30, 70, 80]);
    }
}
