//! `ares history`: the jobs that have ended, and with `export` the cluster's events in a file.

mod export;
mod list;
mod record;

use std::path::PathBuf;

use crate::exit::{Failure, Outcome};
use crate::global::Global;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Jobs count by their end. The cluster knows them for 90 days; a file that this command writes each month knows them for good.

EXAMPLES:
  ares history --me --since 7d                                   # what you ran in seven days
  ares history --since 1d --state failed --name 'eval*'
  ares history --since 2026-11-01 --until 2026-12-01 --by user   # the jobs of a month, added up
  ares history --since 2026-11-01 --until 2026-12-01 -o csv      # the same month for a spreadsheet")]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    list: list::HistoryQuery,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Write the events of the keyspace up to now into a file, for ares verify --history
    Export {
        /// Must not exist yet; whole or not there at all
        file: PathBuf,
        /// Begin with this revision; refused when it was compacted
        #[arg(long, default_value_t = 1, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
        from: u64,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        None => list::run(&args.list, &global),
        Some(Verb::Export { .. }) if args.list != list::HistoryQuery::default() => {
            Err(Failure::usage("ares history export writes all events, and chooses among no jobs")
                .advise("write ares history export FILE, or leave export out"))
        }
        Some(Verb::Export { file, from }) => export::run(&file, from, &global),
    }
}
