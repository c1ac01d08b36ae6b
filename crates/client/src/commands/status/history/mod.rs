//! `ares history`: the jobs that have ended, and with `export` the cluster's events in a file.

mod export;
mod list;
mod record;

use std::path::PathBuf;

use crate::exit::{Failure, Outcome};
use crate::global::Global;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Jobs are selected by the time they finished. The cluster keeps them for 90 days;
for a permanent record, save this command's output every month. For GPU hours,
see `ares report usage`.

EXAMPLES:
  ares history --me --since 7d                               # your jobs of the last week
  ares history --me --by name                                # which jobs hold your files
  ares history --since 1d --state failed --name 'eval*'
  ares history --since 2026-11-01 --until 2026-12-01 -o csv  # export for a spreadsheet")]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    list: list::HistoryQuery,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Export the key-value store's events so far to a file, for `ares verify --history`
    Export {
        /// File to create, atomically; must not exist
        file: PathBuf,
        /// Start at this revision; fails if it has been compacted
        #[arg(long, default_value_t = 1, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
        from: u64,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        None => list::run(&args.list, &global),
        Some(Verb::Export { .. }) if args.list != list::HistoryQuery::default() => {
            Err(Failure::usage("ares history export writes all events, and does not accept job filters")
                .advise("use ares history export FILE without filters, or omit export"))
        }
        Some(Verb::Export { file, from }) => export::run(&file, from, &global),
    }
}
