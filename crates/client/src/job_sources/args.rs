//! The arguments of the commands that take a job: `submit`, `run`, `dev` and `service deploy`.

use std::path::PathBuf;

use api_model::request::ServiceOptions;
use clap::{Args, Command};
use trust::AllowedAccounts;

use crate::agents::forward::PortMapping;
use crate::global::Global;
use crate::job::JobArgs;
use crate::selectors::ServiceName;

#[derive(Debug, clap::Args)]
#[command(override_usage = "\
ares submit [OPTIONS] SCRIPT [ARGS]...
       ares submit [OPTIONS] -- COMMAND...")]
#[command(after_help = "\
Options are also read from #ARES lines in SCRIPT. A script with #SBATCH lines
runs as under sbatch. If SCRIPT is -, it is read from stdin.

EXAMPLES:
  ares submit --gpus 2 -- python3 train.py
  ares submit --gpus 2 job.sh data/                            # submit a script with an argument
  ares submit --each-line params.txt -- python3 train.py       # one task per line of arguments
  ares submit --nodes 2 --gpus-per-node 2 --ranks-per-node 2 -- python3 train.py
  ares submit --gpus 8 --dry-run -- python3 train.py           # estimate the start time
  ares submit --request-id nightly-2026-11-25 -- ./nightly.sh  # safe to repeat: creates one job")]
pub struct SubmitArgs {
    /// Idempotency key: submitting again with the same ID returns the same job. A UUID, or any text of 1 to 200 bytes
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
    /// Show when and where the job would start, or why it would wait, without submitting it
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
  ares run --gpus 1 -- python3 train.py  # stream the output; Ctrl-C cancels the job
  ares run --gpus 1 -- bash <job.sh      # run a script that exists only on this host
  ares run --gpus 1 --pty -- bash        # open a shell on a node with a GPU")]
pub struct RunArgs {
    /// Print only the job's output and errors, with no status messages
    #[arg(long, short = 'q')]
    pub quiet: bool,
    /// Connect this terminal to the job's first process, as needed for a shell. Ctrl-C goes to the job; press
    /// Ctrl-] three times to detach. Closing the terminal ends the job
    #[arg(long, conflicts_with_all = ["stdout", "stderr"])]
    pub pty: bool,
    /// Show the output of all ranks, prefixing each line with its rank [default: all ranks on a terminal, otherwise
    /// only the first]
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
Starts one replica and one agent. Given a command after --, runs it as a job and
returns its exit code. Otherwise the cluster keeps running; to use it from
another shell, run `. DIR/replica/env`.

EXAMPLES:
  ares dev -- python3 train.py                  # run one job here, on all GPUs
  ares dev --gpus sim:hgx-h100 --gpus 2 -- env  # run one job on two simulated GPUs
  ares dev --gpus sim:hgx-h100 --dir ./dev      # keep a simulated cluster running")]
pub struct DevArgs {
    /// Data directory [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Address to listen on for clients; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub listen: String,
    /// Address to listen on for HTTP requests to services
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub service_listen: String,
    /// Run jobs as this user; requires root
    #[arg(long, value_name = "USER")]
    pub run_as: Option<String>,
    /// Accounts that may connect, and therefore run commands as you: `own` (you, root and the --run-as user), a list to
    /// allow in addition to `own`, such as ann,bob, or `all`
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

#[derive(Debug, clap::Args)]
#[command(override_usage = "\
ares service deploy SERVICE --ready PATH [OPTIONS] SCRIPT [ARGS]...
       ares service deploy SERVICE --ready PATH [OPTIONS] -- COMMAND...")]
#[command(after_help = r"The command must serve HTTP on $PORT. Deploying a name again replaces all of its
options, and then its instances as their successors become ready.

Instances are named after the service, and a failed one is replaced, so --name
and --retries have no effect.

EXAMPLES:
  ares service deploy qwen --gpus 1 --instances 0..4 --ready /health -- \
      sh -c 'exec vllm serve MODEL --host 127.0.0.1 --port $PORT'")]
pub struct DeployArgs {
    /// Service name, which is part of its URL
    pub service: ServiceName,
    /// Start an instance and show its output. Exit with 0 once only this deployment serves, or else with its error
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub options: ServiceOptions,
    #[command(flatten)]
    pub job: JobArgs,
}

/// A parser for those of these commands that occur in `words`. Building the others would slow down each submission.
pub(crate) fn parser(words: &[String]) -> Command {
    let commands = [
        ("submit", <SubmitArgs as Args>::augment_args as fn(Command) -> Command),
        ("run", RunArgs::augment_args),
        ("dev", DevArgs::augment_args),
        ("service", |service| service.subcommand(DeployArgs::augment_args(Command::new("deploy")))),
    ];
    let named = commands.into_iter().filter(|(name, _)| words.iter().any(|word| word == name));
    Global::augment_args(Command::new("ares"))
        .disable_help_subcommand(true)
        .subcommands(named.map(|(name, add_options)| add_options(Command::new(name))))
}
