//! `ares cluster`: the client's subcommands, and those that read or write a replica's files.

use client::commands::cluster;
use client::exit::Outcome;
use client::global::Global;

use crate::daemon::{backup, recover};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    #[command(flatten)]
    Client(cluster::Verb),
    /// Copies of the whole cluster: take one, look at it, go on from it
    Snapshot(backup::Args),
    /// Go on from one replica when the majority of the group is lost for good
    Recover(recover::Args),
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Client(verb) => cluster::run(verb, global),
        Verb::Snapshot(args) => backup::run(args, &global),
        Verb::Recover(args) => recover::run(args, &global),
    }
}
