//! `ares cluster`: the client's subcommands, and those that read or write a replica's files.

use client::commands::cluster;
use client::exit::Outcome;
use client::global::Global;

use crate::daemon::recover;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares cluster status
  ares cluster transfer  # make another replica the leader")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    #[command(flatten)]
    Client(cluster::Verb),
    /// Rebuild the cluster from one replica after a majority of replicas is permanently lost
    Recover(recover::Args),
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Client(verb) => cluster::run(verb, global),
        Verb::Recover(args) => recover::run(args, &global),
    }
}
