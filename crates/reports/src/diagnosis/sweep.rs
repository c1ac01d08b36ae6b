//! Groups the failed tasks of an array by their error.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api_model::sweep::Sweep;
use api_model::tasks::Task;
use api_model::view::{Diagnosis, ErrorGroup, FailedTask, RankError};
use futures::{StreamExt, stream};
use proto::v1;
use tokio::time::timeout_at;
use vocabulary::{JobState, Verdict};

use super::collect::Collector;
use super::{Connect, views};

pub const OUTCOMES: [JobState; 2] = [JobState::Failed, JobState::TimedOut];
/// Of more failed tasks, an even sample is examined.
const MAX_EXAMINED_TASKS: usize = 200;
const MAX_CONCURRENT_TASKS: usize = 16;
const TASK_TAIL_BYTES: u64 = 32 << 10;
const MAX_ITEM_CHARS: usize = 500;

pub fn failed_count(job: &v1::Job) -> u32 {
    job.array.map_or(0, |tasks| tasks.failed + tasks.timed_out)
}

/// `failed` are the tasks with one of the [`OUTCOMES`]. `fetch` returns a job with a permit for its output.
pub async fn diagnose<F: Future<Output = Option<v1::Job>>>(
    sweep: &Sweep,
    failed: &[v1::IndexRange],
    fetch: impl Fn(u64) -> F,
    connect: Connect<'_>,
) -> Diagnosis {
    let (collector, fetch) = (&Collector::new(connect), &fetch);
    let tasks = stream::iter(sample(sweep, failed)).map(|task| async move {
        collector.check_limits().ok()?;
        examine(collector, task, &timeout_at(collector.deadline, fetch(task.id)).await.ok()??).await
    });
    let examined: Vec<_> = tasks.buffer_unordered(MAX_CONCURRENT_TASKS).collect().await;
    summarize(sweep.array(), examined.into_iter().flatten().collect())
}

fn sample(sweep: &Sweep, failed: &[v1::IndexRange]) -> Vec<Task> {
    let count: usize = failed.iter().map(|range| (range.first..=range.last).count()).sum();
    let indexes = failed.iter().flat_map(|range| range.first..=range.last);
    let sample = indexes.step_by(count.div_ceil(MAX_EXAMINED_TASKS).max(1));
    sample.filter_map(|index| sweep.task(index)).collect()
}

struct Examined {
    task: FailedTask,
    error: RankError,
    signature: String,
}

/// A retry may fail only because of what the first attempt left behind, so that one counts.
async fn examine(collector: &Collector<'_>, task: Task, job: &v1::Job) -> Option<Examined> {
    let attempt = job.attempts.iter().find(|past| past.verdict == job.state).or(job.attempts.last())?;
    let mut found = None;
    if attempt.verdict == Verdict::Failed {
        let evidence = collector.failed(job, attempt, TASK_TAIL_BYTES).await;
        if attempt.has_exit && evidence.iter().all(|rank| rank.unavailable.is_some()) {
            return None;
        }
        found = views::error(job, attempt, &evidence);
    }
    let (error, signature) = found.unwrap_or_else(|| {
        let message = if job.state == JobState::TimedOut { "reached the time limit" } else { attempt.text.as_str() };
        let signature = attempt.nodes.iter().fold(message.to_owned(), |text, node| text.replace(node, ""));
        let (summary, message) = (message.to_owned(), message.to_owned());
        (RankError { attempt: attempt.attempt, summary, message, ..Default::default() }, signature)
    });
    let item = (!job.item.is_empty()).then(|| job.item.chars().take(MAX_ITEM_CHARS).collect());
    Some(Examined { task: FailedTask { index: task.index, task: task.label(), item }, error, signature })
}

fn summarize(array: &v1::Job, mut examined: Vec<Examined>) -> Diagnosis {
    examined.sort_by_key(|it| it.task.index);
    let count = examined.len();
    let mut groups = BTreeMap::new();
    for Examined { task, error, signature } in examined {
        groups.entry(signature).or_insert(ErrorGroup { error, tasks: Vec::new() }).tasks.push(task);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| (Reverse(group.tasks.len()), group.tasks[0].index));
    let (failed, total) = (count.max(failed_count(array) as usize), array.array.map_or(0, |tasks| tasks.tasks));
    let errors = match groups.len() {
        1 if count > 1 && count == failed => ", all with the same error".to_owned(),
        0 | 1 => String::new(),
        kinds => format!(", with {kinds} different errors"),
    };
    let note = (count < failed).then(|| format!("only {count} of the {failed} failed tasks were examined"));
    let summary = format!("{failed} of {total} tasks failed{errors}");
    Diagnosis { summary, groups, notes: note.into_iter().collect(), ..Default::default() }
}
