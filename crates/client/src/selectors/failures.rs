//! The failed jobs that count for `ares wait` with a filter. Names and labels are reused, so a filter cannot mean all of
//! history: it means the latest jobs that match.

use std::collections::{BTreeMap, BTreeSet};

use proto::{Client, reason, v1};
use vocabulary::JobState;

use super::job_states::ended;
use super::pagination::each_page;
use super::syntax::JobSelector;
use crate::exit::Failure;

/// A job may fail before a script has submitted the next one. So failures count from this long before the submission of
/// the oldest unfinished job, or else of the last finished one. A person who submits a corrected job takes longer.
const LOOKBACK_MS: i64 = 10_000;

struct FailedJob {
    /// The array that it is a task of; 0 = none.
    array: u64,
    /// 1, or all tasks of an array.
    tasks: u32,
}

/// The IDs of the matching jobs that failed and were not resubmitted, except for the `awaited` jobs and their tasks.
/// `first_submitted_ms` is that of the unfinished jobs.
pub(super) async fn find(
    client: &Client,
    filter: v1::JobFilter,
    words: &[JobSelector],
    awaited: &BTreeSet<u64>,
    first_submitted_ms: Option<i64>,
) -> Result<Vec<u64>, Failure> {
    let is_selected = |state: &str| filter.states.is_empty() || filter.states.iter().any(|wanted| wanted == state);
    let states: Vec<String> =
        JobState::names(&JobState::FAILURES).into_iter().filter(|state| is_selected(state)).collect();
    if states.is_empty() {
        return Ok(Vec::new());
    }
    let since_unix_ms = match (filter.ids.iter().map(|range| range.first).min(), first_submitted_ms) {
        (Some(first_id), _) => submitted_ms(client, first_id).await?,
        (None, Some(ms)) => ms - LOOKBACK_MS,
        (None, None) => match last_finished(client, &filter).await? {
            Some(job) => job.submitted_unix_ms - LOOKBACK_MS,
            None => return Ok(Vec::new()),
        },
    };

    let mut failed = BTreeMap::new();
    let mut arrays = Vec::new();
    each_job(client, v1::JobFilter { states, since_unix_ms, ..filter.clone() }, |job| {
        if words.is_empty() || words.iter().any(|word| word.has(&job)) {
            let tasks = job.array.map_or(1, |progress| progress.tasks);
            failed.insert(job.id, FailedJob { array: job.array_job_id, tasks });
            arrays.extend(job.array.and(Some(job.id)));
        }
        true
    })
    .await?;
    // An array's outcome covers its tasks. An awaited job is listed here if it has just failed.
    let covering: BTreeSet<u64> = failed.keys().chain(awaited).copied().collect();
    failed.retain(|id, job| !awaited.contains(id) && !covering.contains(&job.array));
    for id in arrays {
        let tasks = super::job_with_reruns(client, id).await?.array.unwrap_or_default();
        if tasks.failed + tasks.timed_out + tasks.skipped == 0 {
            failed.remove(&id);
        }
    }
    if !failed.is_empty() {
        // A resubmitted job that matches too takes the place of the failed one.
        let mut replace = |job: v1::Job| {
            let rerun_tasks = job.array.map_or(1, |progress| progress.tasks);
            let is_replaced = |old: &FailedJob| old.tasks <= rerun_tasks;
            if job.state != JobState::Cancelled && failed.get(&job.again_of).is_some_and(is_replaced) {
                failed.remove(&job.again_of);
            }
            true
        };
        each_job(client, v1::JobFilter { since_unix_ms, whole: true, ..filter.clone() }, &mut replace).await?;
        for job_id in unfinished_arrays(client, filter).await? {
            replace(client.get_job(v1::GetJobRequest::of(job_id)).await?);
        }
    }
    Ok(failed.into_keys().collect())
}

/// Once all its tasks have started, an array is listed only through those that still run.
async fn unfinished_arrays(client: &Client, filter: v1::JobFilter) -> Result<BTreeSet<u64>, Failure> {
    let request = v1::ListJobsRequest { brief: true, filter: Some(filter), ..Default::default() };
    let mut arrays = BTreeSet::new();
    each_page(client, request, |page| {
        let tasks = page.iter().filter(|job| job.array_job_id != 0);
        arrays.extend(tasks.map(|task| task.array_job_id));
        true
    })
    .await?;
    Ok(arrays)
}

/// No job with this ID or a higher one ended earlier. 0 if the job is unknown.
async fn submitted_ms(client: &Client, job_id: u64) -> Result<i64, Failure> {
    match client.get_job(v1::GetJobRequest::of(job_id)).await {
        Ok(job) => Ok(job.submitted_unix_ms),
        Err(error) if error.reason() == reason::NOT_FOUND.name => Ok(0),
        Err(error) => Err(error.into()),
    }
}

async fn last_finished(client: &Client, filter: &v1::JobFilter) -> Result<Option<v1::Job>, Failure> {
    let is_selected = |state: &String| filter.states.is_empty() || filter.states.contains(state);
    let states = ended().into_iter().filter(is_selected).collect();
    let mut last = None;
    each_job(client, v1::JobFilter { states, ..filter.clone() }, |job| {
        last = Some(job);
        false
    })
    .await?;
    Ok(last)
}

/// Gives each matching job to `take`, until that returns false. Finished jobs come last, the newest first.
async fn each_job(
    client: &Client,
    filter: v1::JobFilter,
    mut take: impl FnMut(v1::Job) -> bool,
) -> Result<(), Failure> {
    let request = v1::ListJobsRequest { ended: true, brief: true, filter: Some(filter), ..Default::default() };
    Ok(each_page(client, request, |page| page.into_iter().all(&mut take)).await?)
}
