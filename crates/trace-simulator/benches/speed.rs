//! How long half a million jobs take through the queue, and how long a month of Slurm's log with a million rows takes:
//! `cargo bench -p trace-simulator --bench speed`.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, clippy::print_stdout)]

use std::fmt::Write;
use std::time::Instant;

use trace_simulator::policy::Policy;
use trace_simulator::rng::Rng;
use trace_simulator::slurm::{GroupBy, compare};
use trace_simulator::trace::{Trace, read};
use trace_simulator::{Options, run};

const JOBS: usize = 500_000;
/// The number of rows in the Slurm log.
const ROWS: usize = 1_000_000;

/// More demand than 1,250 nodes of 8 GPUs have: 1 to 64 GPUs, heavy-tailed run times, limits of 1 to 10 times those.
fn overloaded() -> Trace {
    let mut rng = Rng::new(1);
    let mut submit_s = 0;
    let mut jobs = String::from("id,submit_s,duration_s,gpus,tenant,requested_s\n");
    for id in 0..JOBS {
        submit_s += [0, 0, 1, 1, 2][rng.below(5)];
        let gpus = [1, 1, 1, 1, 1, 2, 4, 8, 8, 64][rng.below(10)];
        // Each doubling of the run time is half as likely.
        let doublings = (0..9).take_while(|_| rng.below(2) == 0).count();
        let duration_s = (200 + rng.below(200)) << doublings;
        let requested_s = 60 + duration_s * [2, 3, 6, 20][rng.below(4)] / 2;
        let _ = writeln!(jobs, "{id},{submit_s},{duration_s},{gpus},u{},{requested_s}", rng.below(300));
    }
    let nodes: String = (0..1_250).map(|node| format!("n{node},8\n")).collect();
    read(("jobs", &jobs), ("nodes", &format!("name,gpus\n{nodes}"))).expect("a well-formed trace")
}

/// A third of a million jobs, each with two steps, that keep 380 nodes of 8 GPUs nearly full.
fn month() -> String {
    // A midnight.
    const BEGIN_S: usize = 20_000 * 86_400;
    let mut rng = Rng::new(2);
    let mut log = String::from("JobID|User|State|Submit|Start|End|Timelimit|AllocTRES\n");
    for id in 0..ROWS / 3 {
        let start_s = BEGIN_S + rng.below(30 * 86_400);
        let gpus = [0, 0, 1, 1, 1, 1, 2, 4, 8, 16][rng.below(10)];
        let doublings = (0..9).take_while(|_| rng.below(2) == 0).count();
        let end_s = start_s + ((800 + rng.below(800)) << doublings);
        let limit = ["04:00:00", "1-00:00:00", "2-00:00:00", "7-00:00:00"][(doublings / 2 + rng.below(2)).min(3)];
        let has = format!("cpu={},mem={}G,gres/gpu={gpus},node={}", 4 + 8 * gpus, 8 + 60 * gpus, 1 + gpus / 9);
        for step in ["", ".batch", ".extern"] {
            let user = if step.is_empty() { format!("u{}", rng.below(300)) } else { String::new() };
            let _ = writeln!(log, "{id}{step}|{user}|COMPLETED|{start_s}|{start_s}|{end_s}|{limit}|{has}");
        }
    }
    log
}

fn compare_month() {
    let machine = |node| format!("NodeName=n{node} CPUTot=128 RealMemory=1000000 Gres=gpu:8 State=IDLE\n");
    let (log, nodes) = (month(), (0..380).map(machine).collect::<String>());
    let began = Instant::now();
    let found = compare(("log", &log), Some(("nodes", &nodes))).expect("a well-formed log");
    println!("{:.1} s; {:?}", began.elapsed().as_secs_f64(), found.groups(GroupBy::All));
    assert_eq!(found.jobs.len(), ROWS / 3, "all of them start");
}

fn main() {
    compare_month();
    let trace = overloaded();
    let began = Instant::now();
    let metrics = run(&trace, &Policy::by_name("easy").expect("a policy"), Options::default(), &mut || ())
        .expect("a schedule")
        .metrics(&trace);
    println!("{:.1} s; {metrics:?}", began.elapsed().as_secs_f64());
    assert_eq!(metrics.jobs as usize, JOBS, "all of them end");
    assert!(metrics.wait_mean > 100_000, "the cluster was not full: {metrics:?}");
}
