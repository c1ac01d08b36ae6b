//! `ares ssh`: logs in to a job with OpenSSH. The server is `sshd -i` in a step, so it opens no port and has the job's
//! account, GPUs and limits.

pub mod config;
mod key;
pub mod proxy;

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::selectors::JobRef;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// ID of a running job, or last for your newest
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// Log in beside this rank of a gang
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Options for ssh, then a command [default: a shell]
    #[arg(trailing_var_arg = true, value_name = "ARGS")]
    args: Vec<String>,
}

pub const AFTER_HELP: &str = "\
EXAMPLES:
  ares ssh 17                 # a shell in job 17
  ares ssh 17 -- nvidia-smi
  ares ssh 17 -- -t tmux new  # keeps running after a disconnect";

pub fn run(args: Args, global: Global) -> Outcome {
    let job_id = runtime()?.block_on(args.job.resolve(&client(&global)?))?;
    let account = config::job_account(&global, JobRef::from_id(job_id), args.rank)?;
    let mut ssh = Command::new("ssh");
    for option in config::options(&global, &account)? {
        ssh.arg("-o").arg(option);
    }
    let error = ssh.arg(format!("{job_id}.{}.{}", args.rank, config::DOMAIN)).args(args.args).exec();
    Err(Failure::new(FAILURE, format!("cannot run ssh: {error}")).advise("install OpenSSH, or use ares exec --pty"))
}
