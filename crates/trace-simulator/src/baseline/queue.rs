//! Runs one pool of machines over virtual time, for policies without preemption. A policy knows each job's request, and
//! its run time only when it has passed.
//!
//! Time is planned in free GPU thousandths of the pool. Whether the machines have room for a gang is checked when it
//! would start.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use scheduling::queue::tenant_queue::Rank;
use statemachine::jobs::runtime_estimate::{RuntimeHistory, default_estimate_ms};
use statemachine::settings::Planning;

use crate::baseline::profile::{Availability, Profile};
use crate::baseline::wait_index::WaitIndex;
use crate::placement::allocator::Allocator;
use crate::placement::fragmentation::WorkloadMix;
use crate::placement::score::Score;
use crate::policy::Queue;
use crate::resources::Request;
use crate::schedule::{JobOutcome, RunInterval, Schedule};
use crate::trace::pools::Pool;
use crate::trace::{Trace, TraceJob};

/// The limit of a job that states none.
const UNLIMITED_S: u64 = 1 << 40;

/// The time at which a job ends or reaches its limit, the number of its start, and its position.
type Deadline = Reverse<(u64, u64, usize)>;

/// Jobs are named by their position in the pool's order of submission.
struct Simulation<'a> {
    jobs: Vec<&'a TraceJob>,
    queue: Queue,
    allocator: Allocator,
    profile: Profile,
    waiting: WaitIndex,
    ends: BinaryHeap<Deadline>,
    limits: BinaryHeap<Deadline>,
    started: Vec<Option<u64>>,
    starts: u64,
    learned: RatioState,
}

/// State that only `Queue::ResponseRatio` needs.
#[derive(Default)]
struct RatioState {
    /// The run times of each user, as a cluster keeps them in its state.
    runs: BTreeMap<u32, RuntimeHistory>,
    /// The waiting jobs, each with its likely run time in ms.
    waiting: Vec<(usize, u64)>,
}

/// Runs the jobs of one pool to their ends. A job that would run past its limit ends there.
///
/// Events are taken one at a time: within a second arrivals before ends, and ends in order of start. A limit that is
/// reached frees its GPUs with the first event of its second.
pub(crate) fn simulate(trace: &Trace, pool: &Pool, queue: Queue, score: Score, seed: u64) -> Schedule {
    let kinds = WorkloadMix::of(pool.jobs.iter().map(|job| &trace.jobs[*job].request));
    let allocator = Allocator::new(pool.nodes.clone(), score, kinds, seed);
    let jobs: Vec<&TraceJob> = pool.jobs.iter().map(|job| &trace.jobs[*job]).collect();
    let mut run = Simulation {
        queue,
        profile: Profile::new(allocator.milli()),
        waiting: WaitIndex::new(jobs.iter().map(|job| (job.request, limit_s(job)))),
        ends: BinaryHeap::new(),
        limits: BinaryHeap::new(),
        started: vec![None; jobs.len()],
        starts: 0,
        learned: RatioState::default(),
        allocator,
        jobs,
    };
    run.process_events();
    let mut schedule = Schedule::new(run.jobs.len());
    for (job, (of, started)) in run.jobs.iter().zip(&run.started).enumerate() {
        let Some(start_s) = *started else { continue };
        let end_s = start_s + of.duration_s.min(limit_s(of));
        schedule.outcomes[job] = Some(JobOutcome { start_s, end_s, preemptions: 0 });
        schedule.intervals.push(RunInterval { job, from_s: start_s, until_s: end_s });
    }
    schedule
}

fn limit_s(job: &TraceJob) -> u64 {
    job.requested_s.unwrap_or(UNLIMITED_S)
}

/// The stated limit in ms, as a cluster keeps it; 0 = none.
fn stated_ms(job: &TraceJob) -> u64 {
    job.requested_s.map_or(0, |limit_s| limit_s.saturating_mul(1_000))
}

impl RatioState {
    fn guess_ms(&self, job: &TraceJob) -> u64 {
        let limit_ms = stated_ms(job);
        self.runs.get(&job.tenant).map_or_else(|| default_estimate_ms(limit_ms), |runs| runs.guess_ms(limit_ms))
    }
}

impl Simulation<'_> {
    fn process_events(&mut self) {
        let mut holds: BTreeMap<Request, bool> = BTreeMap::new();
        let mut could = |run: &Self, at: usize| {
            let request = &run.jobs[at].request;
            *holds.entry(*request).or_insert_with(|| run.allocator.could_ever_hold(request))
        };
        let arrivals: Vec<usize> = (0..self.jobs.len()).filter(|at| could(self, *at)).collect();
        let mut arrivals = arrivals.into_iter().peekable();
        loop {
            let arrival = arrivals.peek().map(|at| (self.jobs[*at].submit_s, *at));
            let end = self.ends.peek().map(|Reverse(end)| *end);
            let now = match (arrival, end) {
                (Some((submit_s, at)), end) if end.is_none_or(|(time, ..)| submit_s <= time) => {
                    arrivals.next();
                    self.arrive(submit_s, at)
                }
                (_, Some((time, _, at))) => {
                    self.ends.pop();
                    self.end(time, at)
                }
                (_, None) => return,
            };
            let Some(now) = now else { continue };
            if self.queue != Queue::ResponseRatio {
                self.schedule_by_arrival(now);
                continue;
            }
            // Once a second is enough: all waiting jobs are ranked, whichever came first within it.
            let next = arrivals.peek().map(|at| self.jobs[*at].submit_s).into_iter();
            let next = next.chain(self.ends.peek().map(|Reverse((time, ..))| *time)).min();
            if next != Some(now) {
                self.schedule_by_ratio(now);
            }
        }
    }

    fn milli(&self, at: usize) -> u64 {
        self.jobs[at].request.total_milli()
    }

    fn limit_s(&self, at: usize) -> u64 {
        limit_s(self.jobs[at])
    }

    /// Goes on to `now`, and frees the GPUs of jobs whose limit is reached.
    fn advance(&mut self, now: u64) {
        self.profile.advance(now);
        while let Some(Reverse((_, _, at))) = self.limits.peek().filter(|Reverse((time, ..))| *time <= now).copied() {
            self.limits.pop();
            self.allocator.give(at);
        }
    }

    /// Returns the time if a scheduling pass is needed.
    fn arrive(&mut self, now: u64, at: usize) -> Option<u64> {
        self.advance(now);
        self.waiting.insert(at);
        if self.queue == Queue::ResponseRatio {
            let guess_ms = self.learned.guess_ms(self.jobs[at]);
            self.learned.waiting.push((at, guess_ms));
            return Some(now);
        }
        (self.milli(at) <= self.profile.free_at(now)).then_some(now)
    }

    fn end(&mut self, now: u64, at: usize) -> Option<u64> {
        self.advance(now);
        self.allocator.give(at);
        if let Some(start) = self.started[at] {
            self.profile.give(now, start + self.limit_s(at), self.milli(at));
        }
        if self.queue == Queue::ResponseRatio {
            self.learn(now, at);
        }
        Some(now)
    }

    /// Updates the likely run times of the user's waiting jobs.
    fn learn(&mut self, now: u64, at: usize) {
        let (of, limit_s) = (self.jobs[at], self.limit_s(at));
        let runs = self.learned.runs.entry(of.tenant).or_default();
        runs.learn(stated_ms(of), of.duration_s.min(limit_s) * 1_000, now * 1_000);
        for (at, guess_ms) in self.learned.waiting.iter_mut().filter(|(at, _)| self.jobs[*at].tenant == of.tenant) {
            *guess_ms = runs.guess_ms(stated_ms(self.jobs[*at]));
        }
    }

    /// The first pending job at or after `from` that may have enough free GPUs.
    fn next_small(&self, from: usize, free: u64) -> Option<usize> {
        self.waiting.next(from, |request| self.is_small(request, free).then_some(u64::MAX))
    }

    fn is_small(&self, request: &Request, free: u64) -> bool {
        request.total_milli() <= free && !self.allocator.refuses(request)
    }

    /// Starts the jobs that may start, in order of arrival.
    fn schedule_by_arrival(&mut self, now: u64) {
        let mut planned = Reservations::none(now);
        let mut from = 0;
        loop {
            let free = self.profile.free_at(now);
            let next = match self.queue {
                Queue::Easy { depth } if planned.count >= depth => {
                    let longest = |request: &Request| planned.longest_s(request.total_milli());
                    self.waiting.next(from, |request| longest(request).filter(|_| self.is_small(request, free)))
                }
                Queue::FifoSkip => self.next_small(from, free),
                _ => self.waiting.next(from, |_| Some(u64::MAX)),
            };
            let Some(at) = next else { return };
            from = at + 1;
            if self.try_start(now, at, &mut planned) {
                continue;
            }
            match self.queue {
                Queue::Fifo => return,
                Queue::Easy { depth } if planned.count < depth => {
                    // No waiting job is small enough to start, so none could delay a planned start.
                    if self.next_small(from, free).is_none() {
                        return;
                    }
                    planned.add(&self.profile, self.milli(at), self.limit_s(at));
                }
                _ => {}
            }
        }
    }

    /// Starts the jobs that may start, by response ratio. The first that may not gets a planned start.
    fn schedule_by_ratio(&mut self, now: u64) {
        let free = self.profile.free_at(now);
        if self.next_small(0, free).is_none() {
            return;
        }
        let aged_after_ms = Planning::default().aged_after_ms;
        let rank = |(at, guess_ms): &(usize, u64)| {
            let waited_ms = (now - self.jobs[*at].submit_s) * 1_000;
            Reverse((Rank::new(waited_ms, *guess_ms, aged_after_ms, *at as u64), *at))
        };
        let mut order: BinaryHeap<Reverse<(Rank, usize)>> = self.learned.waiting.iter().map(rank).collect();
        let mut planned = Reservations::none(now);
        while let Some(Reverse((_, at))) = order.pop() {
            if !self.try_start(now, at, &mut planned) {
                planned.add(&self.profile, self.milli(at), self.limit_s(at));
                break;
            }
        }
        // Most jobs behind it are too large or too long: only the others are sorted.
        let free = self.profile.free_at(now);
        let may = |at: usize| {
            let longest_s = planned.longest_s(self.milli(at));
            self.is_small(&self.jobs[at].request, free)
                && longest_s.is_some_and(|longest_s| self.limit_s(at) <= longest_s)
        };
        let mut rest: Vec<(Rank, usize)> = order.into_iter().map(|Reverse(of)| of).filter(|(_, at)| may(*at)).collect();
        rest.sort_unstable();
        for (_, at) in rest {
            self.try_start(now, at, &mut planned);
        }
        let started = &self.started;
        self.learned.waiting.retain(|(at, _)| started[*at].is_none());
    }

    /// Starts the job if it delays no planned start and the nodes have room for it.
    fn try_start(&mut self, now: u64, at: usize, planned: &mut Reservations) -> bool {
        let (milli, limit_s) = (self.milli(at), self.limit_s(at));
        if milli > self.profile.free_at(now) || planned.longest_s(milli).is_none_or(|longest_s| limit_s > longest_s) {
            return false;
        }
        if !self.allocator.take(at, &self.jobs[at].request) {
            return false;
        }
        self.profile.take(now, now + limit_s, milli);
        planned.started(milli, limit_s);
        self.waiting.remove(at);
        self.started[at] = Some(now);
        self.ends.push(Reverse((now + self.jobs[at].duration_s.min(limit_s), self.starts, at)));
        self.limits.push(Reverse((now + limit_s, self.starts, at)));
        self.starts += 1;
        true
    }
}

/// The planned starts of one scheduling pass, and the room left for backfill.
struct Reservations {
    now: u64,
    count: usize,
    /// The GPUs that the planned starts leave free; `None` until there is one.
    view: Option<(Profile, Availability)>,
}

impl Reservations {
    fn none(now: u64) -> Self {
        Self { now, count: 0, view: None }
    }

    /// The longest limit with which a job of this size delays none of them if it starts now.
    fn longest_s(&self, milli: u64) -> Option<u64> {
        let Some((_, availability)) = &self.view else { return Some(u64::MAX) };
        availability.until(milli).map(|until| until.saturating_sub(self.now))
    }

    /// Plans the earliest start of a job that can't start now.
    fn add(&mut self, profile: &Profile, milli: u64, limit_s: u64) {
        self.count += 1;
        let mut view = self.view.take().map_or_else(|| profile.clone(), |(view, _)| view);
        // Enough GPUs may be free now, but not in the right places: so the start is a moment away at the earliest.
        if let Some(start) = view.earliest(self.now + 1, limit_s, milli) {
            view.take(start, start + limit_s, milli);
        }
        self.show(view);
    }

    fn started(&mut self, milli: u64, limit_s: u64) {
        if let Some((mut view, _)) = self.view.take() {
            view.take(self.now, self.now + limit_s, milli);
            self.show(view);
        }
    }

    fn show(&mut self, view: Profile) {
        let availability = view.availability(self.now);
        self.view = Some((view, availability));
    }
}
