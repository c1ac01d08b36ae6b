//! Runs many seeds, each in its own process, aggregates their reports and prints the first failures. Every sixteenth
//! seed runs twice and must produce the same trace.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use super::Report;
use super::corpus::Corpus;
use super::coverage::REQUIRED;
use super::driver::SAFETY_MS;
use super::fault_schedule::Kind;
use crate::seeds::{self, Limits, spread};
use crate::shrink;

/// From this many seeds on, every required situation must have been reached.
const MIN_SEEDS_FOR_COVERAGE: u64 = 200;
/// A seed counts only if at least this many faults took effect.
const MIN_EFFECTIVE_FAULTS: u64 = 3;
const TWICE_EVERY: u64 = 16;
/// The budget for shrinking a failure. Each run takes a few seconds.
const MAX_SHRINK_RUNS: usize = 60;
/// A seed that takes longer in real time is considered hung.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

/// Which seeds run, and how.
#[derive(Clone, Debug)]
pub struct Plan {
    pub first: u64,
    pub count: u64,
    /// Wall time after which no further seed begins; `None` = no limit.
    pub wall: Option<Duration>,
    /// Kinds of fault; none = the seed's own choice of all.
    pub only: Vec<String>,
    pub jobs: usize,
    pub trace: bool,
    /// Go on after a failure.
    pub keep_going: bool,
    pub planted: Option<String>,
    /// Where to save a failure's minimal schedule, if anywhere.
    pub corpus: Option<PathBuf>,
    /// Don't print failures.
    pub quiet: bool,
}

/// The aggregated results of all seeds.
#[derive(Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub thin: u64,
    pub hash: u64,
    pub simulated_ms: u64,
    pub cpu_ms: u64,
    pub acknowledged: u64,
    pub reads: u64,
    pub unknown: u64,
    pub entries: u64,
    pub leaderships: u64,
    pub twice: u64,
    pub took: BTreeMap<String, u64>,
    pub each_took: Vec<u64>,
    pub sometimes: BTreeMap<String, u64>,
    pub failures: Vec<Report>,
}

impl Summary {
    fn add(&mut self, report: Report, twice: bool) {
        self.seeds += 1;
        self.twice += u64::from(twice);
        self.hash = seeds::with_seed(self.hash, report.seed, report.hash);
        let faults: u64 = report.took.values().sum();
        self.each_took.push(faults);
        self.thin += u64::from(faults < MIN_EFFECTIVE_FAULTS || report.at_ms < SAFETY_MS);
        self.simulated_ms += report.at_ms;
        self.cpu_ms += report.cpu_ms;
        self.acknowledged += report.acknowledged;
        self.reads += report.reads;
        self.unknown += report.unknown;
        self.entries += report.entries;
        self.leaderships += report.leaderships;
        for (sums, ones) in [(&mut self.took, &report.took), (&mut self.sometimes, &report.sometimes)] {
            for (what, hits) in ones {
                *sums.entry(what.clone()).or_default() += hits;
            }
        }
        if report.broken.is_some() {
            self.failures.push(report);
        }
    }
}

/// Runs the plan, printing failures as they are found.
pub fn run(plan: &Plan) -> Summary {
    let one = |nth: u64| {
        let seed = plan.first.wrapping_add(nth);
        let twice = nth.is_multiple_of(TWICE_EVERY) && plan.planted.is_none();
        Some((if twice { same_twice(plan, seed) } else { one(plan, seed) }, twice))
    };
    let mut sum = Summary::default();
    let limits = Limits { count: plan.count, wall: plan.wall, jobs: plan.jobs, keep_going: plan.keep_going };
    seeds::run(
        limits,
        one,
        |(report, _): &(Report, bool)| report.broken.is_some(),
        |(report, twice)| {
            if !plan.quiet {
                report_failure(plan, &report);
            }
            sum.add(report, twice);
        },
    );
    sum
}

fn same_twice(plan: &Plan, seed: u64) -> Report {
    let (mut first, second) = (one(plan, seed), one(plan, seed));
    if first.hash != second.hash && first.broken.is_none() {
        let detail = format!("two processes gave the traces {:016x} and {:016x}", first.hash, second.hash);
        first.broken = Some(super::checks::Violation { invariant: "determinism".to_owned(), detail });
    }
    first
}

/// One seed in a process of its own.
fn one(plan: &Plan, seed: u64) -> Report {
    run_in_subprocess(plan, &Corpus::from_seed(seed, &plan.only))
}

/// A schedule in a process of its own.
pub fn run_in_subprocess(plan: &Plan, schedule: &Corpus) -> Report {
    let seed = schedule.seed;
    let failed = |what: String| Report::of_failure(seed, "harness", what);
    let started = std::env::current_exe().and_then(|this| {
        let mut command = Command::new(this);
        command.args(["raft-seed", "--schedule", &serde_json::to_string(schedule)?]);
        if let Some(bug) = &plan.planted {
            command.args(["--planted", bug]);
        }
        if plan.trace {
            command.arg("--trace");
        }
        if plan.quiet {
            command.stderr(Stdio::null());
        }
        command.stdout(Stdio::piped()).spawn()
    });
    match started {
        Err(error) => failed(error.to_string()),
        Ok(child) => read_report(child, seed).unwrap_or_else(failed),
    }
}

/// The report is the last line; what comes before it is the trace.
fn read_report(mut child: Child, seed: u64) -> Result<Report, String> {
    let mut output = child.stdout.take().ok_or("a process without output")?;
    let (send, receive) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = String::new();
        let read = std::io::Read::read_to_string(&mut output, &mut text);
        let _ = send.send(read.map(|_| text));
    });
    let read = receive.recv_timeout(SEED_TIMEOUT);
    if read.is_err() {
        let _ = child.kill();
    }
    let ended = child.wait().map_err(|error| error.to_string())?;
    let Ok(text) = read else {
        return Ok(Report::of_failure(
            seed,
            "ends",
            format!("the run did not end within {} s", SEED_TIMEOUT.as_secs()),
        ));
    };
    let text = text.map_err(|error| error.to_string())?;
    let (trace, last) = text.trim_end().rsplit_once('\n').unwrap_or(("", text.trim_end()));
    if !trace.is_empty() {
        println!("{trace}");
    }
    serde_json::from_str(last).map_err(|error| format!("the process of the seed ended with {ended}: {error}"))
}

fn report_failure(plan: &Plan, report: &Report) {
    let Some(broken) = &report.broken else { return };
    let seed = report.seed;
    let only = if plan.only.is_empty() { String::new() } else { format!(" --only {}", plan.only.join(",")) };
    println!("seed {seed}: {} is broken after {} ms: {}", broken.invariant, report.at_ms, broken.detail);
    println!("  faults that took effect: {:?}", report.took);
    println!("  the last events (seconds, what, which):");
    for line in report.tail.lines() {
        println!("  {line}");
    }
    println!("  again: jepsen-style-tests/run sim --tier raft --seed {seed}{only} --trace");
    let Some(dir) = &plan.corpus else { return };
    let found = Corpus { invariant: broken.invariant.clone(), ..Corpus::from_seed(seed, &plan.only) };
    let quiet = Plan { quiet: true, trace: false, ..plan.clone() };
    let small = found
        .shrink(MAX_SHRINK_RUNS, |schedule| run_in_subprocess(&quiet, schedule).broken.map(|broken| broken.invariant));
    match shrink::keep(&small, &small.invariant, dir) {
        Ok(path) => {
            println!("  shrunk from {} faults to {}: {}", found.faults.len(), small.faults.len(), path.display())
        }
        Err(error) => println!("  not kept in {}: {error}", dir.display()),
    }
}

/// Returns the verdict's text, and whether all checks passed.
pub fn conclude(plan: &Plan, sum: &Summary) -> (String, bool) {
    let mut text = String::new();
    let rate = sum.simulated_ms as f64 / sum.cpu_ms.max(1) as f64;
    let _ = writeln!(
        text,
        "{} seeds from {}, {:.2} simulated hours, {:.1} s of CPU time: {rate:.1} simulated s a CPU second",
        sum.seeds,
        plan.first,
        sum.simulated_ms as f64 / 3_600_000.0,
        sum.cpu_ms as f64 / 1e3
    );
    let _ = writeln!(
        text,
        "{} entries committed, {} leaderships, {} requests acknowledged, {} reads, {} outcomes unknown at first",
        sum.entries, sum.leaderships, sum.acknowledged, sum.reads, sum.unknown
    );
    let _ = writeln!(text, "{} seeds ran twice and left the same trace, but for those named above", sum.twice);
    let faults = sum.each_took.iter().copied();
    let _ = writeln!(text, "{} faults took effect; a seed had {}", faults.clone().sum::<u64>(), spread(faults));
    for kind in Kind::ALL {
        let _ = writeln!(text, "  {:<18} {}", kind.name(), sum.took.get(kind.name()).copied().unwrap_or(0));
    }
    if sum.thin > 0 {
        let _ = writeln!(
            text,
            "{} seeds had fewer than {MIN_EFFECTIVE_FAULTS} faults that took effect, or ended before {} s",
            sum.thin,
            SAFETY_MS / 1_000
        );
    }
    let required = (sum.seeds >= MIN_SEEDS_FOR_COVERAGE && plan.only.is_empty()).then_some(REQUIRED);
    let failed: Vec<u64> = sum.failures.iter().map(|report| report.seed).collect();
    let valid = seeds::conclude(&mut text, &sum.sometimes, required, &failed, (sum.seeds, sum.hash));
    (text, valid)
}

/// Runs seeds with a planted bug until an invariant that the bug should break is violated.
#[cfg(feature = "planted")]
pub fn hunt(bug: planted::Bug, first: u64, seeds: u64) -> crate::sim::planted_bugs::Caught {
    let plan = Plan {
        first,
        count: 1,
        wall: None,
        only: Vec::new(),
        jobs: 1,
        trace: false,
        keep_going: false,
        planted: Some(bug.name().to_owned()),
        corpus: None,
        quiet: true,
    };
    crate::sim::planted_bugs::hunt_by(bug, first, seeds, |seed| one(&plan, seed).broken.map(|broken| broken.invariant))
}
