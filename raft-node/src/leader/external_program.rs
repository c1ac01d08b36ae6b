//! Runs a program that the operator has configured, with a timeout and without a shell.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

/// Kills the program and its children unless it has exited.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The child has a PID only until it is reaped, so the process group ID cannot have been reused.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Dropping the future kills the program. Its stderr is the replica's.
pub(super) async fn run(mut command: Command, input: &[u8], timeout: Duration) -> Result<(), String> {
    // The replica's variables may hold the cluster's secrets.
    let names = std::env::vars_os().map(|(name, _)| name);
    for name in names.filter(|name| name.as_encoded_bytes().starts_with(b"ARES_") || name == "NOTIFY_SOCKET") {
        command.env_remove(name);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
    let mut group = ProcessGroup(command.spawn().map_err(|error| error.to_string())?);
    let ended = async {
        if let Some(mut stdin) = group.0.stdin.take() {
            // Ignore write errors, since the program need not read its input.
            let _ = stdin.write_all(input).await;
        }
        group.0.wait().await
    };
    match tokio::time::timeout(timeout, ended).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("the program ended with {status}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("the program was killed after {} s", timeout.as_secs())),
    }
}
