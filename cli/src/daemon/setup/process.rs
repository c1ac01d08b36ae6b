//! The programs that setup runs: systemctl, and `ares` itself under other accounts.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use client::exit::{FAILURE, Failure};
use gpu_agent::agent::launch::accounts::look_up;
use gpu_agent::ipc::record::User;
use job_runtime::own_binary;
use serde::de::DeserializeOwned;

use super::STEP_TIMEOUT;

pub fn account(name: &str) -> Result<User, Failure> {
    look_up(name)?.ok_or_else(|| Failure::usage(format!("there is no user {name:?} on this machine")))
}

/// This program, without the caller's settings and tokens, which may be another cluster's.
pub fn ares(user: Option<&User>) -> Command {
    let mut command = own_binary::command();
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").current_dir("/").stdin(Stdio::null());
    command.env("ARES_TOKEN", "").env("ARES_TIMEOUT", STEP_TIMEOUT.as_secs().to_string());
    if let Some(user) = user {
        command.uid(user.uid).gid(user.gid);
    }
    command
}

/// Returns a command's output, or its error message.
pub fn capture(command: &mut Command) -> Result<String, Failure> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(|error| Failure::new(FAILURE, format!("cannot run {program}: {error}")))?;
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        "" => Err(Failure::new(FAILURE, format!("{program}: {}", output.status))),
        message => Err(Failure::new(FAILURE, message.trim_start_matches("ares: "))),
    }
}

/// Runs an `ares` command, and parses its JSON.
pub fn query<T: DeserializeOwned>(command: &mut Command) -> Result<T, Failure> {
    let output = capture(command.arg("--output=json"))?;
    serde_json::from_str(&output).map_err(|error| Failure::new(FAILURE, format!("invalid JSON from ares: {error}")))
}

/// Enables and starts a service. One that is running restarts only if its configuration `has_changed`.
pub fn enable(unit: &str, has_changed: bool) -> Result<(), Failure> {
    eprintln!("Enabling {unit}.service.");
    for verb in ["enable", if has_changed { "restart" } else { "start" }] {
        capture(Command::new("systemctl").args(["--no-ask-password", verb, unit]))?;
    }
    Ok(())
}

/// Enables and starts the backup timer, unless the site has masked it to take backups in another way.
pub fn schedule_backups() -> Result<(), Failure> {
    const TIMER: &str = "ares-backup.timer";
    let state = capture(Command::new("systemctl").args(["show", "--value", "--property=UnitFileState", TIMER]))?;
    if state.starts_with("masked") {
        eprintln!("Warning: {TIMER} is masked, so no backups are scheduled.");
        return Ok(());
    }
    eprintln!("Enabling {TIMER}, which saves a backup every night.");
    capture(Command::new("systemctl").args(["--no-ask-password", "enable", "--now", TIMER])).map(drop)
}
