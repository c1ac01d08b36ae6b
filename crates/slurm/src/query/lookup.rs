//! Asks the cluster for the jobs that a command line names.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use api_model::view::Ran;
use client::array::{intersection, read};
use client::connect::calls::read_mode;
use client::connect::follow::adopted_job;
use client::connect::run_time::Clock;
use client::selectors::BULK_PAGE_SIZE;
use client::selectors::bulk::MAX_CONCURRENT;
use futures::{StreamExt, TryStreamExt, stream};
use proto::{Client, reason, v1};

use super::job_view::{NORMAL, SlurmJob};
use super::nodes;
use super::states::{self, State};
use crate::error::SlurmError;

/// How long squeue lists an ended job: `MinJobAge` of `scontrol show config`.
pub const MIN_JOB_AGE_MS: i64 = 300_000;
/// Most ranges in `17_[1,3,5]`.
const MAX_RANGES: usize = 1_000;
/// Rows built before yielding to the connection's task.
const ROW_BATCH_SIZE: usize = 128;
/// Jobs of the first pages of a list.
const FIRST_PAGE_SIZE: u32 = 1_000;

/// A job of a list: `17`, `17_5`, `17_[1-3]`, or a step of one, `17.batch`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlurmJobRef {
    pub id: u64,
    /// Array indexes; empty for all tasks or a plain job.
    pub indexes: Vec<v1::IndexRange>,
    pub step: Option<String>,
}

impl SlurmJobRef {
    /// Parses `17_[1-3,7],18`. The error is the invalid item.
    pub fn read_all(list: &str) -> Result<Vec<Self>, String> {
        let mut is_inside = false;
        let ends = |c: char| {
            is_inside = c == '[' || is_inside && c != ']';
            c == ',' && !is_inside
        };
        list.split(ends).map(str::trim).filter(|one| !one.is_empty()).map(Self::read).collect()
    }

    fn read(text: &str) -> Result<Self, String> {
        let (job, step) = text.split_once('.').map_or((text, None), |(job, step)| (job, Some(step.to_owned())));
        let (id, indexes) = job.split_once('_').map_or((job, None), |(id, indexes)| (id, Some(indexes)));
        let indexes = indexes.map(|indexes| read(indexes.trim_matches(['[', ']']), MAX_RANGES)).transpose();
        match (id.parse(), indexes) {
            (Ok(id), Ok(array)) => Ok(Self { id, indexes: array.map(|array| array.ranges).unwrap_or_default(), step }),
            _ => Err(text.to_owned()),
        }
    }

    /// Narrows a row to the referenced tasks.
    fn part_of(&self, mut seen: SlurmJob) -> Option<SlurmJob> {
        let is_in = |index: u32| self.indexes.iter().any(|range| (range.first..=range.last).contains(&index));
        if self.indexes.is_empty() || seen.job.array_job_id != 0 {
            return (self.indexes.is_empty() || is_in(seen.job.array_index)).then_some(seen);
        }
        seen.tasks = intersection(&seen.tasks, &self.indexes);
        (!seen.tasks.is_empty()).then_some(seen)
    }
}

/// The server-side filter. Callers filter again by Slurm's rules.
#[derive(Clone, Debug, Default)]
pub struct SlurmJobQuery {
    /// Also those that ended since, in Unix ms.
    pub ended_since_ms: Option<i64>,
    /// Empty = any.
    pub users: Vec<String>,
    pub except_users: Vec<String>,
    pub names: Vec<String>,
    pub accounts: Vec<String>,
    pub partitions: Vec<String>,
    pub qos: Vec<String>,
    pub reservations: Vec<String>,
    pub licenses: Vec<String>,
    pub nodes: Vec<String>,
    pub states: Vec<State>,
    /// With their commands, directories and files, which make a list several times as long.
    pub with_bodies: bool,
}

impl SlurmJobQuery {
    fn request(&self) -> v1::ListJobsRequest {
        let mut priority_classes = self.qos.clone();
        priority_classes.extend(self.qos.iter().any(|qos| qos == NORMAL).then(String::new));
        let filter = v1::JobFilter {
            since_unix_ms: self.ended_since_ms.unwrap_or(0),
            users: self.users.clone(),
            except_users: self.except_users.clone(),
            names: self.names.clone(),
            tenants: self.accounts.clone(),
            partitions: self.partitions.clone(),
            priority_classes,
            reservations: self.reservations.clone(),
            devices: self.licenses.clone(),
            nodes: self.nodes.clone(),
            states: states::to_ares(&self.states),
            ..Default::default()
        };
        v1::ListJobsRequest {
            read: read_mode(false),
            ended: self.ended_since_ms.is_some(),
            limit: FIRST_PAGE_SIZE,
            filter: Some(filter),
            brief: !self.with_bodies,
            ..Default::default()
        }
    }
}

/// The rows of all such jobs.
pub async fn all(client: &Client, sought: &SlurmJobQuery) -> Result<Vec<SlurmJob>, SlurmError> {
    Ok(closed(Rows::new(client).listed(sought.request(), |seen| seen).await?))
}

/// Maps each row with `of` and keeps only the result, since a row takes several KB.
pub async fn each<T>(
    client: &Client,
    sought: &SlurmJobQuery,
    of: impl Fn(SlurmJob) -> T,
) -> Result<Vec<T>, SlurmError> {
    Ok(Rows::new(client).listed(sought.request(), of).await?.rows)
}

/// Makes rows of jobs.
struct Rows<'a, T> {
    client: &'a Client,
    /// Fetched on demand, like the next field.
    clock: Option<Option<Clock>>,
    nodes: Option<HashMap<String, v1::Node>>,
    now_ms: i64,
    rows: Vec<T>,
    /// The arrays, by the ids of their last tasks.
    arrays: HashMap<u64, u64>,
}

impl<'a, T> Rows<'a, T> {
    fn new(client: &'a Client) -> Self {
        let now_ms = jiff::Timestamp::now().as_millisecond();
        Self { client, clock: None, nodes: None, now_ms, rows: Vec::new(), arrays: HashMap::new() }
    }

    async fn add(&mut self, job: v1::Job, of: &impl Fn(SlurmJob) -> T) {
        self.arrays.extend(job.array.as_ref().map(|array| (job.id + u64::from(array.tasks), job.id)));
        let is_timed = job.result.is_none() && (job.token != 0 || !job.attempts.is_empty());
        if is_timed && self.clock.is_none() {
            self.clock = Some(Clock::ask(self.client).await);
        }
        let ran = if is_timed { self.clock.flatten().and_then(|clock| clock.ran(&job)) } else { Ran::of_ended(&job) };
        for mut seen in SlurmJob::rows(job, ran, self.now_ms) {
            seen.clock = seen.clock.or(self.clock.flatten());
            if seen.had_a_share() {
                if self.nodes.is_none() {
                    let all = nodes::all(self.client).await.unwrap_or_default();
                    self.nodes = Some(all.into_iter().map(|node| (node.name.clone(), node)).collect());
                }
                self.nodes.iter().for_each(|nodes| seen.find_shares(nodes));
            }
            self.rows.push(of(seen));
        }
    }

    /// Adds all pages of a list.
    async fn listed(
        mut self,
        mut request: v1::ListJobsRequest,
        of: impl Fn(SlurmJob) -> T,
    ) -> Result<Self, proto::Error> {
        // A job that ended between two pages is on both, and the later one tells its end.
        let (mut places, mut outdated) = (HashMap::<u64, Range<usize>>::new(), HashSet::new());
        let client = self.client.clone();
        let mut reply = client.list_jobs(&request).await?;
        loop {
            let is_last = reply.next_page.is_empty();
            request.page = reply.next_page;
            // Small pages keep both sides busy and fit in the cache, but each page's overhead grows with the cluster.
            request.limit = u32::try_from(places.len() / 4).unwrap_or(u32::MAX).clamp(FIRST_PAGE_SIZE, BULK_PAGE_SIZE);
            // The replica makes the next page while the rows of this one are made.
            let (client, next_request) = (client.clone(), request.clone());
            let next = (!is_last).then(|| tokio::spawn(async move { client.list_jobs(&next_request).await }));
            for (at, mut job) in reply.jobs.into_iter().enumerate() {
                // A brief listing sends an empty body, whose flags would read as false.
                if let Some(spec) = job.spec.as_mut().filter(|_| request.brief) {
                    spec.body = None;
                }
                if at % ROW_BATCH_SIZE == 0 {
                    tokio::task::yield_now().await;
                }
                let first = self.rows.len();
                let id = job.id;
                self.add(job, &of).await;
                outdated.extend(places.insert(id, first..self.rows.len()).into_iter().flatten());
            }
            let Some(next) = next else {
                let mut places = 0..;
                self.rows.retain(|_| places.next().is_some_and(|at| !outdated.contains(&at)));
                return Ok(self);
            };
            reply = next.await.map_err(|error| proto::Error::Unreachable(error.to_string()))??;
        }
    }
}

/// Returns the rows, linking each array's last task to its array.
fn closed(Rows { mut rows, arrays, .. }: Rows<'_, SlurmJob>) -> Vec<SlurmJob> {
    rows.iter_mut().for_each(|seen| seen.closes = arrays.get(&seen.job.id).copied());
    rows
}

/// The named jobs, and the tasks of those that are arrays. Unknown ones are left out.
pub async fn named(client: &Client, named: &[SlurmJobRef], with_ended: bool) -> Result<Vec<SlurmJob>, SlurmError> {
    let (mut rows, mut fetched) = (Rows::new(client), HashSet::new());
    let ids = stream::iter(named.iter().map(|one| one.id).filter(|id| fetched.insert(*id)));
    // Workflow managers ask for hundreds at a time.
    let jobs: Vec<_> = ids.map(|id| job(client, id)).buffered(MAX_CONCURRENT).try_collect().await?;
    for job in jobs.into_iter().flatten() {
        let id = job.id;
        let tasks = job.array.is_some().then(|| tasks_of(&job, with_ended));
        rows.add(job, &|seen| seen).await;
        if let Some(tasks) = tasks {
            let mut tasks = Rows::new(client).listed(tasks, |seen| seen).await?.rows;
            tasks.retain(|seen| seen.job.array_job_id == id);
            rows.rows.append(&mut tasks);
        }
    }
    let mut included = HashSet::new();
    let mut found = Vec::new();
    for seen in closed(rows) {
        let ids = [seen.job.id, seen.base_id()];
        let parts = named.iter().filter(|one| ids.contains(&one.id)).filter_map(|one| one.part_of(seen.clone()));
        found.extend(parts.filter(|part| included.insert(part.id())));
    }
    Ok(found)
}

/// Asks for the tasks of an array that have started.
fn tasks_of(array: &v1::Job, with_ended: bool) -> v1::ListJobsRequest {
    let ended_since_ms = with_ended.then_some(array.submitted_unix_ms);
    let mut request = SlurmJobQuery { ended_since_ms, with_bodies: true, ..SlurmJobQuery::default() }.request();
    request.filter.get_or_insert_default().ids = vec![v1::IdRange { first: array.id, last: array.id }];
    request
}

/// `None` for an unknown id.
pub async fn job(client: &Client, job_id: u64) -> Result<Option<v1::Job>, proto::Error> {
    match adopted_job(client, job_id).await {
        Ok(job) => Ok(Some(job)),
        Err(error) if error.reason() == reason::NOT_FOUND.name => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_lists_parse_with_task_ranges_and_steps() {
        let parse = |list: &str| {
            let one = |named: SlurmJobRef| {
                let ranges = named.indexes.iter().map(|range| format!("_{}-{}", range.first, range.last));
                let step = named.step.map(|step| format!(".{step}")).unwrap_or_default();
                format!("{}{}{step}", named.id, ranges.collect::<String>())
            };
            SlurmJobRef::read_all(list).map(|all| all.into_iter().map(one).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(parse("17_[1-3,7],18, 19_5,20.batch").as_deref(), Ok("17_1-3_7-7 18 19_5-5 20.batch"));
        assert_eq!(parse("17,x"), Err("x".to_owned()));
        assert_eq!(parse("17_y"), Err("17_y".to_owned()));
    }

    #[test]
    fn an_array_row_is_narrowed_to_the_requested_tasks() {
        let range = |first, last| v1::IndexRange { first, last };
        let row = SlurmJob { tasks: vec![range(0, 9), range(20, 29)], ..SlurmJob::default() };
        let left = |list: &str| {
            let named = SlurmJobRef::read_all(list).unwrap_or_default().remove(0);
            named.part_of(row.clone()).map(|seen| seen.indexes())
        };
        assert_eq!(left("17_[8-20]").as_deref(), Some("8-9,20"));
        assert_eq!(left("17").as_deref(), Some("0-9,20-29"));
        assert_eq!(left("17_15"), None);
    }
}
