//! `ares checkpoint`: a running job records the checkpoint from which its next attempt can continue.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use job_runtime::checkpoint_log::{Checkpoint, CheckpointLog, Response, VersionRequest};
use job_runtime::variables::{ATTEMPT_DIR, PRIVATE_DIRS};
use job_runtime::{mountinfo, work_mount};
use nix::sys::signal::{SigSet, SigmaskHow};
use proto::{reason, v1};
use vocabulary::checkpoint::check_path;

use super::checkpoint_files::Listing;
use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, NOT_FOUND, Outcome, TIMED_OUT};
use crate::global::Global;

/// How long a job waits for replication before it goes on: its GPUs may be idle meanwhile.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a job waits for a checkpoint version without a heartbeat from its agent.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Most jobs need no call of this command: a job finds its own directory again
after a restart.

A PATH inside the job's own directory, as with --upload, is saved on each
node, copied to a second node, and restored for the next attempt. If that fails,
the command exits with 1 and the previous checkpoint stays.
For any other PATH, only the name is recorded, even during an outage.

The next attempt gets PATH in ARES_RESTORE_FROM. Exits with 3 if PATH is missing
or empty, and with 5 if the attempt has already ended.

EXAMPLES:
  ares checkpoint done out/step-1000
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
        /// Wait until the cluster has replicated the record and two nodes have the checkpoint, however long an outage lasts
        #[arg(long)]
        wait: bool,
        /// Record only the path, because the job's own directory is on shared storage
        #[arg(long, env = "ARES_CHECKPOINT_NO_COPY", hide_env_values = true)]
        #[arg(value_parser = clap::builder::FalseyValueParser::new())]
        no_copy: bool,
        /// Fencing token of this attempt
        #[arg(long, env = "ARES_FENCING_TOKEN", hide_env_values = true, value_name = "N")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        token: u64,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    let Verb::Done { path, step, wait, no_copy, token } = args.verb;
    // A partner's job has a token of its home's, and this cluster knows the attempt by its lease.
    let variable = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let token = variable("ARES_LEASE").filter(|_| variable("ARES_FENCING_TOKEN") == Some(token)).unwrap_or(token);
    let path = whole(path)?;
    let own = std::env::var_os(ATTEMPT_DIR).map(PathBuf::from);
    let real = resolve(Path::new(&path));
    refuse_private(&real)?;
    // A persistent directory lies outside the attempt's, which has a link to it.
    let within = if real.is_absolute() { work_mount::in_own_dir(&real) } else { None };
    let is_own = !no_copy && (within.is_some() || own.as_ref().is_some_and(|own| real.starts_with(resolve(own))));
    // By the next attempt a link may point to an unfinished save, or be gone. A checkpoint version keeps the link itself.
    let is_linked = !is_own && has_own_link(Path::new(&path));
    let path = real.to_str().filter(|_| is_linked).map_or(path, str::to_owned);
    check_path(&path).map_err(|detail| refused(proto::reason::INVALID_SPEC.name, detail))?;
    let log = own.as_ref().filter(|_| variable("ARES_LEASE") == Some(token)).map(|dir| CheckpointLog::in_dir(dir));
    let (checkpoint, limit) = (Checkpoint::new(path.clone(), step), global.timeout.map(Duration::from_secs));
    let timeout = if wait { Duration::MAX } else { limit.unwrap_or(REPLICATION_TIMEOUT) };
    let relative = if is_own { within.as_ref().and_then(|within| within.relative.to_str()) } else { None };
    // A failed or unfinished save must not replace a managed checkpoint.
    let is_missing = if relative.is_some() {
        !is_there(&real, is_finished_file)
    } else {
        !no_copy && !is_remote(&path) && !is_there(&real, |_, _| true) && own.as_deref().is_some_and(has_version)
    };
    if is_missing {
        return Err(not_found(&real));
    }
    if is_own && (relative.is_none() || log.is_none()) {
        return Err(not_copied(&path));
    }
    let listing = if real.is_absolute() { Listing::of(&real) } else { None };
    if listing.as_ref().is_some_and(Listing::is_empty) {
        return Err(Failure::new(NOT_FOUND, format!("{} is empty: no checkpoint was recorded", real.display()))
            .advise("record it once the save is complete, from a rank that has written to it"));
    }
    match (log, relative) {
        (Some(log), Some(relative)) => {
            let wait = if wait { Some(limit.unwrap_or(Duration::MAX)) } else { None };
            match request_version(&log, checkpoint, (relative, listing), wait)? {
                Response::Failed { message } => return Err(not_saved(message)),
                Response::Degraded { warning } if wait.is_some() => return Err(not_saved(warning)),
                Response::Saved { warning } | Response::Degraded { warning } | Response::Durable { warning } => {
                    return warn(&warning);
                }
                Response::Unmanaged | Response::Replicated | Response::Refused { .. } => {
                    await_replication(&log, timeout)?;
                    return Err(not_copied(&path));
                }
            }
        }
        (Some(log), None) if log.record(&checkpoint).is_ok() => await_replication(&log, timeout)?,
        // Outside the job, or on a full disk.
        (log, _) => {
            let request =
                v1::RecordCheckpointRequest { request_id: proto::request_id(), token, path: path.clone(), step };
            runtime()?.block_on(client(&global)?.record_checkpoint(request))?;
            // The agent must not relay an older checkpoint after this one.
            let _ = log.map(|log| log.clear());
        }
    }
    warn_if_unfinished(listing);
    Ok(ExitCode::SUCCESS)
}

fn not_saved(message: String) -> Failure {
    Failure::new(FAILURE, message).advise("any previous checkpoint is kept")
}

/// For a path in the attempt's own directory of which only the name can be recorded.
fn not_copied(path: &str) -> Failure {
    Failure::new(FAILURE, format!("{path} was not copied, so an attempt on another node would lack it")).advise(
        "save it on shared storage or, in the job's home cluster, under $ARES_ATTEMPT_DIR/work; --no-copy records only \
         the path",
    )
}

/// Refuses a path that no later attempt can have, so that it does not replace a checkpoint that one can.
fn refuse_private(path: &Path) -> Result<(), Failure> {
    let private = std::env::var(PRIVATE_DIRS).unwrap_or_default();
    let Some(dir) = private.split_terminator(':').find(|dir| path.starts_with(dir)) else { return Ok(()) };
    // The node's entries that the job names are mounted in it, and stay.
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let is_below_dir = |point: &Path| point.starts_with(dir) && point != Path::new(dir);
    if mountinfo::parse(&mounts).any(|mount| path.starts_with(&mount.point) && is_below_dir(&mount.point)) {
        return Ok(());
    }
    let cause = format!("{dir} is the job's own, and is deleted when the attempt ends");
    Err(Failure::usage(format!("{} was not recorded: {cause}", path.display()))
        .advise("save checkpoints in the job's own directory, or on shared storage"))
}

/// Whether the attempt's latest checkpoint is managed, as far as this node knows.
fn has_version(attempt_dir: &Path) -> bool {
    match CheckpointLog::in_dir(attempt_dir).newest() {
        Ok(Some((_, Some(Response::Unmanaged | Response::Replicated)))) => false,
        Ok(Some((checkpoint, _))) => checkpoint.snapshot.is_some(),
        _ => std::env::var_os("ARES_RESTORE_FROM").is_some_and(|path| {
            let path = Path::new(&path);
            path.starts_with(attempt_dir) || work_mount::own_dir().is_some_and(|own| path.starts_with(own))
        }),
    }
}

/// Whether the path is a link, or leads through one of the user's. A site's link, such as `/scratch`, may be the only
/// name that is the same on all nodes.
fn has_own_link(path: &Path) -> bool {
    let uid = rustix::process::geteuid().as_raw();
    let is_own_link = |part: &Path| {
        part.symlink_metadata().is_ok_and(|meta| meta.is_symlink() && (part == path || meta.uid() == uid))
    };
    path.is_absolute() && path.ancestors().any(is_own_link)
}

fn warn_if_unfinished(listing: Option<Listing>) {
    if let Some(warning) = listing.and_then(|listing| listing.warning()) {
        eprintln!("ares: warning: {warning}");
    }
}

fn warn(warning: &str) -> Outcome {
    if !warning.is_empty() {
        eprintln!("ares: warning: {warning}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Blocks all signals until it is dropped. A handler would make a graceful stop treat this process as one that saves.
struct DeferredSignals(SigSet);

impl DeferredSignals {
    fn new() -> Option<Self> {
        SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK).ok().map(Self)
    }
}

impl Drop for DeferredSignals {
    fn drop(&mut self) {
        let _ = self.0.thread_set_mask();
    }
}

/// Asks the agent for a checkpoint version of a path within the work directory. With `wait`, waits that long for it to
/// become durable. A newer checkpoint of the attempt stands in for this one.
fn request_version(
    log: &CheckpointLog,
    checkpoint: Checkpoint,
    (path, mut listing): (&str, Option<Listing>),
    wait: Option<Duration>,
) -> Result<Response, Failure> {
    let path = if path.is_empty() { "." } else { path };
    let failed = |reason: &str| Response::Failed { message: format!("{path} was not saved: {reason}") };
    // The clock orders the requests of different nodes, but may step back.
    let previous = log.newest().ok().flatten().and_then(|(newest, _)| newest.snapshot).map_or(0, |it| it.sequence);
    let sequence =
        (SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64).max(previous.saturating_add(1));
    let mut newest = Checkpoint { snapshot: Some(VersionRequest { path: path.to_owned(), sequence }), ..checkpoint };
    // The job's stop signal would release the lock, and so cancel the checkpoint version of a finished save.
    let mut deferred = DeferredSignals::new();
    let _lock = match log.request(&newest) {
        Ok(lock) => lock,
        Err(error) => return Ok(failed(&error.to_string())),
    };
    let began = Instant::now();
    let mut heartbeat = (None, began);
    loop {
        let entry = log.newest();
        if let Ok(Some((_, Some(Response::Saved { .. } | Response::Degraded { .. } | Response::Durable { .. })))) =
            entry
        {
            warn_if_unfinished(listing.take());
        }
        match entry {
            Ok(Some((_, Some(Response::Saved { .. })))) if wait.is_some() => {
                drop(deferred.take());
                if Some(began.elapsed()) >= wait {
                    return Err(Failure::new(TIMED_OUT, format!("{path} is saved, but has no second copy yet")));
                }
                heartbeat.1 = Instant::now();
            }
            Ok(Some((_, Some(response)))) => return Ok(response),
            Ok(Some((checkpoint, None))) => newest = checkpoint,
            Ok(None) | Err(_) => {}
        }
        let modified = log.modified().ok();
        if modified != heartbeat.0 {
            heartbeat = (modified, Instant::now());
        } else if heartbeat.1.elapsed() >= AGENT_TIMEOUT {
            let response = failed("the node's agent is not responding");
            if newest.snapshot.is_some() {
                let _ = log.respond(&newest, response.clone()).or_else(|_| log.clear());
            }
            return Ok(response);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits for the response to the newest checkpoint, which may be another rank's by now.
fn await_replication(log: &CheckpointLog, timeout: Duration) -> Result<(), Failure> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        match log.newest() {
            Ok(None | Some((_, Some(Response::Replicated | Response::Durable { .. })))) => return Ok(()),
            Ok(Some((_, Some(Response::Refused { reason, message })))) => return Err(refused(&reason, message)),
            Ok(Some((_, Some(Response::Failed { message })))) => return Err(not_saved(message)),
            // The checkpoint is recorded, so a read error on the agent's disk must not fail the job.
            Ok(Some(_)) | Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
    eprintln!("ares: the checkpoint is recorded on this node; the agent will relay it when the cluster responds.");
    Ok(())
}

fn refused(name: &str, message: String) -> Failure {
    let code = reason::find(name).map_or(tonic::Code::Unknown, |reason| reason.code);
    proto::Error::Refused { reason: name.to_owned(), code, message, retry_after: None, metadata: Default::default() }
        .into()
}

/// The absolute path, since the next attempt may start in another directory. Text that can't be a file's name, such as
/// an address or a number, is recorded as it is.
fn whole(path: String) -> Result<String, Failure> {
    let absolute = std::path::absolute(&path).unwrap_or_default();
    if is_there(&absolute, |_, _| true) {
        return Ok(absolute.to_str().map(str::to_owned).unwrap_or(path));
    }
    if path.contains(':') || !path.contains(['/', '.']) {
        return Ok(path);
    }
    Err(not_found(&absolute))
}

fn not_found(path: &Path) -> Failure {
    Failure::new(NOT_FOUND, format!("{} does not exist: no checkpoint was recorded", path.display()))
        .advise("give the path of the saved file, or a URL such as s3://runs/7")
}

fn is_finished_file(file: &Path, suffix: &str) -> bool {
    file.is_file() && !is_temporary(suffix)
}

/// TensorFlow writes `.tempstate123`. `temp` before a value is a temperature.
fn is_temporary(suffix: &str) -> bool {
    suffix.split(['.', '-', '_']).any(|word| word.starts_with("tmp") || word.starts_with("tempstate"))
        || suffix.split('.').any(|part| part.rsplit(['-', '_']).next() == Some("temp"))
}

/// A URL, or `remote:path` as in rclone and scp, but not a name with a time of day.
fn is_remote(path: &str) -> bool {
    path.split_once(':').is_some_and(|(host, rest)| !host.contains('/') && !rest.starts_with(char::is_numeric))
}

/// A checkpoint may consist of several files that start with its name: `model-7.index`, `model-7.data-0`.
fn is_there(path: &Path, counts: fn(&Path, &str) -> bool) -> bool {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(OsStr::to_str)) else {
        return path.exists();
    };
    let begins = |file: &str| {
        file.strip_prefix(name).is_some_and(|rest| rest.starts_with(['.', '-']) && counts(&dir.join(file), rest))
    };
    let of_several = |file: std::fs::DirEntry| file.file_name().to_str().is_some_and(begins);
    path.exists() || std::fs::read_dir(dir).is_ok_and(|files| files.flatten().any(of_several))
}

/// Follows the symbolic links of an absolute path, whose last component may be only a prefix of file names.
fn resolve(path: &Path) -> PathBuf {
    let by_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize().ok().or_else(by_parent).filter(|_| path.is_absolute()).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn temporary_file_suffixes_are_matched_as_whole_words() {
        assert_eq!([".tmp", ".pt.tmpx8", "-temp.pt", ".index.tempstate12"].map(super::is_temporary), [true; 4]);
        assert_eq!(["-attempt2.pt", "-temp0.7.pt", "-temp_0.7.pt", ".template"].map(super::is_temporary), [false; 4]);
    }

    #[test]
    fn a_checkpoint_path_is_made_absolute_and_must_exist() {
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
