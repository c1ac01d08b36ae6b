//! `ares checkpoint`: a running job records the checkpoint from which its next attempt can continue.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use job_runtime::checkpoint_log::{Checkpoint, CheckpointLog, Response};
use job_runtime::variables::ATTEMPT_DIR;
use proto::{reason, v1};
use vocabulary::checkpoint::check_path;

use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;

/// How long a job waits for replication before it goes on: its GPUs may be idle meanwhile.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Inside a job, the checkpoint is recorded on the node and relayed to the cluster,
so the command also works during an outage. The next attempt gets PATH in
ARES_RESTORE_FROM. Exits with 5 if the attempt has already ended.

EXAMPLES:
  ares checkpoint done /shared/run7/step-1000.pt --step 1000")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Record that a checkpoint is complete and safely stored
    Done {
        /// Checkpoint to resume from: an existing file or directory, or a URL such as s3://runs/7
        #[arg(value_name = "PATH")]
        path: String,
        /// The job's progress counter, such as the training step
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
        step: u64,
        /// Wait until the cluster has replicated the record, however long an outage lasts
        #[arg(long)]
        wait: bool,
        /// Fencing token of this attempt
        #[arg(long, env = "ARES_FENCING_TOKEN", hide_env_values = true, value_name = "N")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        token: u64,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    let Verb::Done { path, step, wait, token } = args.verb;
    // A partner's job has a token of its home's, and this cluster knows the attempt by its lease.
    let variable = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let token = variable("ARES_LEASE").filter(|_| variable("ARES_FENCING_TOKEN") == Some(token)).unwrap_or(token);
    let path = whole(path)?;
    let own = std::env::var_os(ATTEMPT_DIR).map(PathBuf::from);
    let is_own = own.as_ref().is_some_and(|own| is_below(Path::new(&path), own));
    check_path(&path).map_err(|detail| refused(proto::reason::INVALID_SPEC.name, detail))?;
    let log = own.filter(|_| variable("ARES_LEASE") == Some(token)).map(|dir| CheckpointLog::in_dir(&dir));
    match log {
        Some(log) if log.record(&Checkpoint::new(path.clone(), step)).is_ok() => {
            let timeout = global.timeout.map_or(REPLICATION_TIMEOUT, Duration::from_secs);
            await_replication(&log, if wait { Duration::MAX } else { timeout })?;
        }
        // Outside the job, under an older agent, or on a full disk.
        log => {
            let request =
                v1::RecordCheckpointRequest { request_id: proto::request_id(), token, path: path.clone(), step };
            runtime()?.block_on(client(&global)?.record_checkpoint(request))?;
            // The agent must not relay an older checkpoint after this one.
            let _ = log.map(|log| log.clear());
        }
    }
    if is_own {
        eprintln!(
            "ares: {path} is in this attempt's own directory. The next attempt gets a new directory and may run on \
             another node: save checkpoints on shared storage, or set the working directory with -D."
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits for the response to the newest checkpoint, which may be another rank's by now.
fn await_replication(log: &CheckpointLog, timeout: Duration) -> Result<(), Failure> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        match log.newest() {
            Ok(None | Some((_, Some(Response::Replicated)))) => return Ok(()),
            Ok(Some((_, Some(Response::Refused { reason, message })))) => return Err(refused(&reason, message)),
            // The checkpoint is recorded, so a read error on the agent's disk must not fail the job.
            Ok(Some((_, None))) | Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
    eprintln!("ares: the checkpoint is recorded on this node; the agent will relay it when the cluster responds.");
    Ok(())
}

fn refused(name: &str, message: String) -> Failure {
    let code = reason::find(name).map_or(tonic::Code::Unknown, |reason| reason.code);
    proto::Error::Refused { reason: name.to_owned(), code, message, retry_after: None }.into()
}

/// The absolute path, since the next attempt may start in another directory. Text that can't be a file's name, such as
/// an address or a number, is recorded as it is.
fn whole(path: String) -> Result<String, Failure> {
    let absolute = std::path::absolute(&path).unwrap_or_default();
    if is_there(&absolute) {
        return Ok(absolute.to_str().map(str::to_owned).unwrap_or(path));
    }
    if path.contains(':') || !path.contains(['/', '.']) {
        return Ok(path);
    }
    Err(Failure::new(NOT_FOUND, format!("{} does not exist: no checkpoint was recorded", absolute.display()))
        .advise("give the path of the saved file, or a URL such as s3://runs/7"))
}

/// A checkpoint may consist of several files that start with its name: `model-7.index`, `model-7.data-0`.
fn is_there(path: &Path) -> bool {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(OsStr::to_str)) else {
        return path.exists();
    };
    let begins = |file: &str| file.strip_prefix(name).is_some_and(|rest| rest.starts_with(['.', '-']));
    let of_several = |file: std::fs::DirEntry| file.file_name().to_str().is_some_and(begins);
    path.exists() || std::fs::read_dir(dir).is_ok_and(|files| files.flatten().any(of_several))
}

/// Either path may be a symbolic link.
fn is_below(path: &Path, dir: &Path) -> bool {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    path.starts_with(dir) || real(path).starts_with(real(dir))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_is_recorded_by_its_whole_path_and_must_be_there() {
        let here = std::env::current_dir().expect("a directory");
        let whole = |path: &str| super::whole(path.to_owned()).map_err(|failure| failure.message);
        assert_eq!(whole("Cargo.toml"), Ok(here.join("Cargo.toml").display().to_string()));
        assert_eq!(whole("src/lib"), Ok(here.join("src/lib").display().to_string()), "files that begin so");
        for elsewhere in ["s3://runs/7", "step-7", "7"] {
            assert_eq!(whole(elsewhere).as_deref(), Ok(elsewhere));
        }
        for missing in ["ck.pt", "runs/7", "/no/such/ck"] {
            assert!(
                whole(missing).is_err_and(|said| said.starts_with('/') && said.contains("does not exist")),
                "{missing}"
            );
        }
    }
}
