//! Runs job traces in virtual time to compare policies: reads lists of jobs and machines, starts the jobs under a named
//! policy, and gives the figures. `saturation` fills a cluster until nothing fits. `slurm` compares what a Slurm site did
//! with what a cluster would have done. Text in, figures out: the caller has the files and the clock.

#![forbid(unsafe_code)]

pub mod course;
pub mod dice;
mod floor;
pub mod fragmentation;
mod names;
pub mod policy;
mod pools;
pub mod profile;
mod queue;
pub mod saturation;
pub mod score;
pub mod slurm;
mod table;
pub mod trace;
mod turns;
mod waiting;
pub mod world;

use course::Course;
use policy::{Policy, Queue};
pub use pools::shares;
use trace::Trace;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The seed of random draws.
    pub seed: u64,
    /// All machines serve all jobs. Otherwise a tenant that is named like a type of machines has those for itself, as
    /// the virtual clusters of Philly.
    pub pooled: bool,
}

/// Runs each pool of the trace under the policy.
pub fn run(trace: &Trace, policy: &Policy, options: Options) -> Course {
    let mut course = Course { journeys: vec![None; trace.jobs.len()], spells: Vec::new() };
    for pool in pools::pools(trace, options.pooled) {
        let states_limits = pool.jobs.iter().any(|job| trace.jobs[*job].requested_s.is_some());
        let queue = match policy.queue {
            Queue::RatioOrTurns if !states_limits => {
                turns::run(trace, pool, policy, options.seed, shares(trace, options.pooled), &mut course);
                continue;
            }
            Queue::RatioOrTurns => Queue::ResponseRatio,
            queue => queue,
        };
        queue::run(trace, pool, &Policy { queue, ..*policy }, options.seed, &mut course);
    }
    course
}
