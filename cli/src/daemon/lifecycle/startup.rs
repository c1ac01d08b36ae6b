//! What replicas, agents and gates share: startup errors with advice, and restarting the process.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use client::exit::{CONFLICT, FAILURE, Failure, USAGE};
use client::output::humanize::quoted;
use gpu_agent::sys::descriptors;
use job_runtime::own_binary;
use raft_node::backup::awaits_key;
use raft_node::data_dir::identity::IdentityError;
use raft_node::replica::StartError;
use raft_node::server::ServerError;

use crate::daemon::file_advice;

/// In a replica's directory: the key of a secure cluster's CA.
pub const CA_KEY: &str = "ca.key";

/// The machine's key while it joins. An invitation is for one key alone, so a join that failed half-way can be repeated
/// in the same directory.
pub const INVITED: &str = ".invited";

/// Why the replica in this directory does not run, with advice.
pub fn replica_failure(error: ServerError, dir: &Path) -> Failure {
    let lacks_key = matches!(error, ServerError::Start(StartError::Key { .. }));
    let advice = file_advice::advice(dir, &error);
    let failure = failure(error);
    match advice.or_else(|| lacks_key.then(|| ca_key(dir))) {
        Some(advice) => failure.advise(advice),
        None => failure,
    }
}

/// Why the replica does not run, with advice.
fn failure(error: ServerError) -> Failure {
    use ServerError::Start;
    let code = match &error {
        // A join that was refused or not answered gets the same exit code as any other call.
        Start(StartError::Join { source, .. }) => Failure::from(proto::Error::clone(source)).code,
        Start(StartError::Identity(IdentityError::Io { .. } | IdentityError::Damaged { .. })) => FAILURE,
        Start(StartError::Identity(_) | StartError::Floor(_)) => CONFLICT,
        Start(StartError::Twice { .. } | StartError::Removed { .. }) => CONFLICT,
        _ => FAILURE,
    };
    let advice = error.advice();
    Failure::new(code, error.to_string()).advise(advice)
}

/// How a replica of a secure cluster gets the lost key of its CA, or goes on without.
pub fn ca_key(dir: &Path) -> String {
    let typed = |path: &Path| quoted([&*path.to_string_lossy()]);
    match awaits_key(dir) {
        true => format!(
            "copy the CA key from any old replica's directory (cp OLD_DIR/{CA_KEY} {}); if all copies are lost, \
             restore again with --open to get an open cluster",
            typed(&dir.join(CA_KEY))
        ),
        false => format!(
            "if no replica has it any more, ares cluster recover --from-survivor {} --open recovers it as an \
             open cluster",
            typed(dir)
        ),
    }
}

/// The exit code of an agent that failed.
pub fn agent_code(error: &gpu_agent::Error) -> u8 {
    use gpu_agent::Error;
    use gpu_agent::agent::leader_client::identity::Error::{InUse, OtherCluster, Replicas};
    match error {
        Error::Refused(refusal) => Failure::from(refusal.clone()).code,
        Error::Exposed { .. } | Error::Rights(_) | Error::Gpus(_) => USAGE,
        Error::Identity(InUse(_) | OtherCluster { .. } | Replicas(_)) | Error::Shared(_) | Error::Unseen(_) => CONFLICT,
        _ => FAILURE,
    }
}

/// The failure of an agent, with advice.
pub fn agent_failure(error: gpu_agent::Error, dir: &Path) -> Failure {
    let code = agent_code(&error);
    let text = error.to_string();
    match error {
        gpu_agent::Error::Refused(refusal) => Failure { message: text, ..Failure::from(refusal) },
        _ => Failure::new(code, &text).advise(file_advice::advice(dir, &error).unwrap_or_default()),
    }
}

/// Forgets the key of a machine that has joined.
pub fn admitted(dir: &Path) {
    let _ = fs::remove_file(dir.join(INVITED));
}

/// The command with which a daemon replaces this process: the installed binary, so that a restart completes an upgrade.
pub fn successor() -> Command {
    let installed = own_binary::installed_path().unwrap_or_default();
    if runs(&installed) {
        return Command::new(installed);
    }
    eprintln!("{} is missing or cannot be executed; restarting the running binary instead.", installed.display());
    own_binary::command()
}

/// Whether the file is a working Ares binary. An interrupted upgrade may leave it empty or truncated.
fn runs(program: &Path) -> bool {
    let output = Command::new(program).arg0("ares").arg("--version").output();
    output.is_ok_and(|output| output.status.success() && output.stdout.starts_with(b"ares "))
}

/// Re-executes this program with `args` and extra `variables`. Returns only on failure.
pub fn start_again(args: impl IntoIterator<Item = OsString>, variables: &[(&str, &Path)]) -> Failure {
    // A new agent records the limit for its ranks, and goes on holding what this one was given.
    descriptors::restore();
    let error = successor().args(args).envs(variables.iter().copied()).exec();
    Failure::new(FAILURE, format!("failed to restart ares: {error}")).advise("run the same command again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_empty_executable_is_not_runnable() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("ares");
        assert!(!runs(&path));
        fs::write(&path, "").expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("its own");
        assert!(!runs(&path));
    }
}
