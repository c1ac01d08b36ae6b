//! Measures the accuracy of start estimates, by running the real planner over real traces in virtual time. Each trace
//! is one pool of equal one-GPU nodes. A job requests one per processor that it had, with its user's time limit. The
//! baselines `ratio` and `easy` run the same jobs and must come close. The traces are in $ARES_TEST_DATA/traces. Takes
//! minutes:
//! `cargo test --release -p trace-simulator --test estimates -- --ignored --nocapture`.
#![allow(clippy::print_stdout)]

#[path = "../../scheduling/tests/site/mod.rs"]
mod site;
mod traces;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use scheduling::Start;
use scheduling::explain::why::why;
use scheduling::plan::{Cache, Limits, plan};
use site::{NodeModel, Site, cpu_only, gpus, on_nodes, pairs};
use statemachine::command::SetPolicy;
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::{JobId, TaskKey, Token};
use trace_simulator::policy::Policy;
use trace_simulator::trace::{Trace, TraceJob, read};
use trace_simulator::{Options, run};

/// The number of jobs replayed from the start of a trace.
const JOBS: usize = 10_000;
/// One pending job in this many gets a start estimate.
const SAMPLE_EVERY: usize = 10;
/// The number of jobs replayed when every pending job gets a planned start, which each cycle recomputes.
const RESERVED_JOBS: usize = 1_000;
/// What the planner adds to a job's limit.
const GRACE_MS: u64 = 10_000;

struct Replay {
    site: Site,
    cache: Cache,
    /// When a job really ends, in ms.
    ends: BinaryHeap<Reverse<(u64, Token)>>,
    runs_ms: BTreeMap<JobId, u64>,
    starts_ms: BTreeMap<JobId, u64>,
    limits: Limits,
}

/// A job's estimated start interval, which may have no upper bound.
struct Estimate {
    job: JobId,
    at_ms: u64,
    soonest_ms: u64,
    latest_ms: Option<u64>,
}

impl Replay {
    /// Equal nodes with one GPU each.
    fn new(nodes: usize) -> Self {
        let one = NodeModel { gpu_type: "cpu", class: pairs(1, 0, 0), cores_by_numa: vec![1, 1], mem_mib: 1_000 };
        Self::on(vec![one; nodes])
    }

    fn on(nodes: Vec<NodeModel>) -> Self {
        let mut site = Site::default();
        for (n, node) in nodes.into_iter().enumerate() {
            site.join(&format!("n{n:03}"), node);
        }
        Self {
            site,
            cache: Cache::default(),
            ends: BinaryHeap::new(),
            runs_ms: BTreeMap::new(),
            starts_ms: BTreeMap::new(),
            limits: Limits::default(),
        }
    }

    /// Completes the jobs that end before this time, with a cycle after each.
    fn until(&mut self, time_ms: u64) {
        while let Some(Reverse((end, token))) = self.ends.peek().copied().filter(|Reverse((end, _))| *end <= time_ms) {
            self.ends.pop();
            self.clock(end);
            self.site.finish(token);
            self.cycle();
        }
        self.clock(time_ms);
    }

    fn clock(&mut self, time_ms: u64) {
        let clock_ms = &mut self.site.state.meta.clock_ms;
        *clock_ms = time_ms.max(*clock_ms);
    }

    fn cycle(&mut self) {
        let plan = plan(&self.site.state, &mut self.cache, &self.limits, &self.site.silent_nodes);
        self.limits.carryover = plan.carryover(&self.site.state);
        let tokens = self.site.grant(&plan);
        tokens.iter().for_each(|token| self.site.started(*token));
        let now = self.site.state.meta.clock_ms;
        for (token, place) in tokens.into_iter().zip(&plan.places) {
            self.starts_ms.insert(place.task.job, now);
            self.ends.push(Reverse((now + self.runs_ms[&place.task.job], token)));
        }
    }

    fn submit(&mut self, job: &TraceJob) -> JobId {
        let user = format!("user{}", job.tenant);
        let limit_ms = job.requested_s.unwrap_or(0) * 1_000;
        let nodes = u16::try_from(job.request.gpus).expect("it fits the pool");
        let runs_ms = job.duration_s * 1_000;
        let runs_ms = if limit_ms == 0 { runs_ms } else { runs_ms.min(limit_ms) };
        self.submit_shape(&user, on_nodes(nodes).gpus(1), limit_ms, runs_ms)
    }

    fn submit_shape(&mut self, user: &str, shape: Shape, limit_ms: u64, runs_ms: u64) -> JobId {
        let id = self.site.submit_by(user, shape, 0, limit_ms);
        self.runs_ms.insert(id, runs_ms);
        self.cycle();
        id
    }

    fn ask(&mut self, job: JobId) -> Estimate {
        let answer =
            why(&self.site.state, &mut self.cache, TaskKey::only(job), &self.site.silent_nodes).expect("it waits");
        let now = self.site.state.meta.clock_ms;
        let time = |start| match start {
            Start::Now => Some(now),
            Start::At(at_ms) => Some(at_ms),
            Start::Unknown => None,
        };
        Estimate { job, at_ms: now, soonest_ms: time(answer.soonest).unwrap_or(now), latest_ms: time(answer.latest) }
    }
}

fn log(name: &str) -> Trace {
    let [jobs, nodes] = ["jobs.csv.gz", "nodes.csv"].map(|kind| traces::unpacked(&format!("{name}.{kind}")));
    read(("jobs", &jobs), ("nodes", &nodes)).expect("a well-formed trace")
}

fn measure(name: &str, order: OrderBy, most_late: usize) {
    let mut trace = log(name);
    let pool: u32 = trace.nodes.iter().map(|node| node.gpus).sum();
    trace.jobs.retain(|job| job.request.gpus <= pool);
    trace.jobs.truncate(JOBS);
    let mut play = Replay::new(pool as usize);
    play.site.policy(SetPolicy { order: Some(order), ..SetPolicy::default() });
    let (mut estimates, mut waited, mut ids) = (Vec::new(), 0usize, Vec::new());
    for job in &trace.jobs {
        play.until(job.submit_s * 1_000);
        let id = play.submit(job);
        ids.push(id);
        if !play.starts_ms.contains_key(&id) {
            waited += 1;
            if waited.is_multiple_of(SAMPLE_EVERY) {
                estimates.push(play.ask(id));
            }
        }
    }
    play.until(u64::MAX / 2);
    let name = format!("{name}, {}", order.name());
    report(&name, waited, &estimates, &play.starts_ms, most_late);
    let slowdowns = trace.jobs.iter().zip(&ids).map(|(job, id)| slowdown(job, play.starts_ms[id] / 1_000));
    let mean = slowdowns.clone().sum::<u64>() / trace.jobs.len() as u64;
    println!("{name}: bounded slowdown {mean} thousandths, at worst {}", slowdowns.max().unwrap_or(0));
    let policy = if order == OrderBy::Fair { "ratio" } else { "easy" };
    let metrics = run(&trace, &Policy::by_name(policy).expect("a policy"), Options::default(), &mut || ())
        .expect("a schedule")
        .metrics(&trace);
    let simulated = metrics.bounded_slowdown_mean;
    println!("{name}: simulated {policy} {simulated} thousandths, at worst {}", metrics.bounded_slowdown_max);
    // A cluster does better where it protects large jobs for which nodes idle. It does worse where it lets the user with
    // the fewest GPUs go first, by 18% on KTH-SP2. The baselines do neither.
    let most_percent = if order == OrderBy::Fair { 120 } else { 110 };
    let is_near = (simulated * 80..=simulated * most_percent).contains(&(mean * 100));
    assert!(is_near, "{name}: the mean slowdown is far from that of the baseline {policy}");
}

/// In thousandths.
fn slowdown(job: &TraceJob, start_s: u64) -> u64 {
    let wait_s = start_s.saturating_sub(job.submit_s);
    ((wait_s + job.duration_s) * 1_000 / job.duration_s.max(10)).max(1_000)
}

fn report(name: &str, waited: usize, estimates: &[Estimate], starts_ms: &BTreeMap<JobId, u64>, most_late: usize) {
    // Each command takes a millisecond of the test's time.
    const SLACK_MS: u64 = 1_000;
    let start = |estimate: &Estimate| starts_ms[&estimate.job];
    let bounded: Vec<(&Estimate, u64)> =
        estimates.iter().filter_map(|estimate| Some((estimate, estimate.latest_ms?))).collect();
    let late = bounded.iter().filter(|(estimate, latest)| start(estimate) > latest + SLACK_MS).count();
    let early = bounded.iter().filter(|(estimate, _)| start(estimate) + SLACK_MS < estimate.soonest_ms).count();
    let mut spare_s: Vec<u64> =
        bounded.iter().map(|(estimate, latest)| latest.abs_diff(start(estimate)) / 1_000).collect();
    let mut waits_s: Vec<u64> = estimates.iter().map(|estimate| (start(estimate) - estimate.at_ms) / 1_000).collect();
    spare_s.sort_unstable();
    waits_s.sort_unstable();
    let at = |sorted: &[u64], percent: usize| sorted.get(sorted.len() * percent / 100).copied().unwrap_or(0);
    println!(
        "{name}: {waited} jobs waited, {} asked, {} told a latest start; in the interval {:.1} %, later {:.1} %, sooner {:.1} %; \
         between start and latest: median {} s, p95 {} s; waits: median {} s, p95 {} s",
        estimates.len(),
        bounded.len(),
        share(bounded.len() - late - early, bounded.len()),
        share(late, bounded.len()),
        share(early, bounded.len()),
        at(&spare_s, 50),
        at(&spare_s, 95),
        at(&waits_s, 50),
        at(&waits_s, 95),
    );
    assert!(
        late * 100 <= bounded.len() * most_late,
        "{name}: {late} of {} started later than they were told",
        bounded.len()
    );
    assert!((late + early) * 10 <= bounded.len() * 3, "{name}: {early} of {} started sooner", bounded.len());
}

fn share(part: usize, all: usize) -> f64 {
    100.0 * part as f64 / all.max(1) as f64
}

#[test]
#[ignore = "minutes without optimisation: .ci/run has it in the simulator's build, with ARES_TEST_DATA"]
fn start_estimates_are_accurate_on_kth_sp2() {
    measure("kth-sp2", OrderBy::Fair, 10);
    measure("kth-sp2", OrderBy::Fifo, 5);
}

#[test]
#[ignore = "minutes without optimisation: .ci/run has it in the simulator's build, with ARES_TEST_DATA"]
fn start_estimates_are_accurate_on_sdsc_sp2() {
    measure("sdsc-sp2", OrderBy::Fair, 10);
    measure("sdsc-sp2", OrderBy::Fifo, 5);
}

/// Counts the jobs that start later than first estimated, and all estimated jobs. Every pending job has a planned start
/// and an exact time limit, and nothing fails.
fn measure_kept(name: &str, mut play: Replay, shape_of: impl Fn(u16) -> Shape) -> (usize, usize) {
    let mut trace = log(name);
    let pool: u32 = trace.nodes.iter().map(|node| node.gpus).sum();
    trace.jobs.retain(|job| job.request.gpus <= pool);
    trace.jobs.truncate(RESERVED_JOBS);
    play.site.policy(SetPolicy { order: Some(OrderBy::Fifo), ..SetPolicy::default() });
    play.site.tick_ms = 0;
    play.site.state.meta.settings.planning.reservations = u32::MAX;
    play.limits = Limits { steps: u64::MAX, ..Limits::default() };
    let mut estimates = Vec::new();
    for job in &trace.jobs {
        play.until(job.submit_s * 1_000);
        let limit_ms = job.duration_s.max(1) * 1_000;
        let shape = shape_of(u16::try_from(job.request.gpus).expect("it fits the pool"));
        let id = play.submit_shape("all", shape, limit_ms, limit_ms + GRACE_MS);
        if !play.starts_ms.contains_key(&id) {
            estimates.push(play.ask(id));
        }
    }
    play.until(u64::MAX / 2);
    let late_ms = |estimate: &Estimate| play.starts_ms[&estimate.job].saturating_sub(estimate.latest_ms.unwrap_or(0));
    let late: Vec<u64> = estimates.iter().map(late_ms).filter(|late| *late > 0).collect();
    let soon = estimates
        .iter()
        .filter(|estimate| estimate.latest_ms.is_some_and(|latest| play.starts_ms[&estimate.job] < latest))
        .count();
    println!(
        "{name}: {} waited and were told a start, {} started later, by at most {} ms, {soon} sooner",
        estimates.len(),
        late.len(),
        late.iter().max().unwrap_or(&0)
    );
    assert!(
        estimates.len() > 100 && estimates.iter().all(|estimate| estimate.latest_ms.is_some()),
        "{name}: all are told a start"
    );
    (late.len(), estimates.len())
}

/// With all processors in one node, no job starts later than estimated, since later submissions are planned behind it.
#[test]
#[ignore = "minutes without optimisation: .ci/run has it in the simulator's build, with ARES_TEST_DATA"]
fn no_job_starts_later_than_estimated_on_a_single_node() {
    for (name, processors) in [("kth-sp2", 100), ("sdsc-sp2", 128)] {
        let one = NodeModel { cores_by_numa: vec![processors], ..cpu_only() };
        let shape_of = |cores_per_rank| Shape { cores_per_rank, mem_mib_per_rank: 1, ..gpus(0) };
        let (late, all) = measure_kept(name, Replay::on(vec![one]), shape_of);
        assert!(late == 0, "{name}: {late} of {all}");
    }
}

/// A planned start is on certain nodes, and the next cycle may choose others: then jobs behind it may start at other
/// times.
#[test]
#[ignore = "minutes without optimisation: .ci/run has it in the simulator's build, with ARES_TEST_DATA"]
fn at_most_5_percent_of_jobs_start_later_than_estimated_on_many_nodes() {
    for (name, machines) in [("kth-sp2", 100), ("sdsc-sp2", 128)] {
        let (late, all) = measure_kept(name, Replay::new(machines), |nodes| on_nodes(nodes).gpus(1));
        assert!(late * 20 <= all, "{name}: {late} of {all}");
    }
}
