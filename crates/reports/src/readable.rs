//! Reads the tasks of a sweep from the replica in batches, each with a permit for its output.

use std::collections::HashMap;

use api_model::tasks::Task;
use futures::{Stream, StreamExt, stream};
use proto::v1;

/// Yields the tasks in order, a batch at a time. `read` makes one call of `ReadJobs`, and returns nothing if it fails.
///
/// A task comes without its job if the reply lacks it. The caller then reads that job alone, and so gets its own error.
pub fn batches<F: Future<Output = Vec<v1::Job>>>(
    tasks: impl Iterator<Item = Task>,
    read: impl Fn(v1::ReadJobsRequest) -> F,
) -> impl Stream<Item = Vec<(Task, Option<v1::Job>)>> {
    stream::iter(tasks).chunks(v1::ReadJobsRequest::MAX_JOBS).then(move |tasks| {
        let jobs = read(v1::ReadJobsRequest { job_ids: tasks.iter().map(|task| task.id).collect() });
        async move {
            let mut jobs: HashMap<u64, v1::Job> = jobs.await.into_iter().map(|job| (job.id, job)).collect();
            tasks.into_iter().map(|task| (task, jobs.remove(&task.id))).collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn every_task_comes_in_order_with_its_own_job_or_none() {
        let tasks = (0..300).map(|index| Task { id: 1_000 + u64::from(index), array: 999, index, is_lone: false });
        let sizes = RefCell::new(Vec::new());
        let read = |request: v1::ReadJobsRequest| {
            sizes.borrow_mut().push(request.job_ids.len());
            let known = request.job_ids.into_iter().rev().filter(|id| id % 7 != 0);
            std::future::ready(known.map(|id| v1::Job { id, ..Default::default() }).collect())
        };
        let all = futures::FutureExt::now_or_never(batches(tasks, read).concat()).unwrap();
        assert_eq!(*sizes.borrow(), [128, 128, 44]);
        let found: Vec<_> = all.into_iter().map(|(task, job)| (task.id, job.map(|job| job.id))).collect();
        assert_eq!(found, (1_000..1_300).map(|id| (id, (id % 7 != 0).then_some(id))).collect::<Vec<_>>());
    }
}
