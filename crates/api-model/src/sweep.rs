//! Reads the sweep that a replica has resolved: which job stands for each task of an array.

use proto::v1::{self, IndexRange};

use crate::tasks::{self, Task};

/// An array that was requested `with_reruns`.
pub struct Sweep {
    array: v1::Job,
    unstarted: Vec<IndexRange>,
}

/// The tasks of a sweep that one job stands for.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    pub job_id: u64,
    /// The job is no array, and stands for one task.
    pub is_lone_task: bool,
    pub indexes: Vec<IndexRange>,
}

/// The reruns of a job that was requested `with_reruns`, oldest first.
pub fn reruns(job: &v1::Job) -> &[v1::Rerun] {
    job.sweep.as_ref().map_or(&[], |sweep| &sweep.reruns)
}

impl Sweep {
    pub fn new(array: v1::Job) -> Self {
        Self { unstarted: tasks::unstarted(&array), array }
    }

    pub fn array(&self) -> &v1::Job {
        &self.array
    }

    /// The tasks that stand for these indexes, in order.
    pub fn tasks<'a>(&'a self, indexes: &'a [IndexRange]) -> impl Iterator<Item = Task> + 'a {
        tasks::selected(&self.array, indexes).map(|task| self.replacement(task.index).unwrap_or(task))
    }

    /// The task that stands for this index; `None` if the array has none.
    pub fn task(&self, index: u32) -> Option<Task> {
        let id = self.array.id + 1 + u64::from(tasks::nth_of(tasks::ranges(&self.array), index)?);
        Some(self.replacement(index).unwrap_or(Task { id, array: self.array.id, index, is_lone: false }))
    }

    /// The index that this job stands for, if any.
    pub fn index_of(&self, job: &v1::Job) -> Option<u32> {
        let lone = reruns(&self.array).iter().find(|rerun| rerun.is_lone_task && rerun.job_id == job.id);
        let index = lone.and_then(|rerun| rerun.indexes.first()).map_or(job.array_index, |range| range.first);
        if self.task(index)?.id == job.id { Some(index) } else { None }
    }

    fn replacement(&self, index: u32) -> Option<Task> {
        let rerun = reruns(&self.array).iter().find(|rerun| tasks::contains(&rerun.standing, index))?;
        if rerun.is_lone_task {
            return Some(Task { id: rerun.job_id, array: self.array.id, index, is_lone: true });
        }
        let id = rerun.job_id + 1 + u64::from(tasks::nth_of(&rerun.indexes, index)?);
        Some(Task { id, array: rerun.job_id, index, is_lone: false })
    }

    /// All tasks that replace one of the array's, in order.
    pub fn replacements(&self) -> impl Iterator<Item = Task> {
        self.replaced().into_iter().flat_map(|range| range.first..=range.last).filter_map(|it| self.replacement(it))
    }

    /// The indexes of the array's tasks that reruns stand for.
    pub fn replaced(&self) -> Vec<IndexRange> {
        tasks::union(reruns(&self.array).iter().flat_map(|rerun| rerun.standing.iter().copied()))
    }

    /// Splits these indexes by the job that stands for them.
    pub fn parts(&self, indexes: &[IndexRange]) -> Vec<Part> {
        let own = tasks::difference(indexes, &self.replaced());
        let mut parts = vec![Part { job_id: self.array.id, is_lone_task: false, indexes: own }];
        for v1::Rerun { job_id, is_lone_task, standing, .. } in reruns(&self.array) {
            let indexes = tasks::intersection(indexes, standing);
            parts.push(Part { job_id: *job_id, is_lone_task: *is_lone_task, indexes });
        }
        parts.retain(|part| !part.indexes.is_empty());
        parts
    }

    /// Like [`Sweep::parts`], but a request that is repeated selects what it did before, and nothing of the reruns since.
    /// `is_own` says whether the request has submitted a rerun.
    pub fn parts_to_resubmit(&self, indexes: &[IndexRange], is_own: impl Fn(&v1::Rerun) -> bool) -> Vec<Part> {
        let own: Vec<&v1::Rerun> = reruns(&self.array).iter().filter(|rerun| is_own(rerun)).collect();
        let mut parts = self.parts(indexes);
        parts.retain(|part| own.first().is_none_or(|first| part.job_id < first.job_id));
        for v1::Rerun { again_of, is_lone_task, indexes, .. } in own {
            match parts.iter_mut().find(|part| part.job_id == *again_of) {
                Some(part) => part.indexes = tasks::union(part.indexes.iter().chain(indexes).copied()),
                None => parts.push(Part { job_id: *again_of, is_lone_task: *is_lone_task, indexes: indexes.clone() }),
            }
        }
        parts.sort_by_key(|part| part.job_id);
        parts
    }

    /// Whether the task waits for its first attempt.
    pub fn is_unstarted(&self, task: Task) -> bool {
        tasks::contains(&self.unstarted, task.index)
    }

    /// The number of tasks in the array with this ID, which is a member of the sweep.
    pub fn array_size(&self, array: u64) -> usize {
        let rerun = reruns(&self.array).iter().find(|rerun| rerun.job_id == array);
        tasks::count(rerun.map_or(tasks::ranges(&self.array), |rerun| &rerun.indexes)) as usize
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn ranges(indexes: &[u32]) -> Vec<IndexRange> {
        tasks::union(indexes.iter().map(|&index| IndexRange { first: index, last: index }))
    }

    /// Array 10 with `count` tasks. Each rerun is its ID, its indexes, and those that it stands for. One without indexes
    /// is a lone task.
    pub(crate) fn sweep(count: u32, reruns: &[(u64, &[u32], &[u32])]) -> Sweep {
        let rerun = |&(job_id, indexes, standing): &(u64, &[u32], &[u32])| v1::Rerun {
            job_id,
            is_lone_task: indexes.is_empty(),
            indexes: ranges(if indexes.is_empty() { standing } else { indexes }),
            standing: ranges(standing),
            ..Default::default()
        };
        let array = Some(v1::Array { ranges: vec![IndexRange { first: 0, last: count - 1 }], throttle: 0 });
        Sweep::new(v1::Job {
            id: 10,
            spec: Some(v1::JobSpec { array, ..Default::default() }),
            array: Some(v1::ArrayProgress { tasks: count, ..Default::default() }),
            sweep: Some(v1::Sweep { named_job_id: 10, reruns: reruns.iter().map(rerun).collect() }),
            ..Default::default()
        })
    }

    #[test]
    fn each_index_leads_to_the_job_that_stands_for_it() {
        let sweep = sweep(5, &[(20, &[1, 2, 3], &[1, 3]), (30, &[], &[2])]);
        let tasks: Vec<_> = sweep.tasks(tasks::ranges(sweep.array())).map(|task| (task.id, task.label())).collect();
        let wanted = [(11, "10_0"), (21, "20_1"), (30, "30"), (23, "20_3"), (15, "10_4")];
        assert_eq!(tasks, wanted.map(|(id, label)| (id, label.to_owned())));
        let parts: Vec<_> = sweep.parts(&ranges(&[0, 2, 3])).into_iter().map(|it| (it.job_id, it.indexes)).collect();
        assert_eq!(parts, [(10, ranges(&[0])), (20, ranges(&[3])), (30, ranges(&[2]))]);
    }
}
