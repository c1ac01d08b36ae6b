//! `ares simulate`: replays a job trace (`trace`) or a Slurm accounting log (`slurm`) in virtual time. This module has the
//! options, files and output; `trace_simulator` does the simulation.

mod args;
mod export;
mod lab;
mod plots;
mod slurm;
mod trace;

pub use args::Args;

use client::exit::{Failure, Outcome};
use client::global::Global;

pub fn run(args: Args, global: Global) -> Outcome {
    match (&args.jobs, &args.nodes, &args.sacct) {
        _ if args.lab => lab::run(args.seed, &global),
        (_, _, Some(log)) => slurm::run(log, &args, &global),
        (Some(jobs), Some(nodes), None) => trace::run(jobs, nodes, &args, &global),
        _ => Err(Failure::usage("no job list or node list was given").advise("use --jobs and --nodes")),
    }
}
