//! `ares exec`: runs a command within a job that runs.

use std::path::Path;

use proto::v1::StepStart;
use proto::v1::step_call::What;

use crate::agents::signal::STANDS_IN;
use crate::agents::steps::{conclude, run_session, running};
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::job::environment;
use crate::process::signals::Signals;
use crate::process::terminal::{self, Console};
use crate::selectors::JobRef;

/// It runs beside the job's own process, with its user, variables, directory, limits and GPUs, gets what is typed or piped here, and ends
/// with this command or the job at the latest. The exit code is its own.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Id of a job that runs, or last for your newest
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// Beside this process of a gang
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Give it this terminal, as a shell needs it; Ctrl-] three times leaves it running
    #[arg(long)]
    pty: bool,
    /// So many of that process's GPUs, which no other command gets meanwhile that asks for some [default: it sees all]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
    gpus: u32,
    /// Its variables, NAME=VALUE, beside those of the job; NAME alone copies yours
    #[arg(long, short = 'e', value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Where it starts, as a whole path on the job's machine or in its container [default: where the job did]
    #[arg(long, short = 'D', default_value = "", hide_default_value = true, value_name = "DIR")]
    chdir: String,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub const AFTER_HELP: &str = "\
EXAMPLES:
  ares exec 17 -- nvidia-smi           # looks at the GPUs of job 17
  ares exec 17 --pty -- bash           # a shell in it
  ares exec 17 --gpus 1 -- python3 eval.py";

pub fn run(args: Args, global: Global) -> Outcome {
    let Args { job, rank, pty, gpus, env, chdir, command } = args;
    if !chdir.is_empty() && Path::new(&chdir).is_relative() {
        return Err(Failure::usage(format!("--chdir {chdir:?} is no whole path")).advise("begin it with /"));
    }
    let mut env = environment::parse_env_flags(&env)?;
    proto::umask::export(&mut env);
    if pty {
        terminal::demand()?;
        terminal::describe(&mut env);
    }
    let start = StepStart { argv: command, env, cwd: chdir, gpus, terminal: pty.then(terminal::size) };
    let follower = Follower::new(&client(&global)?, &global);
    runtime()?.block_on(async {
        let job_id = job.resolve(&follower.client).await?;
        let source = running(&follower, job_id, rank).await?;
        let attempt = (job_id, source.token);
        let mut console = Console::new(pty, Some(Signals::unless_nohup()?));
        console.stands_in = std::env::var_os(STANDS_IN).is_some();
        let over = run_session(&follower, source, rank, What::Start(start), &mut console).await?;
        if console.stands_in {
            // srun tells how its tasks have ended.
            return over.outcome(job_id, rank);
        }
        conclude(&follower, over, attempt, rank).await
    })
}
