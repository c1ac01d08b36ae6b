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

/// For a job of `ares run --pty`, and for commands of `ares exec --pty` within any job. What was written last is shown again. The
/// terminal goes to the newest caller; Ctrl-] three times gives it back, and the command goes on, as it does if this terminal closes.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Id of a job that runs, or last for your newest
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// A command of `ares exec`, by the number that it told when it was left [default: the job's own]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
    step: u32,
    /// The process of a gang beside which that command runs
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let Args { job, step, rank } = args;
    terminal::demand().map_err(|refusal| refusal.advise("ares logs -f JOB prints what a job writes"))?;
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
        eprintln!("This attempt has ended, and job {id} starts again: ares attach {id} follows it there.", id = job.id);
        return ExitCode::SUCCESS;
    }
    report_job_end(job);
    ExitCode::from(of_job(job))
}
