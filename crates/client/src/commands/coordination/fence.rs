//! `ares fence`: protects files, directories and steps of a script from older attempts. It needs no replica: the
//! highest token is recorded beside the target.

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use job_runtime::fenced_files::{Error, Target, TargetLock, remove};
use job_runtime::huge_pages;
use serde_json::json;

use crate::exit::{CONFLICT, FAILURE, Failure, NOT_FOUND, Outcome, TIMED_OUT};
use crate::global::Global;
use crate::output::{self, Format};
use crate::values::duration_ms;

/// Tells the command of `publish` where to create the new file or directory.
const NEW: &str = "ARES_PUBLISH_PATH";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each attempt of a job has a fencing token in ARES_FENCING_TOKEN, and later
attempts have higher tokens. The highest token used on PATH is synced to disk in
.NAME.fence next to it (for a mount point, in .fence inside it). A command with
a lower token changes nothing and exits with 5.

All attempts must see the same PATH, on a file system where flock(2) works
across its nodes (local disks, NFS, Lustre with -o flock). Otherwise, only
attempts on the same node exclude each other. Use each PATH for one job, or for
jobs in one cluster that run one after another.")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Run a command with exclusive access to PATH, unless a newer attempt has used it
    Run {
        #[command(flatten)]
        fence: Fence,
        /// Command to run, and its arguments; it replaces this process
        #[arg(last = true, required = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Run a command that writes to $ARES_PUBLISH_PATH, then atomically move the result to PATH, unless a newer attempt
    /// has used it
    Publish {
        #[command(flatten)]
        fence: Fence,
        /// Publish this file or directory instead of running a command; must be on the same file system
        #[arg(long, value_name = "PATH", conflicts_with = "command")]
        from: Option<PathBuf>,
        /// Command to run, and its arguments
        #[arg(last = true, required_unless_present = "from", value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Exit with 5 if a newer attempt has used PATH; changes nothing
    Check {
        #[command(flatten)]
        fence: Fence,
    },
    /// Print the highest token recorded for PATH
    Show {
        /// Protected file or directory
        path: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Fence {
    /// File or directory to protect; only its parent must exist
    path: PathBuf,
    /// Fencing token of this attempt
    #[arg(long, env = "ARES_FENCING_TOKEN", hide_env_values = true, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    token: u64,
    /// Maximum time to wait while another command holds PATH [default: no limit]
    #[arg(long, value_name = "TIME")]
    wait: Option<String>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Run { fence, command } => step(&fence, &command),
        Verb::Publish { fence, from: Some(from), .. } => publish(&fence, &from),
        Verb::Publish { fence, from: None, command } => make_and_publish(&fence, &command),
        Verb::Check { fence } => {
            fence.target()?.check(fence.token)?;
            Ok(ExitCode::SUCCESS)
        }
        Verb::Show { path } => show(&path, global.output),
    }
}

impl Fence {
    fn target(&self) -> Result<Target, Failure> {
        Ok(Target::at(&self.path)?)
    }

    fn admit(&self) -> Result<TargetLock, Failure> {
        let wait = self.wait.as_deref().map(|text| duration_ms("--wait", text)).transpose()?;
        Ok(self.target()?.admit(self.token, wait.map(Duration::from_millis))?)
    }
}

/// The command inherits the lock, which is held until the last of its processes closes it.
fn step(fence: &Fence, command: &[String]) -> Outcome {
    let held = fence.admit()?;
    rustix::io::fcntl_setfd(held.as_fd(), rustix::io::FdFlags::empty()).map_err(std::io::Error::from)?;
    let error = huge_pages::command(&command[0]).args(&command[1..]).exec();
    Err(not_started(&command[0], &error))
}

fn publish(fence: &Fence, new: &Path) -> Outcome {
    if new.symlink_metadata().is_err() {
        return Err(Failure::new(NOT_FOUND, format!("cannot publish {}: it does not exist", new.display())));
    }
    fence.target()?.check_replaceable()?;
    fence.admit()?.publish(new)?;
    Ok(ExitCode::SUCCESS)
}

/// The lock is not held while the command runs, so a later attempt need not wait; this attempt is then refused at the
/// end.
fn make_and_publish(fence: &Fence, command: &[String]) -> Outcome {
    fence.target()?.check_replaceable()?;
    drop(fence.admit()?);
    let new = fence.target()?.staging(fence.token);
    remove(&new)?;
    let outcome = make(fence, &new, command);
    let outcome = outcome.and_then(|code| if code == 0 { publish(fence, &new) } else { Ok(code.into()) });
    if outcome.as_ref().is_ok_and(|code| *code != ExitCode::SUCCESS) || outcome.is_err() {
        // An unpublished result must not stay behind.
        remove(&new)?;
    }
    outcome
}

fn make(fence: &Fence, new: &Path, command: &[String]) -> Result<u8, Failure> {
    let status = huge_pages::command(&command[0]).args(&command[1..]).env(NEW, new).status();
    let status = status.map_err(|error| not_started(&command[0], &error))?;
    // A later attempt removes this attempt's unfinished result, which makes the command fail. The later attempt is then
    // the error to report.
    fence.target()?.check(fence.token)?;
    use std::os::unix::process::ExitStatusExt;
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    if code == 0 && new.symlink_metadata().is_err() {
        return Err(Failure::new(FAILURE, format!("the command created nothing at ${NEW}: {}", new.display()))
            .advise("the command must write a file or directory at that path"));
    }
    Ok((code & 0xff) as u8)
}

fn not_started(program: &str, error: &std::io::Error) -> Failure {
    Failure::new(NOT_FOUND, format!("{program}: {error}"))
}

fn show(path: &Path, format: Format) -> Outcome {
    let target = Target::at(path)?;
    let highest = target.highest()?;
    match (format, highest) {
        (Format::Table | Format::Name, Some(token)) => println!("{token}"),
        (Format::Table | Format::Name, None) => println!("no token yet"),
        _ => output::json(&json!({
            "path": target.path(),
            "record": target.record_path(),
            "token": highest.map(|token| token.to_string()),
        })),
    }
    Ok(ExitCode::SUCCESS)
}

/// The advice if access was denied to what belongs to another user than `own`, as when an earlier attempt made it on a node
/// where the same account has another id.
fn of_another_user(error: &Error, own: u32) -> Option<String> {
    let Error::Io { path, source } = error else { return None };
    let meta = path.symlink_metadata().ok().filter(|_| source.kind() == std::io::ErrorKind::PermissionDenied)?;
    let is_record = meta.is_file() && path.to_string_lossy().ends_with(".fence");
    let of_record = match is_record {
        true => {
            ", or make this file writable for both (chmod). Do not delete it: older attempts could then write again"
        }
        false => "",
    };
    (meta.uid() != own).then(|| {
        format!(
            "it is owned by UID {}, but this attempt runs as UID {own}: give the job's account the same UID on all \
             nodes{of_record}",
            meta.uid()
        )
    })
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        if let Some(advice) = of_another_user(&error, rustix::process::geteuid().as_raw()) {
            return Failure::new(FAILURE, error.to_string()).advise(advice);
        }
        let (code, advice) = match &error {
            Error::Stale { .. } => (CONFLICT, "stop this attempt: a newer one has replaced it"),
            Error::Locked { .. } => {
                (TIMED_OUT, "another attempt is still writing there; wait longer, or without a timeout")
            }
            Error::Damaged { .. } => (CONFLICT, ""),
            Error::BadTarget { .. } => (crate::exit::USAGE, "specify the file or directory that the attempts share"),
            Error::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
                (FAILURE, "free some disk space there")
            }
            Error::Io { .. } => (FAILURE, "its directory must exist, and be writable for this user"),
        };
        let reason = if matches!(error, Error::Stale { .. }) { proto::reason::TOKEN_STALE.name } else { "" };
        Failure { reason: reason.to_owned(), ..Failure::new(code, error.to_string()).advise(advice) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_for_another_users_record_names_both_uids() {
        let dir = tempfile::tempdir().expect("a directory");
        let target = Target::at(&dir.path().join("model")).expect("a target");
        let denied = Error::Io { path: target.record_path(), source: std::io::ErrorKind::PermissionDenied.into() };
        let owner = rustix::process::geteuid().as_raw();
        assert_eq!(of_another_user(&denied, owner + 1), None, "without the file its directory is the cause");
        drop(target.admit(5, None).expect("admitted"));
        assert_eq!(of_another_user(&denied, owner), None);
        let advice = of_another_user(&denied, owner + 1).expect("advice");
        assert!(advice.contains(&format!("UID {owner}, but this attempt runs as UID {}", owner + 1)), "{advice}");
        assert!(advice.contains("Do not delete it"), "{advice}");
    }
}
