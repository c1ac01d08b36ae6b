//! `ares forward`: makes a job's TCP ports available on this host.

use std::process::ExitCode;

use trust::AllowedAccounts;

use crate::agents::forward::{Forwards, Location, PortMapping};
use crate::agents::source::check_rank;
use crate::agents::steps::{current, permit, running};
use crate::connect::follow::{Follower, until_ended};
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::selectors::JobRef;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// ID of a pending or running job, or last for your newest
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// A port that the job listens on. LOCAL is the port on 127.0.0.1: the same by default, or 0 for any free one
    #[arg(required = true, value_name = "[LOCAL:]PORT")]
    ports: Vec<PortMapping>,
    /// Forward to the node of this rank
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Local accounts that may connect: own (you and root); those and more, such as ann,bob; or all [default: own on Linux, else all]
    #[arg(long, value_name = "ACCOUNTS")]
    allow_accounts: Option<AllowedAccounts>,
}

pub const AFTER_HELP: &str = "\
EXAMPLES:
  ares forward 17 8888            # until job 17 ends, or Ctrl-C
  ares forward 17 9000:8888 6006  # two ports, the first as local port 9000";

pub fn run(args: Args, global: Global) -> Outcome {
    let follower = Follower::new(&client(&global)?, &global);
    runtime()?.block_on(async {
        let job_id = args.job.resolve(&follower.client).await?;
        let job = current(&follower, job_id).await?;
        // Report now what would make every connection fail.
        check_rank(&job, args.rank)?;
        permit(&follower, job_id).await?;
        if job.result.is_some() || job.lent.is_some() {
            running(&follower, job_id, args.rank).await?;
        }
        let forwards = Forwards::bind(&args.ports, Location::of(&job, args.rank), args.allow_accounts).await?;
        forwards.describe(job_id).for_each(|line| println!("{line}"));
        forwards.during(&follower, job_id, args.rank, until_ended(&follower, job_id, false)).await?;
        eprintln!("Job {job_id} has ended.");
        Ok(ExitCode::SUCCESS)
    })
}
