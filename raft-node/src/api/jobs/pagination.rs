//! Pagination of job lists: cursors and page sizes.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use prost::Message;
use proto::{error, v1};
use scheduling::Forecast;
use scheduling::explain::Explainer;
use scheduling::plan::Cache;
use statemachine::record::{Body, Job, Phase};
use statemachine::state::TimerKind;
use statemachine::storage::HistoryKey;
use statemachine::{JobId, State, TaskKey, Token};
use tonic::Status;

use super::filter::ListQuery;
use super::history::HistoryReadError;
use super::{MAX_PAGE_SIZE, attachments, view};
use crate::api::{Api, MAX_REPLY_BYTES};

/// Size of a page's first batch, which is used to estimate how many more jobs fit.
const INITIAL_BATCH_SIZE: usize = 16;
/// Approximate number of jobs scanned per batch. After `SCAN_TIMEOUT`, a long or filtered page ends with what was
/// found.
const SCAN_BATCH_SIZE: usize = 4_096;
const SCAN_TIMEOUT: Duration = Duration::from_millis(50);
/// From this queue position on, the queue order is cached for the next page.
const ORDER_CACHE_THRESHOLD: usize = 500;
const ORDER_CACHE_TTL: Duration = Duration::from_secs(5);
/// Bytes of an invalid page token that the error shows.
const MAX_QUOTED_TOKEN_BYTES: usize = 64;

impl Api {
    /// One page of the list from the cursor on, and where the next begins.
    pub(super) fn page(
        &self,
        list: &ListQuery<'_>,
        from: Cursor,
        limit: usize,
        outlook: &Arc<Forecast>,
    ) -> Result<(Vec<v1::Job>, Cursor), HistoryReadError> {
        let mut cache = Cache::with(&self.tables);
        // Ended jobs need no pending reasons, which would require a scan of all nodes.
        let silent_nodes = if from.past_live() { BTreeSet::new() } else { self.silent_nodes(list.state) };
        let present = match from.past_live() {
            true => Cow::Owned(State::default()),
            false => self.planning_state(list.state, &silent_nodes),
        };
        let mut reasons = Explainer::new(&present, &mut cache, &silent_nodes).with(outlook.clone());
        let began = Instant::now();
        let order = self.orders.take(list.state, outlook, from);
        let mut queue = order
            .as_ref()
            .map_or_else(|| Queue::of(list.state, outlook.clone()), |order| Queue::along(list.state, order));
        if let Cursor::Queued { last, listed } = from {
            queue.place_behind(last, listed);
        }
        // Seeking deep into the queue is slow, so allow the page at least as long again for its jobs.
        let until = Instant::now() + SCAN_TIMEOUT.max(began.elapsed());
        let (mut at, mut jobs) = (from, Vec::new());
        // Large jobs make shorter pages: the size of the jobs so far tells how many more fit.
        let (mut bytes, mut upto) = (0, limit.min(INITIAL_BATCH_SIZE));
        // Scan larger batches while few jobs match.
        let mut scan_factor = 1;
        while jobs.len() < limit && at != Cursor::End && bytes < MAX_REPLY_BYTES {
            if at.past_live() && !list.ended {
                at = Cursor::End;
                break;
            }
            // End the page early, so that other requests are not delayed. The client fetches the rest.
            if at != from && (!list.takes_all() || jobs.len() >= MAX_PAGE_SIZE) && Instant::now() > until {
                break;
            }
            let known = jobs.len();
            let scan_limit = SCAN_BATCH_SIZE.min((upto - known) * scan_factor);
            at = self.fill(list, at, (upto, scan_limit), (&mut reasons, &mut queue), &mut jobs)?;
            jobs[known..].iter_mut().for_each(attachments::shorten);
            if list.brief {
                jobs[known..].iter_mut().flat_map(|job| &mut job.attempts).for_each(|attempt| attempt.used.clear());
            }
            if !list.takes_all() && (jobs.len() - known) * 2 < scan_limit && scan_limit < SCAN_BATCH_SIZE {
                scan_factor *= 4;
            }
            bytes += jobs[known..].iter().map(Message::encoded_len).sum::<usize>();
            let more =
                (MAX_REPLY_BYTES.saturating_sub(bytes) * jobs.len()).checked_div(bytes).unwrap_or(INITIAL_BATCH_SIZE);
            upto = limit.min(if jobs.len() < upto { upto } else { jobs.len() + more.max(1) });
        }
        drop(queue);
        self.orders.keep(order, at);
        Ok((jobs, at))
    }

    /// Up to `limit` placed jobs and `limit` queued jobs, each list with its next page token.
    pub(in crate::api) fn heads(
        &self,
        list: &ListQuery<'_>,
        limit: usize,
        outlook: &Arc<Forecast>,
    ) -> [(Vec<v1::Job>, String); 2] {
        let running = (Cursor::Leased(Token(0)), limit.min(list.state.leases.len()));
        [running, (Cursor::Queued { last: JobId(0), listed: 0 }, limit)].map(|(from, limit)| {
            // Only history reads can fail, and these jobs are in memory.
            let (jobs, next) = self.page(list, from, limit, outlook).unwrap_or((Vec::new(), Cursor::End));
            (jobs, next.to_string())
        })
    }

    /// Scans up to `scan_limit` jobs of the cursor's section, appending matches until `jobs` has `limit`. Returns the
    /// next cursor.
    fn fill(
        &self,
        list: &ListQuery<'_>,
        at: Cursor,
        (limit, scan_limit): (usize, usize),
        (reasons, queue): (&mut Explainer<'_>, &mut Queue<'_>),
        jobs: &mut Vec<v1::Job>,
    ) -> Result<Cursor, HistoryReadError> {
        let (state, reader) = (list.state, list.reader);
        // Appends matching jobs until the page is full, and returns how many it scanned.
        let mut live = |ids: &[JobId]| {
            for (scanned, id) in ids.iter().enumerate() {
                if jobs.len() >= limit {
                    return scanned;
                }
                if list.has(*id) {
                    let body = state.body(*id).filter(|_| !list.brief);
                    jobs.extend(view::live_job_with_body(state, reader, *id, body, reasons, &self.tables));
                }
            }
            ids.len()
        };
        // The last job scanned, if more may follow it.
        let last_of = |ids: &[JobId], scanned: usize| {
            ids[..scanned].last().copied().filter(|_| scanned < ids.len() || ids.len() == scan_limit)
        };
        Ok(match at {
            Cursor::Leased(after) => {
                let leases = state.leases.range((Bound::Excluded(after), Bound::Unbounded)).take(scan_limit);
                let (tokens, ids): (Vec<Token>, Vec<JobId>) =
                    leases.map(|(token, lease)| (*token, lease.value.task.job)).unzip();
                let scanned = live(&ids);
                let goes_on = last_of(&ids, scanned).is_some();
                let first = Cursor::Queued { last: JobId(0), listed: 0 };
                tokens[..scanned].last().filter(|_| goes_on).map_or(first, |last| Cursor::Leased(*last))
            }
            // Ordering the queue is the largest cost of a list. The next section has those of its jobs that can match.
            Cursor::Queued { .. } if list.excludes_waiting() => Cursor::Waiting(JobId(0)),
            Cursor::Queued { last, listed } => {
                let ids = queue.behind(last, listed, scan_limit);
                let scanned = live(&ids);
                let next = |last| Cursor::Queued { last, listed: listed.saturating_add(scanned) };
                last_of(&ids, scanned).map_or(Cursor::Waiting(JobId(0)), next)
            }
            Cursor::Waiting(after) => {
                let ids = match list.excludes_waiting() {
                    true => running_without_lease(state, after).take(scan_limit).collect(),
                    false => waiting(state, after, scan_limit),
                };
                let scanned = live(&ids);
                last_of(&ids, scanned).map_or(Cursor::Ended(JobId(u64::MAX)), Cursor::Waiting)
            }
            Cursor::ById(below) => {
                let ids = list.whole_below(below, scan_limit);
                let scanned = live(&ids);
                last_of(&ids, scanned).map_or(Cursor::End, Cursor::ById)
            }
            Cursor::Newest(below) => {
                let ids = list.all_below(below, scan_limit);
                let scanned = live(&ids);
                last_of(&ids, scanned).map_or(Cursor::Archived(None), Cursor::Newest)
            }
            Cursor::Ended(below) => {
                let ids: Vec<JobId> = state
                    .jobs
                    .range(..below)
                    .rev()
                    .filter(|(_, job)| job.value.ended.is_some())
                    .map(|(id, _)| *id)
                    .take(scan_limit)
                    .collect();
                let scanned = live(&ids);
                last_of(&ids, scanned).map_or(Cursor::Archived(None), Cursor::Ended)
            }
            Cursor::Archived(before) => {
                let image = self.image()?;
                let rows = image.history_within(state, list.window(), before, scan_limit)?;
                let mut last = rows.last().map(|row| HistoryKey::from_row(row)).filter(|_| rows.len() == scan_limit);
                // An array's tasks are adjacent in history and share its body, so read it once.
                let mut of_array: Option<(Option<JobId>, Body)> = None;
                for (at, row) in rows.iter().enumerate() {
                    if jobs.len() >= limit {
                        last = at.checked_sub(1).map(|last| HistoryKey::from_row(&rows[last]));
                        break;
                    }
                    if !list.has_row(row) {
                        continue;
                    }
                    let array = row.body_in();
                    let body = match of_array.take().filter(|(known, _)| array.is_some() && *known == array) {
                        Some((_, body)) => body,
                        None if list.brief => Body::default(),
                        None => image.body_of(state, row)?,
                    };
                    jobs.push(view::archived_job(state, reader, row, &body));
                    of_array = Some((array, body));
                }
                last.map_or(Cursor::End, |key| Cursor::Archived(Some(key)))
            }
            Cursor::End => Cursor::End,
        })
    }
}

/// Caches the rest of the queue order after a deep page, which each page would otherwise recompute from the start.
#[derive(Clone, Default)]
pub(in crate::api) struct OrderCache(Arc<Mutex<Option<CachedOrder>>>);

/// The next page's cursor, the time of caching, and the job order.
type CachedOrder = (Cursor, Instant, Vec<JobId>);

impl OrderCache {
    /// The order from the cursor's job on, if that is deep in the queue.
    fn take(&self, state: &State, outlook: &Arc<Forecast>, from: Cursor) -> Option<Vec<JobId>> {
        let Cursor::Queued { last, listed: ORDER_CACHE_THRESHOLD.. } = from else { return None };
        let kept = self.lock().take_if(|(next, at, _)| *next == from && at.elapsed() < ORDER_CACHE_TTL);
        let mut order = kept.map_or_else(|| Queue::of(state, outlook.clone()).rest.collect(), |(_, _, order)| order);
        order.drain(..order.iter().position(|id| *id == last)?);
        Some(order)
    }

    fn keep(&self, order: Option<Vec<JobId>>, next: Cursor) {
        if let Some(order) = order.filter(|_| matches!(next, Cursor::Queued { .. })) {
            *self.lock() = Some((next, Instant::now(), order));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<CachedOrder>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The waiting jobs in the planner's order, computed lazily from the front, once per page.
struct Queue<'a> {
    known: Vec<JobId>,
    rest: Box<dyn Iterator<Item = JobId> + 'a>,
}

impl<'a> Queue<'a> {
    fn of(state: &'a State, outlook: Arc<Forecast>) -> Self {
        let rest = std::iter::once(state).flat_map(move |state| outlook.clone().queue(state));
        Self { known: Vec::new(), rest: Box::new(rest) }
    }

    /// Continues a cached order that starts with the last job listed. Skips jobs that have ended since.
    fn along(state: &'a State, order: &'a [JobId]) -> Self {
        let (last, rest) = order.split_at(order.len().min(1));
        let is_live = |id: &JobId| state.jobs.get(id).is_some_and(|job| job.value.ended.is_none());
        Self { known: last.to_vec(), rest: Box::new(rest.iter().copied().filter(is_live)) }
    }

    /// The queue position after `last`, or `listed` if that job has left the queue.
    fn place_behind(&mut self, last: JobId, listed: usize) -> usize {
        if listed == 0 {
            return 0;
        }
        if let Some(at) = self.known.iter().rposition(|id| *id == last) {
            return at + 1;
        }
        for id in &mut self.rest {
            self.known.push(id);
            if id == last {
                return self.known.len();
            }
        }
        listed
    }

    /// Up to `scan_limit` jobs after `last`.
    fn behind(&mut self, last: JobId, listed: usize, scan_limit: usize) -> Vec<JobId> {
        let from = self.place_behind(last, listed);
        let lacking = from.saturating_add(scan_limit).saturating_sub(self.known.len());
        self.known.extend(self.rest.by_ref().take(lacking));
        self.known.iter().skip(from).take(scan_limit).copied().collect()
    }
}

/// Held jobs and jobs between two attempts, by id.
fn waiting(state: &State, after: JobId, scan_limit: usize) -> Vec<JobId> {
    let behind = TaskKey { job: after, index: u32::MAX };
    let mut held = BTreeSet::new();
    for task in state.index.waiting.range(behind..).filter(|task| is_waiting(state, task.job)) {
        if held.insert(task.job) && held.len() > scan_limit {
            break;
        }
    }
    let retrying = state.index.timers.iter().filter_map(|timer| match timer.what {
        TimerKind::Retry(task) => Some(task.job),
        _ => None,
    });
    let ids: BTreeSet<JobId> =
        held.into_iter().chain(retrying).filter(|id| *id > after && is_waiting(state, *id)).collect();
    ids.into_iter().take(scan_limit).collect()
}

/// The jobs that are shown as running while they stay in the queue or on hold, by ID: arrays and lent jobs.
pub(super) fn running_without_lease(state: &State, after: JobId) -> impl Iterator<Item = JobId> {
    let is_running = |job: &Job| match job.array() {
        Some((array, progress)) => progress.open > 0 && progress.left(array) > 0,
        None => job.loan().is_some_and(|loan| loan.live.is_some()),
    };
    let jobs = state.jobs.range((Bound::Excluded(after), Bound::Unbounded));
    jobs.filter(move |(_, job)| job.value.ended.is_none() && is_running(&job.value)).map(|(id, _)| *id)
}

fn is_waiting(state: &State, id: JobId) -> bool {
    match state.tasks.get(&TaskKey::only(id)).map(|task| &task.value.phase) {
        Some(Phase::Leased { .. } | Phase::Ended { .. }) => false,
        Some(Phase::Pending | Phase::Retrying { .. }) | None => state.jobs.contains(&id),
    }
}

/// Where the next page of a list begins. The sections follow each other in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cursor {
    Leased(Token),
    /// Queued jobs. Their order changes between pages, so this holds both the last job listed and the count so far.
    Queued {
        last: JobId,
        listed: usize,
    },
    Waiting(JobId),
    Ended(JobId),
    Archived(Option<HistoryKey>),
    /// The only section of a listing by IDs.
    ById(JobId),
    /// All jobs in memory by descending ID, replacing the sections before history. A job keeps its position until it
    /// moves to history, which is listed next, so none is missed. The page token `newest-first` starts such a list.
    Newest(JobId),
    End,
}

impl Cursor {
    fn past_live(self) -> bool {
        matches!(self, Cursor::Ended(_) | Cursor::Archived(_))
    }

    /// Whether its jobs are shown with their expected starts.
    pub(super) fn has_starts(self) -> bool {
        matches!(self, Cursor::Leased(_) | Cursor::Queued { .. } | Cursor::Waiting(_) | Cursor::Newest(_))
    }

    pub(super) fn parse(page: &str) -> Result<Self, Status> {
        let refuse = || {
            // Truncate the token: a long error would overflow the response header and break the call.
            let (shown, more) = page.split_at(page.floor_char_boundary(MAX_QUOTED_TOKEN_BYTES));
            let more = if more.is_empty() { "" } else { " and more" };
            let what = format!("{shown:?}{more} is not a valid page; pass the value of next_page");
            error::invalid_fields(&[("page".to_owned(), what)])
        };
        if page.is_empty() {
            return Ok(Cursor::Leased(Token(0)));
        }
        let (section, rest) = page.split_once('-').ok_or_else(refuse)?;
        let number = |text: &str| text.parse::<u64>().map_err(|_| refuse());
        Ok(match section {
            "leased" => Cursor::Leased(Token(number(rest)?)),
            "queued" => {
                let (last, listed) = rest.split_once('-').ok_or_else(refuse)?;
                Cursor::Queued {
                    last: JobId(number(last)?),
                    listed: usize::try_from(number(listed)?).unwrap_or(usize::MAX),
                }
            }
            "waiting" => Cursor::Waiting(JobId(number(rest)?)),
            "ended" => Cursor::Ended(JobId(number(rest)?)),
            "id" => Cursor::ById(JobId(number(rest)?)),
            "newest" if rest == "first" => Cursor::Newest(JobId(u64::MAX)),
            "newest" => Cursor::Newest(JobId(number(rest)?)),
            "archived" if rest == "first" => Cursor::Archived(None),
            "archived" => {
                let (bucket, job) = rest.split_once('-').ok_or_else(refuse)?;
                let bucket = bucket.parse().map_err(|_| refuse())?;
                Cursor::Archived(Some(HistoryKey { bucket, job: JobId(number(job)?) }))
            }
            _ => return Err(refuse()),
        })
    }
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Cursor::Leased(token) => write!(f, "leased-{token}"),
            Cursor::Queued { last, listed } => write!(f, "queued-{last}-{listed}"),
            Cursor::Waiting(job) => write!(f, "waiting-{job}"),
            Cursor::Ended(job) => write!(f, "ended-{job}"),
            Cursor::ById(job) => write!(f, "id-{job}"),
            Cursor::Newest(job) => write!(f, "newest-{job}"),
            Cursor::Archived(None) => f.write_str("archived-first"),
            Cursor::Archived(Some(key)) => write!(f, "archived-{}-{}", key.bucket, key.job),
            Cursor::End => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    use statemachine::command::{Command, SubmitJob, default_retry};
    use statemachine::settings::Settings;
    use statemachine::spec::{Body, JobSpec, Shape};
    use statemachine::{Cmd, Entry};

    fn apply(state: &mut State, body: Command) {
        let clock_ms = state.meta.clock_ms + 1;
        let cmds = vec![Cmd { request: None, actor: "alice".into(), body }];
        let entry = Entry { level: statemachine::LEVEL, clock_ms, wall_ms: 1_700_000_000_000, salt: 9, cmds };
        state.apply(&entry).expect("this level");
    }

    fn job(priority: i32) -> Command {
        let shape = Shape {
            nodes: 1,
            ranks_per_node: 1,
            gpus_per_rank: 1,
            gpu_types: [].into(),
            cores_per_rank: 0,
            mem_mib_per_rank: 0,
            mix_types: false,
            min_bandwidth_mbps: 0,
            host: Default::default(),
            topology: None,
            node_selector: None,
        };
        let spec = JobSpec {
            name: "job".into(),
            priority,
            shape,
            limit_ms: 0,
            lease_ttl_ms: 300_000,
            kill_grace_ms: 10_000,
            retry: default_retry(),
            labels: BTreeMap::new(),
            terms: None,
        };
        Command::SubmitJob(Box::new(SubmitJob {
            tenant: "default".into(),
            queue: "default".into(),
            gpu_types: Vec::new(),
            spec,
            body: Body { argv: vec!["true".into()], ..Body::default() },
            hold: false,
            priority_class: String::new(),
            request_digest: None,
            job_defaults: Vec::new(),
        }))
    }

    #[test]
    fn queue_pages_have_no_gaps_even_if_a_job_leaves_between_them() {
        let mut state = State::new([7; 16], Settings::default());
        (0..7).for_each(|n| apply(&mut state, job(n % 3)));
        let queued =
            |state: &State, last, listed, scan_limit| Queue::of(state, Arc::default()).behind(last, listed, scan_limit);
        let all = queued(&state, JobId(0), 0, 100);
        let mut kept = Queue::of(&state, Arc::default());
        assert_eq!([kept.behind(JobId(0), 0, 2), kept.behind(all[1], 2, 9)].concat(), all);
        assert_eq!(kept.behind(JobId(99), usize::MAX, 9), [], "a page that was made up");
        drop(kept);
        assert_eq!(all.len(), 7);
        for scan_limit in 1..=7 {
            let mut listed: Vec<JobId> = Vec::new();
            while listed.len() < 7 {
                let page = queued(&state, listed.last().copied().unwrap_or(JobId(0)), listed.len(), scan_limit);
                assert!(!page.is_empty());
                listed.extend(page);
            }
            assert_eq!(listed, all);
        }
        // A listed job has left the queue: the next page still begins behind the last one listed.
        apply(&mut state, Command::Cancel { job: all[0] });
        assert_eq!(queued(&state, all[2], 3, 100), all[3..]);
    }

    #[test]
    fn held_jobs_are_listed_in_id_order() {
        let mut state = State::new([7; 16], Settings::default());
        for hold in [true, false, true, true] {
            let Command::SubmitJob(submit) = job(0) else { unreachable!("it is a submission") };
            apply(&mut state, Command::SubmitJob(Box::new(SubmitJob { hold, ..*submit })));
        }
        assert_eq!(waiting(&state, JobId(0), 2), [JobId(1), JobId(3)]);
        assert_eq!(waiting(&state, JobId(3), 2), [JobId(4)]);
    }

    #[test]
    fn a_page_cursor_round_trips_through_text() {
        for page in ["leased-7", "queued-5-12", "waiting-3", "ended-9", "id-9", "archived-first", "archived-4-9"] {
            assert_eq!(Cursor::parse(page).map(|cursor| cursor.to_string()).map_err(|_| ()), Ok(page.to_owned()));
        }
        assert_eq!(Cursor::parse(&Cursor::Newest(JobId(9)).to_string()).ok(), Some(Cursor::Newest(JobId(9))));
        for page in ["queued-5", "queued-5-x", "queued", "nothing-1"] {
            assert!(Cursor::parse(page).is_err(), "{page}");
        }
    }

    #[test]
    fn a_cached_queue_order_serves_only_the_next_page() {
        let mut state = State::new([7; 16], Settings::default());
        (0..3).for_each(|_| apply(&mut state, job(0)));
        let (orders, behind) =
            (OrderCache::default(), |last| Cursor::Queued { last: JobId(last), listed: ORDER_CACHE_THRESHOLD });
        assert_eq!(orders.take(&state, &Arc::default(), Cursor::Queued { last: JobId(1), listed: 1 }), None);
        let order = orders.take(&state, &Arc::default(), behind(1));
        assert_eq!(
            Queue::along(&state, order.as_deref().expect("deep")).behind(JobId(1), ORDER_CACHE_THRESHOLD, 9),
            [2, 3].map(JobId)
        );
        orders.keep(order, behind(2));
        apply(&mut state, job(0));
        assert_eq!(orders.take(&state, &Arc::default(), behind(3)), Some([3, 4].map(JobId).into()), "another list");
        assert_eq!(orders.take(&state, &Arc::default(), behind(2)), Some([2, 3].map(JobId).into()));
        assert_eq!(orders.take(&state, &Arc::default(), behind(2)), Some([2, 3, 4].map(JobId).into()));
    }
}
