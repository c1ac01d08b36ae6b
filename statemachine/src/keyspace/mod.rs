//! The etcd-like keyspace: keys and JSON values, rendered from the records when they are read. Only clients' own keys
//! are stored, and can be written.
//!
//! | key | value | exists while |
//! |---|---|---|
//! | `/jobs/ID` | the spec, of which only the time limit can change | the job is known |
//! | `/state/ID` | the shown state | the job is known |
//! | `/queue/pending/TENANT/PRIORITY/SEQ/ID` | the job id | the job may be placed |
//! | `/leases/TOKEN` | a lease | the lease is not closed |
//! | `/fencing/job/ID` | the last token granted for the job | the job is known, from its first grant on |
//! | `/fencing/gpu/UUID` | the last token granted for the GPU | from the first grant until the GPU's machine is removed |
//! | `/topology/NODE` | a machine's facts and health | from the first registration until the machine is removed |
//! | `/locks/NAME` | holder and number of waiters | a session holds the lock |
//! | `/results/ID` | the only result | the job has ended and is known |
//! | `/retry/ID` | when the next attempt may start | the job is RETRYING |
//! | `/user/...` | what a client wrote | until it is deleted, or its session ends |
//!
//! A range, followed by the events after its revision, gives the same as a later range: a key changes at most once per
//! revision. Two things cause no event: an ended job that leaves memory (its keys stay, and are read from history), and
//! retention, which drops whole hours of history.
//!
//! In a secure cluster most readers see only a part of `/jobs/ID` ([`crate::auth::redaction`]), and only
//! their own [`user_keys`].

mod key;
mod key_range;
mod kv;
mod revisions;
pub mod user_keys;
mod user_shares;
mod value;

use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
pub use key::Key;
use key::{Collection, numbers_with_prefix};
pub use key_range::KeyRange;
pub use kv::Kv;
use kv::{KeyRevisions, revisions_of};
pub use revisions::KeyChange;

use crate::auth::redaction::Reader;
use crate::event::{Change, Event, QueuePosition};
use crate::id::*;
use crate::jobs::view::task_view;
use crate::record::*;
use crate::state::{QueueKey, State, TimerKind};

/// A value as text, with invalid UTF-8 replaced.
pub fn text(value: Bytes) -> String {
    String::from_utf8(value.into()).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

/// Reads the row of a job that left memory from the image; `None` if it is not there.
pub type History<'a> = &'a dyn Fn(JobId) -> Option<Arc<HistoryRow>>;

/// The keys of one state. Without history it only has jobs in memory and jobs that the image does not hold yet.
#[derive(Clone, Copy)]
pub struct Keyspace<'a> {
    state: &'a State,
    history: Option<History<'a>>,
    reader: Option<Reader<'a>>,
}

/// [`Keyspace::get`] without history.
pub fn get(state: &State, key: &str) -> Option<Kv> {
    Keyspace::new(state).get(key)
}

/// [`Keyspace::range`] without history.
pub fn range(state: &State, prefix: &str, limit: usize, after: Option<&str>) -> (Vec<Kv>, bool) {
    Keyspace::new(state).range(prefix, limit, after)
}

/// [`Keyspace::project`] without history.
pub fn project(event: &Event, state: &State) -> Vec<(String, Option<Bytes>)> {
    Keyspace::new(state).project(event)
}

/// A job with its body and task, from memory or history.
enum JobRecords<'a> {
    Live { job: &'a Versioned<Job>, body: Option<&'a Body>, task: Option<&'a Versioned<Task>> },
    Row(Arc<HistoryRow>),
}

impl JobRecords<'_> {
    fn job(&self) -> &Versioned<Job> {
        match self {
            JobRecords::Live { job, .. } => job,
            JobRecords::Row(row) => &row.job,
        }
    }

    fn body(&self) -> Option<&Body> {
        match self {
            JobRecords::Live { body, .. } => *body,
            JobRecords::Row(row) => Some(&row.body),
        }
    }

    fn task(&self) -> Option<&Versioned<Task>> {
        match self {
            JobRecords::Live { task, .. } => *task,
            JobRecords::Row(row) => row.task.as_ref(),
        }
    }
}

impl<'a> Keyspace<'a> {
    pub fn new(state: &'a State) -> Self {
        Self { state, history: None, reader: None }
    }

    pub fn with_history(state: &'a State, history: History<'a>) -> Self {
        Self { state, history: Some(history), reader: None }
    }

    /// Redacts the keyspace for this reader.
    pub fn seen_by(self, reader: Option<Reader<'a>>) -> Self {
        Self { reader, ..self }
    }

    pub fn get(&self, key: &str) -> Option<Kv> {
        self.kv(&Key::parse(key)?)
    }

    /// At most `limit` keys that begin with `prefix`, after the key `after`, and whether there are more. Folders are
    /// sorted by name. Within a folder, numbers sort as numbers, and a tenant's queue in the order in which it is
    /// served.
    pub fn range(&self, prefix: &str, limit: usize, after: Option<&str>) -> (Vec<Kv>, bool) {
        let after = match after.map(Key::parse) {
            None => None,
            Some(Some(key)) => Some(key),
            // An invalid `after` key yields an empty page.
            Some(None) => return (Vec::new(), false),
        };
        let from = after.as_ref().map(Key::collection);
        let mut found = Vec::new();
        for collection in Collection::ALL {
            let folder = collection.prefix();
            let meets = folder.starts_with(prefix) || prefix.starts_with(folder);
            if !meets || from.is_some_and(|from| collection < from) {
                continue;
            }
            let after = after.as_ref().filter(|after| after.collection() == collection);
            let rest = prefix.strip_prefix(folder).unwrap_or("");
            for key in self.keys(collection, rest, after) {
                let Some(kv) = self.kv(&key).filter(|kv| kv.key.starts_with(prefix)) else { continue };
                if found.len() >= limit {
                    return (found, true);
                }
                found.push(kv);
            }
        }
        (found, false)
    }

    /// The keys that an event changed, with their new values; `None` for a deleted key. A job's spec is left out if
    /// this keyspace can't find the job.
    pub fn project(&self, event: &Event) -> Vec<(String, Option<Bytes>)> {
        let state = self.state;
        let one = |key: Key, value: Option<String>| vec![(key.to_string(), value.map(Bytes::from))];
        match &event.what {
            Change::JobSubmitted { job } => {
                let value = self.find(*job).and_then(|found| self.job_value(*job, &found));
                value.map_or_else(Vec::new, |value| one(Key::Job(*job), Some(value)))
            }
            Change::TaskState { task, state } => one(Key::State(task.job), Some(value::state(task.job, state))),
            Change::Queued { place } => one(self.queue_key(place), Some(value::queue(place.task.job))),
            Change::Dequeued { place } => one(self.queue_key(place), None),
            Change::RetrySet { task, attempt, not_before_ms } => {
                one(Key::Retry(task.job), Some(value::retry(task.job, *attempt, *not_before_ms)))
            }
            Change::RetryOver { task } => one(Key::Retry(task.job), None),
            Change::LeaseShown { token, lease } => one(Key::Lease(*token), Some(value::lease(state, *token, lease))),
            Change::LeaseClosed { token } => one(Key::Lease(*token), None),
            Change::JobFenced { task, token } => one(Key::JobFence(task.job), Some(value::job_fence(task.job, *token))),
            Change::GpusFenced { token, gpus } => {
                let fence = |gpu: &GpuUuid| Some(value::gpu_fence(*gpu, *token).into());
                gpus.iter().map(|gpu| (Key::GpuFence(*gpu).to_string(), fence(gpu))).collect()
            }
            Change::ResultCommitted { task, result } => {
                one(Key::Result(task.job), Some(value::result(task.job, result)))
            }
            Change::NodeShown { node, record } => {
                one(Key::Node(record.name.clone()), Some(value::node(state, *node, record)))
            }
            Change::LockShown { name, holder, waiters } => {
                one(Key::Lock(name.clone()), Some(value::lock(name, *holder, *waiters as usize)))
            }
            Change::LockFree { name } => one(Key::Lock(name.clone()), None),
            Change::NodeGone { name, gpus, .. } => {
                let fences = gpus.iter().map(|gpu| (Key::GpuFence(*gpu).to_string(), None));
                fences.chain(one(Key::Node(name.clone()), None)).collect()
            }
            Change::UserKey { .. } => {
                Vec::from_iter(self.user_key_change(event).map(|change| (change.key, change.now.map(|kv| kv.value))))
            }
        }
    }

    // ------------------------------------------------------------------------------------------------------ one key

    fn kv(&self, key: &Key) -> Option<Kv> {
        let state = self.state;
        let (value, key_revisions) = match key {
            Key::Job(id) => {
                let found = self.find(*id)?;
                let job = found.job();
                let changed = |it: SpecChange| (job.create_rev, it.rev, it.times.saturating_add(1));
                let key_revisions = job.value.changed().map_or(once(job.create_rev), changed);
                (self.job_value(*id, &found)?, key_revisions)
            }
            Key::State(id) => {
                let found = self.find(*id)?;
                let task = found.task();
                let view = task_view(state, &found.job().value, task.map(|task| &task.value));
                let key_revisions = task.map_or_else(|| revisions_of(found.job()), revisions_of);
                (value::state(*id, &view), key_revisions)
            }
            Key::Result(id) => {
                let found = self.find(*id)?;
                let result = found.task()?.value.result.as_ref()?;
                (value::result(*id, result), once(result.rev))
            }
            Key::JobFence(id) => {
                let found = self.find(*id)?;
                let fence = found.task()?.value.fence.as_ref()?;
                (value::job_fence(*id, fence.value), revisions_of(fence))
            }
            Key::Retry(id) => {
                let task = state.tasks.get(&TaskKey::only(*id))?;
                let Phase::Retrying { not_before_ms } = task.value.phase else { return None };
                // The record has not changed since the task became RETRYING.
                (value::retry(*id, task.value.attempt, not_before_ms), once(task.mod_rev))
            }
            Key::Queue { tenant, priority, seq, job } => self.queued(tenant, *priority, *seq, *job)?,
            Key::Lease(token) => {
                let lease = state.leases.get(token)?;
                (value::lease(state, *token, &state.lease_view(&lease.value)), revisions_of(lease))
            }
            Key::GpuFence(gpu) => {
                let fence = state.gpu_tokens.get(gpu)?;
                (value::gpu_fence(*gpu, fence.value), revisions_of(fence))
            }
            Key::Node(name) => {
                let id = state.index.node_by_name.get(name)?;
                let node = state.nodes.get(id)?;
                (value::node(state, *id, &node.value), revisions_of(node))
            }
            Key::Lock(name) => {
                let lock = state.locks.get(name)?;
                (value::lock(name, lock.value.holder, lock.value.waiters.len()), revisions_of(lock))
            }
            Key::User(_) => {
                let key = key.to_string();
                return state.key_rights(self.reader).view(&key, state.user_keys.get(&key)?);
            }
        };
        let (create_rev, mod_rev, version) = key_revisions;
        let (key, value, session) = (key.to_string(), value.into(), SessionId(0));
        Some(Kv { key, value, create_rev, mod_rev, version, session })
    }

    fn find(&self, id: JobId) -> Option<JobRecords<'a>> {
        if let Some(job) = self.state.jobs.get(&id) {
            return Some(JobRecords::Live {
                job,
                body: self.state.body(id),
                task: self.state.tasks.get(&TaskKey::only(id)),
            });
        }
        // Retention may have dropped a job whose row is still in memory.
        self.state.ended_job(id)?;
        let row = self.state.archived.get(&id).cloned();
        row.or_else(|| self.history.and_then(|history| history(id))).map(JobRecords::Row)
    }

    fn job_value(&self, id: JobId, found: &JobRecords<'_>) -> Option<String> {
        // In history, the task of an array has no body of its own.
        let array = match found {
            JobRecords::Row(row) => row.body_in().and_then(|array| self.find(array)),
            JobRecords::Live { .. } => None,
        };
        let body = array.as_ref().unwrap_or(found).body()?;
        let seen = self.state.redacted(self.reader, (id, &found.job().value), Some(body), None);
        Some(value::job(self.state, id, &seen.job, seen.body.as_deref()))
    }

    fn queued(&self, tenant: &str, priority: i32, seq: u64, id: JobId) -> Option<(String, KeyRevisions)> {
        let job = self.state.jobs.get(&id)?;
        let (tenant_id, queue) = (job.value.tenant, job.value.queue);
        let key =
            QueueKey { tenant: tenant_id, queue, priority: std::cmp::Reverse(priority), seq, task: TaskKey::only(id) };
        let named = self.state.tenants.get(&job.value.tenant).is_some_and(|owner| owner.name == tenant);
        if !named || !self.state.index.queue.contains_key(&key) {
            return None;
        }
        // The last change of a queued task is its entry into the queue. An array may have changed since, by the start
        // of a task.
        let of_task = || self.state.tasks.get(&TaskKey::only(id)).map_or(job.mod_rev, |task| task.mod_rev);
        let mod_rev = job.value.array().map_or_else(of_task, |(_, progress)| progress.queued);
        Some((value::queue(id), once(mod_rev)))
    }

    fn queue_key(&self, place: &QueuePosition) -> Key {
        let tenant = self.state.tenants.get(&place.tenant).map_or("", |tenant| tenant.name.as_str());
        Key::queue(tenant, place)
    }

    // ------------------------------------------------------------------------------------------------------ folders

    /// Keys of a folder, in order. Includes keys that may not exist or not begin with `rest`, which the caller filters
    /// out.
    fn keys(&self, folder: Collection, rest: &str, after: Option<&Key>) -> Box<dyn Iterator<Item = Key> + 'a> {
        let state = self.state;
        match folder {
            Collection::Jobs => self.job_keys(rest, after, Key::Job),
            Collection::State => self.job_keys(rest, after, Key::State),
            Collection::Results => self.job_keys(rest, after, Key::Result),
            Collection::JobFences => self.job_keys(rest, after, Key::JobFence),
            Collection::Retry => self.retry_keys(after),
            Collection::Leases => {
                let last = number_after(after);
                let ranges = numbers_with_prefix(rest).into_iter();
                Box::new(ranges.flat_map(move |range| {
                    let tokens = bounds(range, last).map(|(from, to)| state.leases.range(Token(from)..=Token(to)));
                    tokens.into_iter().flatten().map(|(token, _)| Key::Lease(*token))
                }))
            }
            Collection::GpuFences => {
                let from = match after {
                    Some(Key::GpuFence(gpu)) => Bound::Excluded(*gpu),
                    _ => Bound::Unbounded,
                };
                Box::new(state.gpu_tokens.range((from, Bound::Unbounded)).map(|(gpu, _)| Key::GpuFence(*gpu)))
            }
            Collection::Topology => {
                let from = match after {
                    Some(Key::Node(name)) => Bound::Excluded(name.clone()),
                    _ => Bound::Included(rest.to_owned()),
                };
                let nodes = state.index.node_by_name.range((from, Bound::Unbounded));
                Box::new(nodes.map(|(name, _)| Key::Node(name.clone())))
            }
            Collection::Locks => {
                let from = match after {
                    Some(Key::Lock(name)) => Bound::Excluded(name.clone()),
                    _ => Bound::Included(rest.to_owned()),
                };
                Box::new(state.locks.range((from, Bound::Unbounded)).map(|(name, _)| Key::Lock(name.clone())))
            }
            Collection::Queue => self.queue_keys(after),
            Collection::Users => {
                let from = match after {
                    Some(after @ Key::User(_)) => Bound::Excluded(after.to_string()),
                    _ => Bound::Included(Key::User(rest.to_owned()).to_string()),
                };
                let keys = state.user_keys.range((from, Bound::Unbounded));
                Box::new(keys.filter_map(|(key, _)| Key::parse(key)))
            }
        }
    }

    fn job_keys(&self, rest: &str, after: Option<&Key>, make: fn(JobId) -> Key) -> Box<dyn Iterator<Item = Key> + 'a> {
        let (state, last) = (self.state, number_after(after));
        let ranges = numbers_with_prefix(rest).into_iter();
        Box::new(ranges.flat_map(move |range| {
            let ids = bounds(range, last).map(|(from, to)| job_ids(state, from, to));
            ids.into_iter().flatten().map(make)
        }))
    }

    fn retry_keys(&self, after: Option<&Key>) -> Box<dyn Iterator<Item = Key> + 'a> {
        let last = number_after(after);
        let mut ids: Vec<JobId> = self
            .state
            .index
            .timers
            .iter()
            .filter_map(|timer| match timer.what {
                TimerKind::Retry(task) => Some(task.job),
                TimerKind::Archive(_) | TimerKind::Evict(_) | TimerKind::TryAgain(_) | TimerKind::Claim(_) => None,
            })
            .filter(|id| last.is_none_or(|last| id.0 > last))
            .collect();
        ids.sort_unstable();
        Box::new(ids.into_iter().map(Key::Retry))
    }

    fn queue_keys(&self, after: Option<&Key>) -> Box<dyn Iterator<Item = Key> + 'a> {
        let state = self.state;
        let from = match after {
            Some(Key::Queue { priority, seq, job, .. }) => {
                let of = self.find(*job).map(|found| (found.job().value.tenant, found.job().value.queue));
                let (tenant, queue) = of.unwrap_or((TenantId(0), QueueId(0)));
                let priority = std::cmp::Reverse(*priority);
                Bound::Excluded(QueueKey { tenant, queue, priority, seq: *seq, task: TaskKey::only(*job) })
            }
            _ => Bound::Unbounded,
        };
        let keys = state.index.queue.range((from, Bound::Unbounded));
        Box::new(keys.filter_map(move |(key, ())| {
            let tenant = state.jobs.get(&key.task.job).and_then(|job| state.tenants.get(&job.value.tenant))?;
            let (priority, seq, job) = (key.priority.0, key.seq, key.task.job);
            Some(Key::Queue { tenant: tenant.name.clone(), priority, seq, job })
        }))
    }
}

fn once(rev: Revision) -> KeyRevisions {
    (rev, rev, 1)
}

impl State {
    /// Create revision and version of the keys that a change writes, as [`Keyspace::get`] then shows them; empty: they
    /// are new.
    pub(crate) fn key_revisions(&self, what: &Change) -> Vec<(Revision, u32)> {
        fn of<T>(record: &Versioned<T>) -> (Revision, u32) {
            (record.create_rev, record.version)
        }
        let changed = |job: &Versioned<Job>| {
            let times = job.value.changed()?.times;
            Some((job.create_rev, times.saturating_add(1)))
        };
        let key_revisions = match what {
            Change::JobSubmitted { job } => self.jobs.get(job).and_then(changed),
            Change::TaskState { task, .. } => self.tasks.get(task).map(of).or_else(|| self.jobs.get(&task.job).map(of)),
            Change::JobFenced { task, .. } => self.tasks.get(task).and_then(|task| task.value.fence.as_ref()).map(of),
            Change::LeaseShown { token, .. } => self.leases.get(token).map(of),
            Change::NodeShown { node, .. } => self.nodes.get(node).map(of),
            Change::LockShown { name, .. } => self.locks.get(name).map(of),
            Change::GpusFenced { gpus, .. } => {
                let new = (self.meta.rev, 1);
                let all_revisions: Vec<_> = gpus.iter().map(|gpu| self.gpu_tokens.get(gpu).map_or(new, of)).collect();
                return if all_revisions.iter().all(|(_, version)| *version == 1) { Vec::new() } else { all_revisions };
            }
            _ => None,
        };
        key_revisions.filter(|(_, version)| *version > 1).into_iter().collect()
    }
}

fn number_after(after: Option<&Key>) -> Option<u64> {
    match after? {
        Key::Job(id) | Key::State(id) | Key::Result(id) | Key::JobFence(id) | Key::Retry(id) => Some(id.0),
        Key::Lease(token) => Some(token.0),
        Key::Queue { .. } | Key::GpuFence(_) | Key::Node(_) | Key::Lock(_) | Key::User(_) => None,
    }
}

/// The part of an inclusive range that lies after `last`.
fn bounds((from, to): (u64, u64), last: Option<u64>) -> Option<(u64, u64)> {
    let from = match last {
        Some(last) => from.max(last.checked_add(1)?),
        None => from,
    };
    (from <= to).then_some((from, to))
}

/// Jobs in memory and in history, in ascending order.
fn job_ids(state: &State, from: u64, to: u64) -> impl Iterator<Item = JobId> + '_ {
    let live = state.jobs.range(JobId(from)..=JobId(to)).map(|(id, _)| *id);
    let ended = state.ended.range(from >> 8..=to >> 8).flat_map(|(chunk, ended)| {
        let first = chunk << 8;
        ended.jobs.keys().map(move |place| JobId(first | u64::from(*place)))
    });
    let ended = ended.filter(move |id| (from..=to).contains(&id.0));
    Merged { left: live.peekable(), right: ended.peekable() }
}

struct Merged<L: Iterator, R: Iterator> {
    left: Peekable<L>,
    right: Peekable<R>,
}

impl<T: Ord, L: Iterator<Item = T>, R: Iterator<Item = T>> Iterator for Merged<L, R> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        match (self.left.peek(), self.right.peek()) {
            (Some(left), Some(right)) if right < left => self.right.next(),
            (None, _) => self.right.next(),
            _ => self.left.next(),
        }
    }
}
