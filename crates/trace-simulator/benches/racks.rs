//! Gangs on 1,250 machines in racks, planned and applied as in a cluster, under virtual time: best fit that knows no racks,
//! domains as a preference, gangs that require their rack, and the same where it does not cost most. First with run times that are the
//! same wherever a gang is, then with parts of them spent in collectives, which take as long as the bandwidth lets them.
//! `cargo bench -p trace-simulator --bench racks -- [SEED..]`.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, clippy::print_stdout)]

#[path = "../../scheduling/tests/site/mod.rs"]
mod site;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::time::Instant;

use scheduling::BandwidthTable;
use scheduling::plan::{Cache, Limits, plan};
use site::{Site, hgx, on_nodes};
use statemachine::command::{Preempt, SetPriority, TaskPlacement};
use statemachine::nodes::network_domain::{Level, Topology};
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome, Token};
use trace_simulator::rng::Rng;

const NODES: usize = 1_250;
const GPUS: usize = 8;
const RACK: usize = 10;
const BLOCK: usize = 50;
const JOBS: usize = 5_400;
/// The offered load, in percent of the cluster.
const LOAD: u64 = 95;
const MINUTE: u64 = 60_000;
/// Events within one tick are planned together.
const TICK: u64 = MINUTE;
/// Bandwidth per GPU: what collectives reach on a 400 Gbit/s NIC. Rack uplinks carry half, block uplinks a quarter.
const NIC_MBPS: u64 = 48_000;
/// The ratio of the best bandwidth to the worst.
const SLOWEST: u64 = 4;

/// Job sizes: frequency in percent, nodes, and GPUs per node.
const SIZES: [(usize, u16, u16); 14] = [
    (14, 1, 1),
    (10, 1, 2),
    (14, 1, 4),
    (20, 1, 8),
    (9, 2, 8),
    (4, 2, 4),
    (4, 3, 8),
    (11, 4, 8),
    (3, 6, 8),
    (5, 8, 8),
    (2, 10, 8),
    (2, 16, 8),
    (1, 32, 8),
    (1, 64, 8),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum RackPolicy {
    BestFit,
    Domains,
    Required,
    /// Require a rack except where that costs most: for a gang that needs a whole rack, or an urgent one that would
    /// preempt for half of one.
    Sparingly,
}

/// Upper bounds on the percentage of a gang's run spent in collectives, at the best bandwidth. Each job draws a
/// multiple of ten uniformly.
const COLLECTIVES: [u64; 3] = [0, 20, 40];

struct JobRequest {
    at_ms: u64,
    nodes: u16,
    gpus: u16,
    /// The run time at the best bandwidth, and the percentage of it spent in collectives.
    runs_ms: u64,
    collectives: u64,
    /// An upper bound on the run time for any placement.
    limit_ms: u64,
    class: &'static str,
}

fn draw(seed: u64, most: u64) -> Vec<JobRequest> {
    let (mut rng, mut more) = (Rng::new(seed), Rng::new(seed ^ u64::MAX));
    let mut asks = Vec::new();
    for _ in 0..JOBS {
        let mut at = rng.below(100);
        let size = SIZES.iter().find(|(weight, ..)| {
            let hit = at < *weight;
            at = at.saturating_sub(*weight);
            hit
        });
        let (_, nodes, gpus) = *size.expect("the weights add up to 100");
        // 10 min to 21 h, each octave as often as any other.
        let runs_ms = ((10 + rng.below(10)) << rng.below(7)) as u64 * MINUTE;
        let collectives = if nodes > 1 { 10 * more.below(most as usize / 10 + 1) as u64 } else { 0 };
        let longest_ms = runs_ms * (100 + collectives * (SLOWEST - 1)) / 100;
        let limit_ms = longest_ms * [2, 3, 4, 8][rng.below(4)] / 2;
        let class = ["low", "low", "low", "low", "low", "low", "", "", "", "urgent"][rng.below(10)];
        asks.push(JobRequest { at_ms: 0, nodes, gpus, runs_ms, collectives, limit_ms, class });
    }
    let gpu_ms: u64 = asks.iter().map(|ask| u64::from(ask.nodes) * u64::from(ask.gpus) * ask.runs_ms).sum();
    let span_ms = gpu_ms * 100 / (NODES * GPUS) as u64 / LOAD;
    let mut times: Vec<u64> = (0..JOBS).map(|_| rng.below(span_ms as usize) as u64).collect();
    times.sort_unstable();
    asks.iter_mut().zip(times).for_each(|(ask, at_ms)| ask.at_ms = at_ms);
    asks
}

#[derive(Default)]
struct Metrics {
    /// Starts of gangs that a rack could hold, and those of them in one.
    fit: u64,
    whole: u64,
    /// Sums over the starts of gangs.
    mbps: u64,
    best_mbps: u64,
    /// GPU-ms while jobs arrive: taken, idle although waiting jobs would take them if they were together, and lost to
    /// preemption.
    used: u64,
    idle: u64,
    lost: u64,
    preempted: u64,
    waits_ms: Vec<u64>,
}

struct Simulation {
    site: Site,
    cache: Cache,
    asks: Vec<JobRequest>,
    /// The jobs by id, starting at 1.
    jobs: Vec<JobId>,
    ends: BinaryHeap<Reverse<(u64, Token)>>,
    started: BTreeSet<JobId>,
    now_ms: u64,
    last_ask_ms: u64,
    metrics: Metrics,
}

impl Simulation {
    fn new(how: RackPolicy, mut asks: Vec<JobRequest>) -> (Self, Vec<Shape>) {
        let mut site = Site::default();
        for n in 0..NODES {
            let (block, rack) = (format!("b{:02}", n / BLOCK), format!("r{:03}", n / RACK));
            let labels = [("block", block.as_str()), ("rack", rack.as_str())];
            site.join_with(&format!("n{n:04}"), hgx("h100"), if how == RackPolicy::BestFit { &[] } else { &labels });
        }
        for (name, value, preempts) in [("low", 0, false), ("urgent", 100, true)] {
            let (name, tenants) = (name.to_owned(), Vec::new());
            let set = SetPriority {
                name,
                create: true,
                value,
                tenants,
                preempts,
                preemptible: !preempts,
                across_tenants: false,
            };
            assert!(matches!(site.command(Command::SetPriority(set)), Outcome::Done(_)));
        }
        asks.sort_by_key(|ask| ask.at_ms);
        let in_a_rack = Topology { level: Level::Rack, required: true };
        let requires = |ask: &JobRequest| match how {
            RackPolicy::BestFit | RackPolicy::Domains => false,
            RackPolicy::Required => true,
            RackPolicy::Sparingly => usize::from(ask.nodes) < if ask.class == "urgent" { RACK / 2 } else { RACK },
        };
        let topology = |ask: &JobRequest| (requires(ask) && usize::from(ask.nodes) <= RACK).then_some(in_a_rack);
        let shapes =
            asks.iter().map(|ask| Shape { topology: topology(ask), ..on_nodes(ask.nodes).gpus(ask.gpus) }).collect();
        let (now_ms, last_ask_ms) = (site.state.meta.clock_ms, asks.last().map_or(0, |ask| ask.at_ms));
        let play = Self {
            site,
            cache: Cache::default(),
            asks,
            jobs: Vec::new(),
            ends: BinaryHeap::new(),
            started: BTreeSet::new(),
            now_ms,
            last_ask_ms,
            metrics: Metrics::default(),
        };
        (play, shapes)
    }

    fn run(mut self, shapes: &[Shape]) -> Metrics {
        loop {
            let end = self.ends.peek().map(|Reverse((at, _))| *at);
            let ask = self.asks.get(self.jobs.len()).map(|ask| ask.at_ms);
            let Some(next) = end.into_iter().chain(ask).min() else { break };
            self.pass(next.next_multiple_of(TICK));
            while let Some(Reverse((_, token))) =
                self.ends.peek().copied().filter(|Reverse((at, _))| *at <= self.now_ms)
            {
                self.ends.pop();
                if self.site.state.leases.get(&token).is_some_and(|lease| lease.value.verdict.is_none()) {
                    self.site.finish(token);
                }
            }
            while let Some(ask) = self.asks.get(self.jobs.len()).filter(|ask| ask.at_ms <= self.now_ms) {
                let shape = shapes[self.jobs.len()].clone();
                self.jobs.push(self.site.submit_of_limited(ask.class, shape, ask.limit_ms));
            }
            self.cycles();
        }
        assert_eq!(self.started.len(), JOBS, "all of them ran");
        self.site.state.check().expect("all invariants hold");
        self.metrics
    }

    /// Advances to `to_ms`, with no event in between.
    fn pass(&mut self, to_ms: u64) {
        let (state, metrics) = (&self.site.state, &mut self.metrics);
        let ms = to_ms.min(self.last_ask_ms).saturating_sub(self.now_ms);
        let idle: u64 = state.allocs.iter().map(|(_, alloc)| u64::from(alloc.free_gpus.count_ones())).sum();
        let asks = |job: &JobId| {
            let shape = &state.jobs.get(job).expect("a job that waits").value.spec.shape;
            u64::from(shape.nodes) * u64::from(shape.gpus_per_node())
        };
        // The waiting jobs, in their order, on idle GPUs as if these were together.
        let waiting = state.index.queue.keys().map(|key| asks(&key.task.job));
        let left = waiting.fold(idle, |left, ask| left.checked_sub(ask).unwrap_or(left));
        metrics.used += ((NODES * GPUS) as u64 - idle) * ms;
        metrics.idle += (idle - left) * ms;
        self.now_ms = to_ms.max(self.now_ms);
        self.site.state.meta.clock_ms = self.site.state.meta.clock_ms.max(self.now_ms);
    }

    fn cycles(&mut self) {
        loop {
            let plan = plan(&self.site.state, &mut self.cache, &Limits::default(), &self.site.silent_nodes);
            let tokens = self.site.grant(&plan);
            for (token, place) in tokens.into_iter().zip(&plan.places) {
                self.start(token, place);
            }
            plan.preempts.iter().for_each(|made| self.preempt(made));
            if plan.preempts.is_empty() {
                return;
            }
        }
    }

    fn start(&mut self, token: Token, place: &TaskPlacement) {
        let job = place.task.job;
        let ask = &self.asks[self.jobs.binary_search(&job).expect("a job of the trace")];
        self.site.started(token);
        if self.started.insert(job) {
            self.metrics.waits_ms.push(self.now_ms - ask.at_ms);
        }
        let slower = if ask.nodes > 1 { self.metrics.count_gang(ask, place) } else { 100 };
        let runs_ms = ask.runs_ms * (100 - ask.collectives) / 100 + ask.runs_ms * ask.collectives * slower / 10_000;
        self.ends.push(Reverse((self.now_ms + runs_ms, token)));
    }

    /// The victims end at once.
    fn preempt(&mut self, made: &Preempt) {
        let leases = made.victims.iter().filter_map(|token| self.site.state.leases.get(token));
        let lost: u64 = leases.map(|lease| self.site.state.loss(&lease.value).gpu_ms).sum();
        if matches!(self.site.command(Command::Preempt(made.clone())), Outcome::Done(_)) {
            self.metrics.lost += lost;
            self.metrics.preempted += made.victims.len() as u64;
            made.victims.iter().for_each(|token| self.site.drain(*token));
        }
    }
}

impl Metrics {
    /// How long its collectives take, in percent of the shortest time.
    fn count_gang(&mut self, ask: &JobRequest, place: &TaskPlacement) -> u64 {
        let crossed = |size: usize| {
            let domains = place.parts.iter().map(|part| (part.node.0 as usize - 1) / size);
            domains.collect::<BTreeSet<_>>().len() > 1
        };
        if usize::from(ask.nodes) <= RACK {
            self.fit += 1;
            self.whole += u64::from(!crossed(RACK));
        }
        let mask = place.parts[0].gpu_order.iter().fold(0u128, |mask, slot| mask | 1 << slot);
        let inside = u64::from(BandwidthTable::new(&hgx("h100").class).mbps(mask));
        let network = |over_racks: bool, over_blocks: bool| {
            let part = if over_blocks { SLOWEST } else { 1 + u64::from(over_racks) };
            inside.min(u64::from(ask.gpus) * NIC_MBPS / part)
        };
        let mbps = network(crossed(RACK), crossed(BLOCK));
        let best_mbps = network(usize::from(ask.nodes) > RACK, usize::from(ask.nodes) > BLOCK);
        self.mbps += mbps;
        self.best_mbps += best_mbps;
        100 * best_mbps / mbps
    }

    fn add(&mut self, more: Metrics) {
        self.fit += more.fit;
        self.whole += more.whole;
        self.mbps += more.mbps;
        self.best_mbps += more.best_mbps;
        self.used += more.used;
        self.idle += more.idle;
        self.lost += more.lost;
        self.preempted += more.preempted;
        self.waits_ms.extend(more.waits_ms);
    }
}

fn main() {
    let seeds: Vec<u64> =
        std::env::args().skip(1).filter(|word| word != "--bench").map(|seed| seed.parse().expect("a number")).collect();
    let seeds = if seeds.is_empty() { vec![1] } else { seeds };
    println!("a seed: {JOBS} jobs on {NODES} machines of {GPUS} GPUs, {RACK} a rack, {BLOCK} a block");
    for most in COLLECTIVES {
        println!("collectives take up to {most} % of a gang's run");
        for (name, how) in [
            ("best fit", RackPolicy::BestFit),
            ("domains", RackPolicy::Domains),
            ("rack:require", RackPolicy::Required),
            ("rack:require, sparingly", RackPolicy::Sparingly),
        ] {
            run(&seeds, most, name, how);
        }
    }
}

fn run(seeds: &[u64], most: u64, name: &str, how: RackPolicy) {
    let began = Instant::now();
    let (mut metrics, mut all_ms) = (Metrics::default(), 0);
    for seed in seeds {
        let (play, shapes) = Simulation::new(how, draw(*seed, most));
        all_ms += play.last_ask_ms * (NODES * GPUS) as u64;
        metrics.add(play.run(&shapes));
    }
    metrics.waits_ms.sort_unstable();
    let hours = |gpu_ms: u64| gpu_ms as f64 / 3_600_000.0 / seeds.len() as f64;
    let percent = |part: u64, all: u64| 100.0 * part as f64 / all as f64;
    let waits = metrics.waits_ms.len();
    println!(
        "{name}: {:.1} % of {} gangs that fit a rack are in one; bandwidth {:.1} % of the optimum; used {:.1} %; \
         GPU-hours a seed: {:.0} used, {:.0} idle that the waiting jobs would take, were they together, {:.0} lost to {} preemptions; \
         wait mean {:.1} min, p99 {:.1} h; {:.0} s",
        percent(metrics.whole, metrics.fit),
        metrics.fit,
        percent(metrics.mbps, metrics.best_mbps),
        percent(metrics.used, all_ms),
        hours(metrics.used),
        hours(metrics.idle),
        hours(metrics.lost),
        metrics.preempted / seeds.len() as u64,
        metrics.waits_ms.iter().sum::<u64>() as f64 / waits as f64 / MINUTE as f64,
        metrics.waits_ms[waits * 99 / 100] as f64 / 3_600_000.0,
        began.elapsed().as_secs_f64()
    );
}
