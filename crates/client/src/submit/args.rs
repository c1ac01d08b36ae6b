//! The arguments of the commands that take a job: `submit`, `run` and `dev`.

use std::path::PathBuf;

use clap::{Args, Command};
use trust::AllowedAccounts;

use crate::agents::forward::PortMapping;
use crate::global::Global;
use crate::job::JobArgs;

#[derive(Debug, clap::Args)]
#[command(override_usage = "\
ares submit [OPTIONS] SCRIPT [ARGS]...
       ares submit [OPTIONS] -- COMMAND...")]
#[command(after_help = "\
EXAMPLES:
  ares submit --gpus 2 -- python3 train.py
  ares submit --gpus 2 job.sh data/                            # its #ARES and #SBATCH lines are options; - reads it from stdin
  ares submit --each-line params.txt -- python3 train.py       # one task per line, passed as arguments
  ares submit --nodes 2 --gpus-per-node 2 --ranks-per-node 2 -- python3 train.py
  ares submit --gpus 8 --dry-run -- python3 train.py           # when would it start?
  ares submit --request-id nightly-2026-11-25 -- ./nightly.sh  # safe to repeat")]
pub struct SubmitArgs {
    /// Name this submission, so that repeating it returns the same job: a UUID, or 1 to 200 bytes of text
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
    /// Submit nothing: show when and where it would start, or why it would wait
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub job: JobArgs,
}

#[derive(Debug, clap::Args)]
#[command(override_usage = "\
ares run [OPTIONS] SCRIPT [ARGS]...
       ares run [OPTIONS] -- COMMAND...")]
#[command(after_help = "\
EXAMPLES:
  ares run --gpus 1 -- python3 train.py  # prints its output; Ctrl-C cancels it
  ares run --gpus 1 -- bash <job.sh      # runs a script that only this machine has
  ares run --gpus 1 --pty -- bash        # a shell on a node with a GPU")]
pub struct RunArgs {
    /// Print only the job's output, warnings and errors
    #[arg(long, short = 'q')]
    pub quiet: bool,
    /// Connect this terminal to rank 0, as for a shell. Ctrl-C goes to the job, Ctrl-] three times detaches, and the job
    /// ends if the terminal closes
    #[arg(long, conflicts_with_all = ["stdout", "stderr"])]
    pub pty: bool,
    /// Print the output of all ranks, each line prefixed with its rank [default: on a terminal; otherwise only rank 0]
    #[arg(long, conflicts_with = "pty")]
    pub all_ranks: bool,
    /// Forward a port on 127.0.0.1 to this port of the job, like ares forward; repeatable
    #[arg(long, value_name = "[LOCAL:]PORT")]
    pub forward: Vec<PortMapping>,
    #[command(flatten)]
    pub job: JobArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares dev -- python3 train.py                  # runs one job here, on all GPUs, and exits with its code
  ares dev --gpus sim:hgx-h100 --gpus 2 -- env  # the same on two GPUs of a simulated machine
  ares dev --gpus sim:hgx-h100 --dir ./dev      # keeps running; in another shell: . ./dev/replica/env; ares nodes")]
pub struct DevArgs {
    /// Keep everything here [default: a temporary directory that is removed]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Address for clients; port 0 picks a free one
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub listen: String,
    /// Run jobs as this user (when root)
    #[arg(long, value_name = "USER")]
    pub run_as: Option<String>,
    /// Accounts that may connect and run commands as you: own (you, root and the --run-as user), additional names such as ann,bob, or all
    #[arg(long, value_name = "ACCOUNTS", default_value = "own")]
    pub allow_accounts: AllowedAccounts,
    #[command(flatten)]
    pub job: JobArgs,
}

impl DevArgs {
    /// Without a command `ares dev` keeps running and logs.
    pub fn is_daemon(&self) -> bool {
        !self.job.has_command()
    }
}

/// A parser for those of the three commands that occur in `words`. Building the others would slow down each submission.
pub(crate) fn parser(words: &[String]) -> Command {
    let commands = [
        ("submit", <SubmitArgs as Args>::augment_args as fn(Command) -> Command),
        ("run", RunArgs::augment_args),
        ("dev", DevArgs::augment_args),
    ];
    let named = commands.into_iter().filter(|(name, _)| words.iter().any(|word| word == name));
    Global::augment_args(Command::new("ares"))
        .disable_help_subcommand(true)
        .subcommands(named.map(|(name, add_options)| add_options(Command::new(name))))
}
