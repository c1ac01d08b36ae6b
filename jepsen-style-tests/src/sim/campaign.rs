//! Runs many seeds on a few threads and sums their results. The first failure is reported, shrunk and saved.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Report;
use super::completeness::COVERED_COMMANDS;
use super::coverage::REQUIRED;
use super::faults::schedule::KINDS;
use super::setup::Setup;
use super::shrink::{Corpus, shrink};
use crate::seeds::{self, Limits, spread};

/// The number of seeds after which every coverage condition must have been reached.
const MIN_SEEDS_FOR_COVERAGE: u64 = 100;
/// The minimum numbers of effective faults and of fault kinds for a seed to be meaningful.
const MIN_EFFECTIVE_FAULTS: u64 = 10;
const MIN_FAULT_KINDS: usize = 5;
/// The maximum number of runs spent on shrinking a failure.
const MAX_SHRINK_RUNS: usize = 300;

/// Which seeds run, and how.
#[derive(Clone, Debug)]
pub struct Plan {
    pub first: u64,
    pub count: u64,
    /// Simulated time after which no further seed begins; `None` = no limit.
    pub simulated_ms: Option<u64>,
    /// Wall time after which no further seed begins; `None` = no limit.
    pub wall: Option<Duration>,
    /// Kinds of fault; none = the seed's own choice of all.
    pub only: Vec<String>,
    pub jobs: usize,
    pub trace: bool,
    /// Go on after a failure.
    pub keep_going: bool,
    /// Where shrunk failures are kept; `None` = failures are not shrunk.
    pub corpus: Option<PathBuf>,
    /// Do not print failures.
    pub quiet: bool,
}

impl Plan {
    /// One seed under its own faults.
    pub fn one(seed: u64) -> Self {
        Self {
            first: seed,
            count: 1,
            simulated_ms: None,
            wall: None,
            only: Vec::new(),
            jobs: 1,
            trace: false,
            keep_going: false,
            corpus: None,
            quiet: false,
        }
    }
}

/// The combined results of all seeds.
#[derive(Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    /// Seeds with too few faults, or kinds of them, that took effect.
    pub thin: u64,
    pub hash: u64,
    /// Simulated ms and CPU time, by the number of replicas.
    pub spent: BTreeMap<usize, (u64, Duration)>,
    pub events: u64,
    pub started: u64,
    pub entries: u64,
    pub leaderships: u64,
    pub took: BTreeMap<&'static str, u64>,
    /// Per seed: the numbers of effective faults and of their kinds.
    pub each_took: Vec<(u64, usize)>,
    pub sometimes: BTreeMap<String, u64>,
    pub failures: Vec<Report>,
}

impl Summary {
    fn add(&mut self, report: Report, cpu: Duration) {
        self.seeds += 1;
        self.hash = seeds::with_seed(self.hash, report.setup.seed, report.hash);
        let (faults, kinds) = (report.took.values().sum(), report.took.len());
        self.each_took.push((faults, kinds));
        self.thin += u64::from(faults < MIN_EFFECTIVE_FAULTS || kinds < MIN_FAULT_KINDS);
        let spent = self.spent.entry(report.setup.replicas).or_default();
        *spent = (spent.0 + report.simulated_ms, spent.1 + cpu);
        self.events += report.events;
        self.started += report.started;
        self.entries += report.entries;
        self.leaderships += report.leaderships;
        for (kind, hits) in &report.took {
            *self.took.entry(kind).or_default() += hits;
        }
        for (what, hits) in &report.sometimes.0 {
            *self.sometimes.entry(what.clone()).or_default() += hits;
        }
        if report.failure.is_some() {
            self.failures.push(report);
        }
    }
}

/// Runs the plan, and prints failures as they are found.
pub fn run(plan: &Plan) -> Summary {
    let simulated = AtomicU64::new(0);
    let one = |nth: u64| {
        if plan.simulated_ms.is_some_and(|limit| simulated.load(Ordering::Relaxed) >= limit) {
            return None;
        }
        let setup = Setup::from_seed(plan.first.wrapping_add(nth), None);
        let before = thread_cpu();
        let report = super::run(&setup, &super::faults_of(&setup, &plan.only), plan.trace);
        simulated.fetch_add(report.simulated_ms, Ordering::Relaxed);
        Some((report, thread_cpu().saturating_sub(before)))
    };
    let mut sum = Summary::default();
    let limits = Limits { count: plan.count, wall: plan.wall, jobs: plan.jobs, keep_going: plan.keep_going };
    let failed = |(report, _): &(Report, Duration)| report.failure.is_some();
    seeds::run(limits, one, failed, |(report, cpu)| {
        if !plan.quiet {
            tell(plan, &report);
        }
        sum.add(report, cpu);
    });
    sum
}

fn thread_cpu() -> Duration {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(used.tv_sec as u64, used.tv_nsec as u32)
}

fn tell(plan: &Plan, report: &Report) {
    let Some(failure) = &report.failure else { return };
    let seed = report.setup.seed;
    let only = if plan.only.is_empty() { String::new() } else { format!(" --only {}", plan.only.join(",")) };
    println!("seed {seed}: {} is broken after {} ms: {}", failure.invariant, failure.at_ms, failure.detail);
    println!("  options: {:?}", report.setup);
    println!("  faults that took effect: {:?}", report.took);
    println!("  the last events (seconds, what, which):");
    for line in report.tail.lines() {
        println!("  {line}");
    }
    println!("  again: jepsen-style-tests/run sim --seed {seed}{only} --trace");
    let Some(dir) = &plan.corpus else { return };
    let found = Corpus {
        seed,
        seconds: report.setup.safety_ms / 1_000,
        jobs: report.setup.jobs,
        agents: report.setup.agents,
        features: report.setup.features.clone(),
        invariant: failure.invariant.clone(),
        faults: super::faults_of(&report.setup, &plan.only),
    };
    let small = shrink(&found, MAX_SHRINK_RUNS);
    match small.write(dir) {
        Ok(path) => println!("  shrunk to {} faults: {}", small.faults.len(), path.display()),
        Err(error) => println!("  not kept in {}: {error}", dir.display()),
    }
}

/// Prints a run's verdict. Returns whether all invariants held.
pub fn conclude(plan: &Plan, sum: &Summary) -> (String, bool) {
    let mut text = String::new();
    let simulated_ms: u64 = sum.spent.values().map(|(simulated_ms, _)| simulated_ms).sum();
    let cpu: Duration = sum.spent.values().map(|(_, cpu)| *cpu).sum();
    let rate = |simulated_ms: u64, cpu: Duration| simulated_ms as f64 / 1e3 / cpu.as_secs_f64().max(1e-9);
    let _ = write!(
        text,
        "{} seeds from {}, {:.2} simulated hours, {:.1} s of CPU time: {:.0} simulated s a CPU second",
        sum.seeds,
        plan.first,
        simulated_ms as f64 / 3_600_000.0,
        cpu.as_secs_f64(),
        rate(simulated_ms, cpu)
    );
    for (replicas, (simulated_ms, cpu)) in &sum.spent {
        let _ = write!(text, ", {:.0} with {replicas} replicas", rate(*simulated_ms, *cpu));
    }
    text.push('\n');
    let _ = writeln!(
        text,
        "{} events, {} entries applied, {} ranks begun, {} leaderships",
        sum.events, sum.entries, sum.started, sum.leaderships
    );
    let faults = sum.each_took.iter().map(|(faults, _)| *faults);
    let kinds = sum.each_took.iter().map(|(_, kinds)| *kinds as u64);
    let _ = writeln!(text, "{} faults took effect; a seed had {}", faults.clone().sum::<u64>(), spread(faults));
    let _ = writeln!(text, "of {} kinds, a seed had {}:", sum.took.len(), spread(kinds));
    for kind in KINDS {
        let _ = writeln!(text, "  {kind:<16} {}", sum.took.get(kind).copied().unwrap_or(0));
    }
    if sum.thin > 0 {
        let _ = writeln!(
            text,
            "{} seeds had fewer than {MIN_EFFECTIVE_FAULTS} faults or {MIN_FAULT_KINDS} kinds that took effect",
            sum.thin
        );
    }
    let conditions: Vec<&str> = REQUIRED.iter().copied().chain(COVERED_COMMANDS.split_whitespace()).collect();
    let required = (sum.seeds >= MIN_SEEDS_FOR_COVERAGE && plan.only.is_empty()).then_some(&conditions[..]);
    let failed: Vec<u64> = sum.failures.iter().map(|report| report.setup.seed).collect();
    let valid = seeds::conclude(&mut text, &sum.sometimes, required, &failed, (sum.seeds, sum.hash));
    (text, valid)
}
