//! The tasks of an array that did not succeed, and the commands that run them again.

use std::collections::BTreeSet;

use api_model::sweep::Sweep;
use proto::Client;
use proto::v1::{self, IndexRange};
use vocabulary::JobState;

use super::attempts::could_not_start;
use super::out_of_memory;
use crate::array::{MAX_RANGES, all_indexes, indexes, join, without};
use crate::connect::calls::tasks_that_ended;
use crate::selectors::{PAGE_SIZE, each_page, job_with_reruns};
use crate::values::spelled_mib;

/// How tasks ended that did not succeed. Users cancel what they don't want, so those tasks have a command of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    Failed,
    /// Failed because it exceeded its memory request.
    Short,
    Cancelled,
}

impl FailureKind {
    /// Begins the line in `ares show`.
    pub fn head(self) -> &'static str {
        match self {
            FailureKind::Failed => "Run again",
            FailureKind::Short => "More --mem",
            FailureKind::Cancelled => "Cancelled",
        }
    }

    pub fn which(self) -> &'static str {
        match self {
            FailureKind::Failed => "Those that did not succeed",
            FailureKind::Short => "Those that ran out of memory",
            FailureKind::Cancelled => "Those that were cancelled",
        }
    }

    pub fn outcomes(self) -> &'static [JobState<'static>] {
        match self {
            FailureKind::Failed => &JobState::FAILURES,
            FailureKind::Short => &[JobState::Failed],
            FailureKind::Cancelled => &[JobState::Cancelled],
        }
    }
}

/// `tasks 1,4-5: ares resubmit --failed 17`, for each way in which tasks have ended.
pub async fn lines(client: &Client, job: &v1::Job) -> Vec<(FailureKind, String)> {
    let Some(progress) = job.array else { return Vec::new() };
    let mut lines = Vec::new();
    if progress.failed + progress.timed_out + progress.skipped > 0
        && let Ok(tasks) = tasks_that_ended(client, job.id, FailureKind::Failed.outcomes()).await
    {
        let more_mib = job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).map_or(0, out_of_memory::next_mib);
        let short = if more_mib > 0 { short_of_memory(client, job, progress.failed).await } else { Vec::new() };
        let parents = if progress.skipped > 0 { failed_parents(client, job).await } else { Vec::new() };
        lines.extend(of_failed((job, &parents), &tasks, &short, more_mib));
    }
    if progress.cancelled > 0
        && let Ok(tasks) = tasks_that_ended(client, job.id, FailureKind::Cancelled.outcomes()).await
    {
        lines.push((FailureKind::Cancelled, line(&tasks, &format!("--cancelled {}", job.id))));
    }
    lines
}

/// The dependencies whose failure skipped this array's tasks, and their ancestors. Resubmitted without them, the tasks
/// would start at once.
async fn failed_parents(client: &Client, array: &v1::Job) -> Vec<u64> {
    /// Bounds the search through dependencies.
    const MAX_REQUESTS: usize = 64;
    let needed = |job: &v1::Job| -> Vec<u64> {
        let after = job.spec.iter().flat_map(|spec| &spec.after);
        after
            .filter(|after| ["afterok", "aftercorr"].contains(&after.kind.as_str()))
            .map(|after| after.job_id)
            .collect()
    };
    let (mut open, mut found) = (needed(array), BTreeSet::new());
    for _ in 0..MAX_REQUESTS {
        let Some(job_id) = open.pop() else { break };
        let Ok(parent) = job_with_reruns(client, job_id).await else { continue };
        let has_failed = match parent.array {
            Some(tasks) => tasks.failed + tasks.timed_out + tasks.skipped > 0,
            None => FailureKind::Failed.outcomes().contains(&JobState::parse(&parent.state)),
        };
        if has_failed && found.insert(job_id) {
            open.extend(needed(&parent));
        }
    }
    found.into_iter().collect()
}

/// `17_3: attempt 1 could not start ...`, if that is how this task failed: then it has no output.
pub async fn unstarted(client: &Client, array: &v1::Job, index: u32) -> Option<String> {
    let task = Sweep::new(array.clone()).task(index)?;
    let why = could_not_start(client.get_job(v1::GetJobRequest::of(task.id)).await.ok()?.attempts.last()?)?;
    Some(format!("{}: {why}", task.label()))
}

/// The word for these tasks of a sweep. `17_3` alone would mean the array's own task, even if it was rerun.
pub fn selector(array: &v1::Job, tasks: &[IndexRange]) -> String {
    if let [only] = tasks
        && only.first == only.last
        && let Some(task) = Sweep::new(array.clone()).task(only.first)
    {
        return task.label();
    }
    format!("{}_{}", array.id, all_indexes(tasks))
}

/// [`unstarted`] for the array's first failed task.
pub async fn first_unstarted(client: &Client, job: &v1::Job) -> Option<String> {
    job.array.filter(|tasks| tasks.failed > 0)?;
    let failed = tasks_that_ended(client, job.id, &[JobState::Failed]).await.ok()?;
    unstarted(client, job, failed.first()?.first).await
}

/// Which of the `failed` tasks ran out of memory.
async fn short_of_memory(client: &Client, array: &v1::Job, failed: u32) -> Vec<IndexRange> {
    /// Bounds the search for such tasks.
    const MAX_PAGES: usize = 40;
    let members = api_model::sweep::reruns(array).iter().map(|rerun| rerun.job_id).chain([array.id]);
    let sweep = Sweep::new(array.clone());
    let filter = v1::JobFilter {
        ids: members.map(|id| v1::IdRange { first: id, last: id }).collect(),
        states: JobState::names(FailureKind::Short.outcomes()),
        since_unix_ms: array.submitted_unix_ms,
        ..Default::default()
    };
    let request =
        v1::ListJobsRequest { ended: true, brief: true, limit: PAGE_SIZE, filter: Some(filter), ..Default::default() };
    let (mut short, mut seen, mut pages) = (Vec::new(), 0, 0);
    let take = |page: Vec<v1::Job>| {
        for task in page.iter().filter(|task| task.state == JobState::Failed) {
            let Some(index) = sweep.index_of(task) else { continue };
            seen += 1;
            let one = IndexRange { first: index, last: index };
            short.extend(out_of_memory::was_short(task).then_some(one));
        }
        pages += 1;
        seen < failed && pages < MAX_PAGES
    };
    // If the query fails, these tasks count as ordinary failures.
    let _ = each_page(client, request, take).await;
    short.sort_unstable_by_key(|range| range.first);
    join(&mut short);
    short
}

/// `short`: those of them that need more memory, and so get `more_mib`.
fn of_failed(
    (array, parents): (&v1::Job, &[u64]),
    failed: &[IndexRange],
    short: &[IndexRange],
    more_mib: u64,
) -> Vec<(FailureKind, String)> {
    let all: String = parents.iter().chain([&array.id]).map(|id| format!(" {id}")).collect();
    let others: Vec<IndexRange> = failed.iter().flat_map(|range| without(*range, short)).collect();
    if short.is_empty() {
        return vec![(FailureKind::Failed, line(failed, &format!("--failed{all}")))];
    }
    let more = format!("--mem {}", spelled_mib(more_mib));
    // A long index list is unreadable, so all failed tasks then get more memory.
    if others.is_empty() || others.len().max(short.len()) > MAX_RANGES {
        return vec![(FailureKind::Short, line(failed, &format!("--failed{all} {more}")))];
    }
    vec![
        (FailureKind::Failed, line(&others, &selector(array, &others))),
        (FailureKind::Short, line(short, &format!("{} {more}", selector(array, short)))),
    ]
}

/// `with`: the words behind `ares resubmit`.
fn line(tasks: &[IndexRange], with: &str) -> String {
    let are_many = tasks.iter().any(|range| range.first < range.last) || tasks.len() > 1;
    format!("task{} {}: ares resubmit {with}", if are_many { "s" } else { "" }, indexes(tasks))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u32, last: u32) -> IndexRange {
        IndexRange { first, last }
    }

    fn array() -> v1::Job {
        v1::Job { id: 17, ..Default::default() }
    }

    #[test]
    fn failed_tasks_get_a_single_resubmit_command() {
        let failed = of_failed((&array(), &[]), &[range(1, 1), range(4, 5)], &[], 0);
        assert_eq!(failed, [(FailureKind::Failed, "tasks 1,4-5: ares resubmit --failed 17".to_owned())]);
        assert_eq!(line(&[range(3, 3)], "--cancelled 17"), "task 3: ares resubmit --cancelled 17");
    }

    #[test]
    fn the_resubmit_hint_raises_mem_for_out_of_memory_tasks() {
        let failed = [range(1, 1), range(4, 6)];
        let apart = [
            (FailureKind::Failed, "tasks 1,4,6: ares resubmit 17_1,4,6".to_owned()),
            (FailureKind::Short, "task 5: ares resubmit 17_5 --mem 2GiB".to_owned()),
        ];
        assert_eq!(of_failed((&array(), &[]), &failed, &[range(5, 5)], 2_048), apart);
        let all = "tasks 1,4-6: ares resubmit --failed 17 --mem 2GiB".to_owned();
        assert_eq!(of_failed((&array(), &[]), &failed, &failed, 2_048), [(FailureKind::Short, all)]);
        let odd: Vec<IndexRange> = (0..100).map(|nth| range(2 * nth, 2 * nth)).collect();
        let all = "tasks 0-199: ares resubmit --failed 17 --mem 2GiB".to_owned();
        assert_eq!(of_failed((&array(), &[]), &[range(0, 199)], &odd, 2_048), [(FailureKind::Short, all)]);
    }
}
