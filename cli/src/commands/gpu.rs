//! `ares gpu`: the client's subcommands, and the test and reset of local GPUs.

use client::commands::nodes::gpu;
use client::exit::Outcome;
use client::global::Global;

use crate::daemon::{gpu_reset, gpu_test};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    #[command(flatten)]
    Client(gpu::Verb),
    /// Test this host's GPUs and show what the driver reports; needs no cluster
    Test(gpu_test::Args),
    /// Drain GPUs of this node, reset and test them, and return them to service; run it as root
    Reset(gpu_reset::Args),
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Client(verb) => gpu::run(verb, global),
        Verb::Test(args) => gpu_test::run(args, &global),
        Verb::Reset(args) => gpu_reset::run(args, &global),
    }
}
