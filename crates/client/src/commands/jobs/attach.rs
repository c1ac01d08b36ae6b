//! `ares attach`: gives a job that has a terminal the user's own.

use std::process::ExitCode;
use std::time::Duration;

use proto::v1;
use proto::v1::step_call::What;

use crate::agents::steps::{SessionEnd, conclude, current, run_session, running};
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome, of_job};
use crate::global::Global;
use crate::messages::outcome::report_job_end;
use crate::process::signals::Signals;
use crate::process::terminal::{self, Console};
use crate::selectors::JobRef;

/// Arguments of `ares attach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Works with jobs started by `ares run --pty` and commands started by
`ares exec --pty`. Attaching replays recent output and takes the terminal over
from any other client. Press Ctrl-] three times to detach. The command keeps
running if you detach or close this terminal.

EXAMPLES:
  ares attach 17
  ares attach 17 --step 2  # reattach to a command started by ares exec")]
pub struct Args {
    /// ID of a running job, or `last` for your latest job
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// Attach to an `ares exec` command, by the step number printed when you detached [default: the job's main command]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
    step: u32,
    /// Rank (process number) that the command runs alongside
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let Args { job, step, rank } = args;
    terminal::demand().map_err(|refusal| refusal.advise("follow a job's output with ares logs -f JOB"))?;
    let follower = Follower::new(&client(&global)?, &global);
    runtime()?.block_on(async {
        let job_id = job.resolve(&follower.client).await?;
        let source = running(&follower, job_id, rank).await?;
        let token = source.token;
        let mut console = Console::visiting(Signals::with_terminal()?);
        match run_session(&follower, source, rank, What::Step(step), &mut console).await? {
            SessionEnd::Ended(_) if step == 0 => {
                let mut signals = Signals::with_terminal()?;
                tokio::select! {
                    job = ended(&follower, job_id, token) => Ok(report_end(&job?)),
                    code = signals.next() => Ok(ExitCode::from(code)),
                }
            }
            over => conclude(&follower, over, (job_id, token), rank).await,
        }
    })
}

/// Waits until the attempt is over, which is soon once its first process has ended.
async fn ended(follower: &Follower, job_id: u64, token: u64) -> Result<v1::Job, Failure> {
    loop {
        let job = current(follower, job_id).await?;
        if job.token != token {
            return Ok(job);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn report_end(job: &v1::Job) -> ExitCode {
    if job.result.is_none() {
        eprintln!("This attempt has ended, and job {id} will restart. Reattach with ares attach {id}.", id = job.id);
        return ExitCode::SUCCESS;
    }
    report_job_end(job);
    ExitCode::from(of_job(job))
}
