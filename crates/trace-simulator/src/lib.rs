//! Replays job traces in virtual time. Text in, metrics out: the caller has the files and the clock.
//!
//! - `trace` reads jobs and machines, and `schedule` holds the result and its metrics.
//! - `planner` runs them through the product's own scheduler.
//! - `baseline` and `placement` are the policies from the literature that it is compared with.
//! - `slurm` compares a Slurm accounting log with what the planner would have done.
//! - `lab` measures the features that reduce waste, on a synthetic week.

#![forbid(unsafe_code)]

pub mod baseline;
mod interner;
pub mod lab;
pub mod placement;
mod planner;
pub mod policy;
pub mod resources;
pub mod rng;
pub mod schedule;
pub mod slurm;
pub mod trace;

pub use planner::workload::SimulationError;
use policy::{Policy, Scheduler};
use schedule::Schedule;
use trace::Trace;
pub use trace::pools::shares;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The seed of random draws.
    pub seed: u64,
    /// All machines serve all jobs. Otherwise a tenant that is named like a type of machines has those for itself, as
    /// the virtual clusters of Philly.
    pub pooled: bool,
}

/// Runs each pool of the trace under the policy. Only the planner, which is slow, calls `on_job_end`.
pub fn run(
    trace: &Trace,
    policy: &Policy,
    options: Options,
    on_job_end: &mut dyn FnMut(),
) -> Result<Schedule, SimulationError> {
    let mut schedule = Schedule::new(trace.jobs.len());
    let shares = shares(trace, options.pooled);
    for pool in trace::pools::pools(trace, options.pooled).iter().filter(|pool| !pool.jobs.is_empty()) {
        let of_pool = match policy.scheduler {
            Scheduler::Planner => {
                planner::driver::simulate(&planner::from_trace::workload(trace, pool, &shares), on_job_end)?
            }
            Scheduler::Baseline(queue, score) => baseline::queue::simulate(trace, pool, queue, score, options.seed),
        };
        schedule.merge(of_pool, &pool.jobs);
    }
    Ok(schedule)
}
