//! `ares exec`: runs a command within a job that runs.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use futures::future::join_all;
use job_runtime::steps::STANDS_IN;
use proto::v1::StepStart;
use proto::v1::step_call::What;
use tokio::signal::unix::{SignalKind, signal};

use crate::agents::source::Source;
use crate::agents::step_access::StepAccess;
use crate::agents::steps::{SessionEnd, conclude, current, run_session, running};
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{CONFLICT, Failure, Outcome};
use crate::global::Global;
use crate::job::environment;
use crate::process::signals::Signals;
use crate::process::terminal::{self, Console};
use crate::selectors::JobRef;

/// Arguments of `ares exec`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// ID of a running job, or `last` for your latest job
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// Run alongside this rank (process number) of the job
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Run alongside every rank at once, without stdin, prefixing each line with its rank. Returns the exit code of the
    /// lowest rank on which the command failed
    #[arg(long, conflicts_with_all = ["rank", "pty"])]
    all_ranks: bool,
    /// Allocate a terminal, as needed for a shell; press Ctrl-] three times to detach
    #[arg(long)]
    pty: bool,
    /// Use this many of the rank's GPUs, not shared with other commands that request GPUs; 0 hides them all
    /// [default: all are visible]
    #[arg(long, value_name = "N")]
    gpus: Option<u32>,
    /// Set an environment variable in addition to the job's; NAME without a value passes on your current value
    #[arg(long, short = 'e', value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Working directory, as an absolute path on the node or in the container [default: same as the job]
    #[arg(long, short = 'D', default_value = "", hide_default_value = true, value_name = "DIR")]
    chdir: String,
    /// Command to run, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub const AFTER_HELP: &str = "\
The command runs alongside the job's process, with the same user, environment,
directory, limits and GPUs. It reads your stdin and is stopped when `ares exec`
or the job ends. Returns the command's exit code.

EXAMPLES:
  ares exec 17 -- nvidia-smi  # inspect the GPUs of job 17
  ares exec 17 --pty -- bash  # open a shell inside the job
  ares exec 17 --gpus 1 -- python3 eval.py
  ares exec 17 --all-ranks -- hostname";

pub fn run(args: Args, global: Global) -> Outcome {
    let Args { job, rank, all_ranks, pty, gpus, env, chdir, command } = args;
    if !chdir.is_empty() && Path::new(&chdir).is_relative() {
        return Err(
            Failure::usage(format!("--chdir {chdir:?} is not an absolute path")).advise("start the path with /")
        );
    }
    let mut env = environment::parse_env_flags(&env)?;
    proto::umask::export(&mut env);
    if pty {
        terminal::demand()?;
        terminal::describe(&mut env);
    }
    if gpus == Some(0) {
        // In the request, 0 means all GPUs.
        for name in ["CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"] {
            env.entry(name.to_owned()).or_default();
        }
    }
    let gpus = gpus.unwrap_or(0);
    let start = StepStart { argv: command, env, cwd: chdir, gpus, terminal: pty.then(terminal::size) };
    let follower = Follower::new(&client(&global)?, &global);
    let stands_in = std::env::var_os(STANDS_IN).is_some();
    // srun has already reached the cluster.
    let follower = if stands_in { follower.answered() } else { follower };
    let mut fatal_signal = 0;
    let outcome = runtime()?.block_on(async {
        let job_id = job.resolve(&follower.client).await?;
        let source = match StepAccess::handed(job_id, rank) {
            Some(source) => source,
            None => running(&follower, job_id, rank).await?,
        };
        if all_ranks {
            return run_on_all_ranks(&follower, source, &start).await;
        }
        let attempt = (job_id, source.token);
        let mut console = Console::new(pty, Some(Signals::unless_nohup()?));
        console.stands_in = stands_in;
        if console.stands_in {
            job_runtime::steps::shim_socket::name_process_srun();
            // The task gets a checkpoint signal on its own node. With these handlers, which stay installed, this node waits
            // until the task has saved its work.
            for kind in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
                drop(signal(kind)?);
            }
        }
        let over = run_session(&follower, source, rank, What::Start(start), &mut console).await?;
        if console.stands_in {
            // srun reports how its tasks have ended.
            if let SessionEnd::Ended(end) = &over {
                fatal_signal = end.exit.as_ref().map_or(0, |exit| exit.signal);
            }
            return over.outcome(job_id, rank);
        }
        conclude(&follower, over, attempt, rank).await
    });
    if fatal_signal != 0 {
        die_of(fatal_signal);
    }
    outcome
}

/// Ends this process by a signal, without a core dump. The exec resets its handlers. Returns only on failure.
fn die_of(signal: u32) {
    let _ = std::io::stdout().flush();
    let script = format!("ulimit -c 0; kill -{signal} $$; exit $((128 + {signal}))");
    let _ = Command::new("/bin/sh").args(["-c", &script]).exec();
}

/// `first` is where rank 0 runs. A failure on one rank does not interrupt the others.
async fn run_on_all_ranks(follower: &Follower, first: Source, start: &StepStart) -> Outcome {
    let job = current(follower, first.job_id).await?;
    if job.token != first.token {
        return Err(Failure::new(CONFLICT, format!("the attempt of job {} has ended", job.id)));
    }
    let ranks = job.parts.iter().flat_map(|part| (0..part.ranks).map(move |local| (part, part.first_rank + local)));
    let sessions = ranks.map(async |(part, rank)| {
        let source = Source { node: part.node.clone(), address: part.address.clone(), ..first.clone() };
        let mut console = Console::new(false, Some(Signals::unless_nohup()?));
        console.is_shared = true;
        run_session(follower, source, rank, What::Start(start.clone()), &mut console).await?.outcome(job.id, rank)
    });
    let mut failed = Vec::new();
    for (rank, outcome) in join_all(sessions).await.into_iter().enumerate() {
        let report =
            |failure: Failure| Failure { message: format!("rank {rank}: {}", failure.message), ..failure }.report();
        let code = outcome.unwrap_or_else(report);
        failed.extend((code != ExitCode::SUCCESS).then(|| (rank.to_string(), code)));
    }
    let (ranks, codes): (Vec<_>, Vec<_>) = failed.into_iter().unzip();
    if !ranks.is_empty() {
        eprintln!("The command failed on these ranks: {}.", ranks.join(", "));
    }
    Ok(codes.first().copied().unwrap_or(ExitCode::SUCCESS))
}
