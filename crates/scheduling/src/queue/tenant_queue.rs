//! The order of the waiting jobs of one tenant and one priority: the lowest `nice` first, then the user who holds the
//! fewest GPUs, then the highest response ratio. That is the time waited over the likely run time, which is guessed from
//! the user's last jobs.
//!
//! A few GPUs count as none (`counted_gpus`), except for the next task of a running array. That has no ratio, so arrays
//! alternate by their users' GPUs alone.
//!
//! While nodes idle for a job with a planned start, no other job of its priority overtakes it: the nodes would
//! have idled in vain. A job without a time limit overtakes none that has a planned start: it may hold the nodes for
//! ever, however short its user's last jobs were.
//!
//! The ratio of a waiting job grows without bound, the faster the shorter the job. Aged jobs go before all others, the
//! oldest first. A guess only decides the order; planned starts rest on time limits.
//!
//! The jobs of one user with one time limit form a *scheduling class*. They have the same guess, so the oldest is
//! first, and the queue compares one job of each class.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use statemachine::record::{Job, Versioned};
use statemachine::settings::OrderBy;
use statemachine::state::{QueueKey, SchedulingClass, UserLoad, UserLoads, Waiter};
use statemachine::{JobId, NodeId, State, TaskKey, TenantId, UserId};

use super::quota::has_guarantees;
use super::tiers::Lane;
use crate::backfill::held_starts::RecordedStart;

/// Maximum number of classes, and of jobs per class, that `TenantQueue::first_matching` scans.
const MAX_CLASSES_SCANNED: usize = 16;
const MAX_JOBS_SCANNED: usize = 32;

/// A user's GPUs count from this many on, or from this fraction of their tenant's if that is less. Counting the first
/// GPU raises the mean slowdown on a published trace by more than a tenth.
const FEW_GPUS: u64 = 8;
const FEW_GPUS_DIVISOR: u64 = 8;

/// Resolution of the ratio.
const RATIO_SCALE: u128 = 1 << 20;

/// Lower bound on the runtime estimate, as in bounded slowdown.
const MIN_RUNTIME_ESTIMATE_MS: u64 = 10_000;

/// State carried from one cycle to the next, so that a job keeps its position while nodes are held idle for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Carryover {
    /// The jobs with a planned start, or with reserved room within a guarantee.
    pub(crate) planned: BTreeSet<JobId>,
    /// The planned starts of pending jobs, for `held_starts`.
    pub(crate) starts: Vec<RecordedStart>,
    /// The jobs whose start is known or whose room is reserved, except arrays. No job without a time limit should
    /// overtake them.
    pub(crate) known_starts: BTreeSet<Waiter>,
    /// The jobs for which GPUs are held idle. No job of the same priority should overtake them, or small jobs would
    /// keep a few GPUs of each node busy and waste the rest. A job with one GPU per node qualifies once four fifths of
    /// its GPUs are idle: on published traces, which have such nodes, earlier protection costs more than it gains.
    pub(crate) protected: BTreeSet<JobId>,
    /// The first protected job and its nodes. Jobs ahead of it use other nodes if they can.
    pub(crate) idling: Option<(JobId, VecDeque<NodeId>)>,
    /// Each user's load, recorded if a start is planned with several GPUs on a node. Otherwise a user whose
    /// jobs all end at once would rank as a light user and take the nodes before the job is protected. One small job blocks
    /// a whole node.
    pub(crate) user_loads: UserLoads,
    /// Ranks jobs without a time limit last within their priority, to find the jobs that they may have overtaken.
    pub(crate) endless_last: bool,
}

impl Carryover {
    /// Whether this carryover can change the outcome of a cycle.
    pub(crate) fn matters(&self, state: &State) -> bool {
        !self.protected.is_empty() || !self.planned.is_empty() && has_guarantees(state)
    }

    /// GPUs idle for the job, so that no other of its priority overtakes it.
    pub(crate) fn is_protected(&self, job: JobId) -> bool {
        self.protected.contains(&job)
    }

    /// The job's start is known, so that none without a time limit overtakes it.
    pub(crate) fn has_known_start(&self, job: JobId) -> bool {
        self.known_starts.iter().any(|first| first.job == job)
    }

    /// Whether the job is protected and has a known start. Other tenants then cannot take its nodes by fair share either.
    pub(crate) fn is_promised(&self, job: JobId) -> bool {
        self.is_protected(job) && self.has_known_start(job)
    }

    /// The tenant's waiting jobs for which `is_promised` holds.
    pub(super) fn promised_tasks(&self, state: &State, tenant: TenantId) -> Vec<QueueKey> {
        let of_tenant = self.known_starts.iter().filter(|first| first.kin.tenant == tenant);
        let promised = of_tenant.filter(|first| self.is_protected(first.job) && state.index.kins.contains(first));
        let mut tasks: Vec<QueueKey> = promised.map(|first| first.key()).collect();
        tasks.sort_unstable();
        tasks
    }

    /// The summary that the leader shares with other replicas.
    pub fn kept_for(&self) -> CarryoverSummary {
        CarryoverSummary {
            planned: self.planned.iter().copied().collect(),
            starts: self.starts.clone(),
            known_starts: self.known_starts.iter().map(|first| first.job).collect(),
            protected: self.protected.iter().copied().collect(),
        }
    }
}

/// The part of a leader's `Carryover` that other replicas receive. The rest is valid for only one cycle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CarryoverSummary {
    pub planned: Vec<JobId>,
    pub starts: Vec<RecordedStart>,
    pub known_starts: Vec<JobId>,
    pub protected: Vec<JobId>,
}

/// A job's sort key within its tenant. Lower goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// False for the next task of an array of a higher priority, whose other jobs have all been passed.
    behind: bool,
    nice: i16,
    /// The job has no time limit, and one with a planned start is still to come.
    held: bool,
    /// The job has used its time slice, and ranks behind those that have not.
    late: bool,
    /// See `counted_gpus`.
    user_gpus: u32,
    /// The next task of a running array ranks behind the other jobs of users with as many GPUs.
    is_running_array: bool,
    ratio: Reverse<u64>,
    /// Place in the order of submission.
    seq: u64,
}

impl Rank {
    /// `aged_after_ms` is the wait after which a job goes before any ratio; 0 = never.
    pub fn new(waited_ms: u64, guess_ms: u64, aged_after_ms: u64, seq: u64) -> Self {
        let aged = aged_after_ms > 0 && waited_ms >= aged_after_ms;
        let ratio = u128::from(waited_ms) * RATIO_SCALE / u128::from(guess_ms.max(MIN_RUNTIME_ESTIMATE_MS));
        let ratio = u64::try_from(ratio).unwrap_or(u64::MAX);
        // The highest number stands for aged jobs, the second highest for protected ones.
        let ratio = Reverse(if aged { u64::MAX } else { ratio.min(u64::MAX - 2) });
        Self { behind: true, nice: 0, held: false, late: false, user_gpus: 0, is_running_array: false, ratio, seq }
    }

    /// Accounts for the GPUs that the user holds. An aged job goes first whatever they are.
    fn with_user_gpus(self, held: u32, few: u32, is_running_array: bool) -> Self {
        if self.ratio.0 == u64::MAX {
            return self;
        }
        if is_running_array {
            return Self { user_gpus: held, is_running_array, ratio: Reverse(0), ..self };
        }
        Self { user_gpus: counted_gpus(held, few), ..self }
    }

    /// The rank of a job for which nodes idle.
    pub fn protected(self) -> Self {
        Self { late: false, ratio: self.ratio.min(Reverse(u64::MAX - 1)), ..self }
    }

    /// The rank of an aged job.
    fn first(self) -> Self {
        Self { ratio: Reverse(u64::MAX), ..self }
    }
}

/// A position in a tenant's queue: the level (queue and priority), and the last visited job of each class there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueCursor {
    level: SchedulingClass,
    last: BTreeMap<SchedulingClass, (u64, JobId)>,
}

/// The waiting jobs of one tenant and lane, from the highest priority down.
pub(super) struct TenantQueue<'a> {
    state: &'a State,
    lane: Lane,
    passed: QueueCursor,
    kin: Vec<ClassQueue<'a>>,
    /// The first job of each class at this level, in order, with the class's place in `kin`.
    heads: BTreeSet<(Rank, usize)>,
    /// The classes that have a head, by user.
    of_users: BTreeSet<(UserId, usize)>,
    /// The load that this walk has started, by user.
    started: BTreeMap<UserId, UserLoad>,
    carryover: Arc<Carryover>,
    /// The unvisited jobs of this level that have a planned start.
    known_starts: BTreeSet<Waiter>,
    /// The last visited job held back jobs without a time limit, only by its planned start.
    released_held_jobs: bool,
    /// See `few_gpus`.
    few_gpus: u32,
}

/// Jobs of one class.
struct ClassQueue<'a> {
    class_rank: ClassRank,
    head: Waiter,
    /// The head's key in `TenantQueue::heads`.
    rank: Rank,
    job: Option<&'a Job>,
    /// The jobs after the head, created on first use.
    behind: Option<Box<dyn Iterator<Item = Waiter> + 'a>>,
    rows: JobCursor<'a>,
    last: Option<(SchedulingClass, (u64, JobId))>,
    /// This entry is an array that has just started a task and has another. It is queued apart from its class.
    again: bool,
}

/// The ranking inputs that all jobs of a class share during one traversal.
#[derive(Clone, Copy)]
struct ClassRank {
    guess_ms: u64,
    /// The user's load, now and at the last cycle.
    running: UserLoad,
    previously_running: UserLoad,
}

/// Looks up jobs by ascending ids: a few steps from the last one cost less than a new look-up.
struct JobCursor<'a> {
    state: &'a State,
    at: JobId,
    behind: Option<Box<dyn Iterator<Item = Row<'a>> + 'a>>,
}

type Row<'a> = (&'a JobId, &'a Versioned<Job>);

/// Maximum id distance that is covered by advancing the iterator.
const MAX_STEP_DISTANCE: u64 = 16;

impl<'a> JobCursor<'a> {
    fn get(&mut self, id: JobId) -> Option<&'a Job> {
        let is_near = id > self.at && id.0 - self.at.0 <= MAX_STEP_DISTANCE;
        self.at = id;
        if !is_near {
            self.behind = None;
            return self.state.jobs.get(&id).map(|job| &job.value);
        }
        let state = self.state;
        let behind = self.behind.get_or_insert_with(|| Box::new(state.jobs.range(id..)));
        behind.find(|(other, _)| **other >= id).filter(|(other, _)| **other == id).map(|(_, job)| &job.value)
    }
}

impl<'a> TenantQueue<'a> {
    /// Resumes after `passed`, omitting the tasks in `skip`.
    pub fn new(
        state: &'a State,
        tenant: TenantId,
        lane: Lane,
        passed: Option<QueueCursor>,
        skip: &BTreeSet<QueueKey>,
        carryover: Arc<Carryover>,
    ) -> Self {
        let level = SchedulingClass::first_of(tenant);
        let passed = passed.unwrap_or(QueueCursor { level, last: BTreeMap::new() });
        let mut line = Self {
            state,
            lane,
            passed,
            kin: Vec::new(),
            heads: BTreeSet::new(),
            of_users: BTreeSet::new(),
            started: BTreeMap::new(),
            carryover,
            known_starts: BTreeSet::new(),
            released_held_jobs: false,
            few_gpus: few_gpus(state, tenant),
        };
        line.enter_level(skip);
        line
    }

    pub fn into_passed(mut self) -> QueueCursor {
        self.passed.last.extend(self.kin.iter().filter_map(|kin| kin.last));
        self.passed
    }

    pub fn first(&self) -> Option<QueueKey> {
        self.heads.first().map(|(_, kin)| self.kin[*kin].head.key())
    }

    /// The first pending jobs that satisfy `fits`, in order. The scan is bounded, so it may miss some.
    pub fn first_matching(&self, fits: &dyn Fn(&Job) -> bool, skip: &BTreeSet<QueueKey>) -> VecDeque<QueueKey> {
        let state = self.state;
        let here = self.heads.iter().map(|(_, kin)| &self.kin[*kin]);
        let here = here.map(|kin| (kin.head, kin.class_rank, kin.again));
        let below = classes_below(state, self.passed.level).map(|first| (first, self.class_rank(first.kin), false));
        let mut found: Vec<(SchedulingClass, Rank, QueueKey)> = Vec::new();
        for (first, class_rank, again) in here.chain(below).take(MAX_CLASSES_SCANNED) {
            let behind = state.index.kins.behind(first).take(if again { 0 } else { MAX_JOBS_SCANNED });
            for waiter in std::iter::once(first).chain(behind) {
                let job = state.jobs.get(&waiter.job).map(|job| &job.value);
                if job.is_some_and(fits) && (again || is_left(state, self.lane, &waiter, skip)) {
                    found.push((waiter.kin.level(), self.rank(&waiter, job, class_rank, again), waiter.key()));
                }
            }
        }
        found.sort_unstable();
        found.into_iter().map(|(.., key)| key).take(MAX_JOBS_SCANNED).collect()
    }

    /// Advances past the first job and returns it.
    pub fn pass(&mut self, skip: &BTreeSet<QueueKey>) -> Option<&'a Job> {
        let (_, kin) = self.heads.pop_first()?;
        let ClassQueue { head, job, again, .. } = self.kin[kin];
        if !again {
            self.kin[kin].last = Some((head.kin, (head.seq, head.job)));
        }
        self.release_held(head.key());
        self.advance_class(kin, skip);
        job
    }

    /// Re-ranks the jobs that were held back only by this task's planned start, as it leaves the queue.
    fn release_held(&mut self, key: QueueKey) {
        let before = self.known_starts.len();
        self.known_starts.retain(|first| first.key() != key);
        self.released_held_jobs = false;
        if self.known_starts.len() < before {
            let held: Vec<usize> = self.heads.iter().filter(|(rank, _)| rank.held).map(|(_, kin)| *kin).collect();
            self.released_held_jobs = !held.is_empty();
            held.into_iter().for_each(|kin| self.rank_again(kin));
        }
    }

    pub fn released_held_jobs(&self) -> bool {
        self.released_held_jobs
    }

    /// Records a started task, which demotes the user's other jobs. `goes_on` means an array with more tasks to start.
    pub fn start(&mut self, job: (JobId, &'a Job), load: UserLoad, goes_on: bool) {
        let (id, job) = job;
        let started = self.started.entry(job.user).or_default();
        *started = started.plus(load);
        self.classes_of(job.user).into_iter().for_each(|kin| self.rank_again(kin));
        if goes_on {
            let head = Waiter { kin: SchedulingClass::new(job, None), seq: job.seq, job: id };
            let class_rank = self.class_rank(head.kin);
            let rank = self.rank(&head, Some(job), class_rank, true);
            let rows = JobCursor { state: self.state, at: JobId(0), behind: None };
            let behind = Some(Box::new(std::iter::empty()) as Box<dyn Iterator<Item = Waiter>>);
            self.join(ClassQueue { class_rank, head, rank, job: Some(job), behind, rows, last: None, again: true });
        }
    }

    /// Ranks the head of a class anew.
    fn rank_again(&mut self, kin: usize) {
        let ClassQueue { head, rank: before, job, class_rank, again, .. } = self.kin[kin];
        let rank = self.rank(&head, job, class_rank, again);
        if rank != before {
            self.heads.remove(&(before, kin));
            self.heads.insert((rank, kin));
            self.kin[kin].rank = rank;
        }
    }

    /// Puts the head of a new class in line.
    fn join(&mut self, kin: ClassQueue<'a>) {
        self.heads.insert((kin.rank, self.kin.len()));
        self.of_users.insert((kin.head.kin.user, self.kin.len()));
        self.kin.push(kin);
    }

    /// The user's classes that have a head.
    fn classes_of(&self, user: UserId) -> Vec<usize> {
        self.of_users.range((user, 0)..=(user, usize::MAX)).map(|(_, kin)| *kin).collect()
    }

    fn class_rank(&self, kin: SchedulingClass) -> ClassRank {
        let running = |loads: &UserLoads| loads.get(&(kin.tenant, kin.user)).copied().unwrap_or_default();
        let (running, previously_running) =
            (running(&self.state.index.user_loads), running(&self.carryover.user_loads));
        ClassRank { guess_ms: self.state.guess_ms(kin.user, kin.limit_ms), running, previously_running }
    }

    /// `again`: this walk has started a task of the array.
    fn rank(
        &self,
        waiter: &Waiter,
        job: Option<&Job>,
        ClassRank { guess_ms, running, previously_running }: ClassRank,
        again: bool,
    ) -> Rank {
        let started = self.started.get(&waiter.kin.user).copied().unwrap_or_default();
        let behind = waiter.kin.level() == self.passed.level;
        let rank = Rank { behind, ..rank(self.state, waiter, job, guess_ms) };
        let is_array = job.is_some_and(|job| job.array().is_some());
        match self.state.meta.settings.planning.order {
            OrderBy::Fair if !is_array && self.carryover.is_protected(waiter.job) => rank.protected(),
            OrderBy::Fair => {
                let under_way = job.is_some_and(is_running_array) || again;
                let held = running.plus(started).gpus.max(previously_running.gpus);
                let rank = rank.with_user_gpus(held, self.few_gpus, under_way);
                Rank { held: rank.ratio.0 < u64::MAX && self.is_held(waiter), ..rank }
            }
            OrderBy::Fifo => rank,
        }
    }

    /// The job has no time limit, and one of the same priority and `nice` has a planned start.
    fn is_held(&self, waiter: &Waiter) -> bool {
        let place = |waiter: &Waiter| (waiter.kin.level(), waiter.kin.nice);
        let is_behind = || {
            self.known_starts.iter().any(|first| place(first) == place(waiter)) && !self.known_starts.contains(waiter)
        };
        waiter.kin.limit_ms == 0 && (self.carryover.endless_last || is_behind())
    }

    /// Removes a task that was taken out of order. `skip` must contain it.
    pub fn leave(&mut self, key: QueueKey, skip: &BTreeSet<QueueKey>) {
        self.release_held(key);
        let user = self.state.jobs.get(&key.task.job).map(|job| job.value.user);
        let kin = user.and_then(|user| self.classes_of(user).into_iter().find(|kin| self.kin[*kin].head.key() == key));
        let Some(kin) = kin else { return };
        self.heads.remove(&(self.kin[kin].rank, kin));
        self.advance_class(kin, skip);
    }

    /// Moves on to the next job of the class, and to the next level if this one is empty.
    fn advance_class(&mut self, kin: usize, skip: &BTreeSet<QueueKey>) {
        let state = self.state;
        let of_kin = &mut self.kin[kin];
        let head = of_kin.head;
        let behind = of_kin.behind.get_or_insert_with(|| Box::new(state.index.kins.behind(head)));
        if let Some(next) = behind.find(|other| is_left(state, self.lane, other, skip)) {
            (of_kin.head, of_kin.job) = (next, of_kin.rows.get(next.job));
            let (job, class_rank) = (of_kin.job, of_kin.class_rank);
            let rank = self.rank(&next, job, class_rank, false);
            self.kin[kin].rank = rank;
            self.heads.insert((rank, kin));
        } else {
            self.of_users.remove(&(head.kin.user, kin));
        }
        if self.heads.is_empty() && self.descend() {
            self.enter_level(skip);
        }
    }

    /// Moves to the next level. Returns false after the tenant's last one.
    fn descend(&mut self) -> bool {
        let next = self.passed.level.next_level();
        if let Some(level) = next {
            self.passed = QueueCursor { level, last: BTreeMap::new() };
            self.kin.clear();
        }
        next.is_some()
    }

    /// Goes to the first level from here on that has jobs left.
    fn enter_level(&mut self, skip: &BTreeSet<QueueKey>) {
        loop {
            let QueueCursor { level, last } = &mut self.passed;
            let first = self.state.index.kins.firsts(*level).next();
            let Some(first) = first.filter(|first| first.kin.tenant == level.tenant) else { return };
            if first.kin.level() != *level {
                *level = first.kin.level();
                last.clear();
            }
            if self.lane.may_have(level.priority.0) {
                self.find_heads(skip);
            }
            if !self.heads.is_empty() || !self.descend() {
                return;
            }
        }
    }

    /// Finds the first job of each class behind the last one passed.
    fn find_heads(&mut self, skip: &BTreeSet<QueueKey>) {
        let (state, level) = (self.state, self.passed.level);
        self.known_starts = self.known_starts_here(skip);
        let lane = self.lane;
        let mut before: Option<(UserId, u64, ClassRank)> = None;
        for waiter in state.index.kins.firsts(level).take_while(|waiter| waiter.kin.level() == level) {
            let stands = |other: &Waiter| is_left(state, lane, other, skip);
            let first = match self.passed.last.get(&waiter.kin) {
                None if stands(&waiter) => Some(waiter),
                None => state.index.kins.behind(waiter).find(stands),
                Some((seq, job)) => {
                    state.index.kins.behind(Waiter { kin: waiter.kin, seq: *seq, job: *job }).find(stands)
                }
            };
            if let Some(first) = first {
                let (user, limit_ms) = (waiter.kin.user, waiter.kin.limit_ms);
                let known = before.filter(|(of, limit, _)| (*of, *limit) == (user, limit_ms));
                let class_rank = known.map_or_else(|| self.class_rank(waiter.kin), |(.., class_rank)| class_rank);
                before = Some((user, limit_ms, class_rank));
                let mut rows = JobCursor { state, at: JobId(0), behind: None };
                let job = rows.get(first.job);
                let rank = self.rank(&first, job, class_rank, false);
                self.join(ClassQueue {
                    class_rank,
                    head: first,
                    rank,
                    job,
                    behind: None,
                    rows,
                    last: None,
                    again: false,
                });
            }
        }
    }

    /// The jobs of this level with planned starts that still wait and were not passed.
    fn known_starts_here(&self, skip: &BTreeSet<QueueKey>) -> BTreeSet<Waiter> {
        let QueueCursor { level, last } = &self.passed;
        let here = self
            .carryover
            .known_starts
            .range(Waiter::first_of(*level)..)
            .take_while(|first| first.kin.level() == *level);
        let is_passed = |first: &Waiter| last.get(&first.kin).is_some_and(|last| (first.seq, first.job) <= *last);
        let stands = |first: &&Waiter| {
            self.state.index.kins.contains(first) && !is_passed(first) && is_left(self.state, self.lane, first, skip)
        };
        here.filter(stands).copied().collect()
    }
}

/// Whether the job is in the lane, and was not taken out of order.
fn is_left(state: &State, lane: Lane, waiter: &Waiter, skip: &BTreeSet<QueueKey>) -> bool {
    (skip.is_empty() || !skip.contains(&waiter.key())) && lane.has(state, waiter)
}

/// The first job of each class of the tenant's lower priorities.
fn classes_below(state: &State, level: SchedulingClass) -> impl Iterator<Item = Waiter> + '_ {
    let firsts = level.next_level().into_iter().flat_map(|below| state.index.kins.firsts(below));
    firsts.take_while(move |first| first.kin.tenant == level.tenant)
}

/// Whether a bounded scan finds lower-priority pending jobs without a time limit in the job's tenant.
pub(crate) fn has_endless_below(state: &State, job: &Job) -> bool {
    let mut below = classes_below(state, SchedulingClass::new(job, None).level()).take(MAX_CLASSES_SCANNED);
    below.any(|first| first.kin.limit_ms == 0)
}

/// The number of GPUs from which those of the tenant's users count.
fn few_gpus(state: &State, tenant: TenantId) -> u32 {
    let of_tenant = state.tenants.get(&tenant).map_or(0, |tenant| tenant.used.all_gpus());
    (of_tenant / FEW_GPUS_DIVISOR).min(FEW_GPUS) as u32
}

/// The GPUs by which a user ranks. Those who hold fewer than `few` rank equally, so that short jobs still move up.
fn counted_gpus(held: u32, few: u32) -> u32 {
    if held < few { 0 } else { held }
}

/// Whether the first job goes before the second, of the same tenant, by the GPUs that their users hold.
pub(crate) fn has_lower_user_load(state: &State, first: &Job, second: &Job) -> bool {
    let gpus_of = |job: &Job| {
        let held = state.index.user_loads.get(&(job.tenant, job.user)).map_or(0, |load| load.gpus);
        counted_gpus(held, few_gpus(state, job.tenant))
    };
    gpus_of(first) < gpus_of(second)
}

/// The array has running tasks. It does not age meanwhile, since its tasks start one after the other.
pub(crate) fn is_running_array(job: &Job) -> bool {
    job.array().is_some_and(|(_, progress)| progress.open > 0)
}

/// The time-independent part of a job's rank; lower goes first. All tasks of an array, not only the next, precede the
/// jobs of its tenant with a higher value.
pub(crate) fn standing(state: &State, id: JobId, job: &Job) -> (Reverse<(bool, i32)>, i16, bool) {
    let task = state.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
    let rank = rank(state, &Waiter { kin: SchedulingClass::new(job, task), seq: job.seq, job: id }, Some(job), 0);
    (Reverse((state.tier(job) > 0, job.spec.priority)), rank.nice, rank.late)
}

fn rank(state: &State, waiter: &Waiter, job: Option<&Job>, guess_ms: u64) -> Rank {
    let planning = &state.meta.settings.planning;
    let Some(job) = job.filter(|_| planning.order == OrderBy::Fair) else {
        return Rank {
            behind: true,
            nice: waiter.kin.nice,
            held: false,
            late: false,
            user_gpus: 0,
            is_running_array: false,
            ratio: Reverse(0),
            seq: waiter.seq,
        };
    };
    let aged_after_ms = if is_running_array(job) { 0 } else { planning.aged_after_ms };
    let rank = Rank::new(state.in_line_ms(job), guess_ms, aged_after_ms, waiter.seq);
    let rank = Rank { nice: waiter.kin.nice, ..rank };
    if !state.takes_turns(job) {
        return rank;
    }
    let had = state.tasks.get(&TaskKey::only(waiter.job)).map(|task| task.value.had).unwrap_or_default();
    match state.is_owed_first(job, had.run_ms) {
        true => rank.first(),
        false => Rank { late: had.turn && rank.ratio.0 < u64::MAX, ..rank },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_rank_by_wait_relative_to_run_time_until_they_reach_the_age_limit() {
        let rank = |waited_s: u64, guess_s: u64, seq| Rank::new(waited_s * 1_000, guess_s * 1_000, 604_800_000, seq);
        assert!(rank(60, 60, 2) < rank(3_000, 3_600, 1), "one run of waiting goes before less than one");
        assert!(rank(60, 60, 1) < rank(60, 60, 2), "of equals the first comes first");
        assert!(rank(60, 1, 2) > rank(60, 5, 1), "below ten seconds a job is no shorter");
        assert!(rank(604_800, 604_800, 9) < rank(604_799, 10, 1), "a week");
        assert!(rank(604_800, 604_800, 8) < rank(999_999, 10, 9), "of the aged the first comes first");
        assert!(
            Rank::new(604_800_000, 604_800_000, 0, 1) > Rank::new(604_799_000, 10_000, 0, 2),
            "never, if it is off"
        );
        assert!(Rank::new(u64::MAX, 0, 0, 1) > Rank::new(1, u64::MAX, 1, 2), "no number is as high as age");
    }
}
