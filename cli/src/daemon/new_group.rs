//! What `ares backup restore` and `ares cluster recover` tell about the new group, or why there is none.

use std::path::Path;

use client::commands::cluster::quorum::join_hint;
use client::connect::is_loopback;
use client::exit::{CONFLICT, FAILURE, Failure};
use client::output::humanize::quoted;
use client::output::{self, Format};
use raft_node::backup::{BackupError, Restored, awaits_key};
use raft_node::replica::Peer;
use serde_json::{Value, json};

use super::file_advice;
use super::lifecycle::{CA_KEY, ca_key};

/// What `restore` and `recover` both report about the new directory.
pub fn report(restored: &Restored, dir: &Path) -> Value {
    json!({
        "cluster_id": restored.identity.cluster.to_string(),
        "replica_id": restored.identity.replica.to_string(),
        "generation": restored.generation,
        "held_jobs": restored.held_jobs,
        "needs_confirmation": true,
        "nodes": restored.nodes,
        "dir": dir,
    })
}

pub fn print(report: &Value, format: Format) {
    match format {
        Format::Json | Format::Jsonl => output::json(report),
        Format::Name => println!("{}", report["cluster_id"].as_str().unwrap_or_default()),
        Format::Table => {
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let rows = report.as_object().into_iter().flatten();
            output::table(&["FACT", "VALUE"], rows.map(|(name, value)| vec![name.clone(), text(value)]));
        }
    }
}

/// What to do with the new directory, and what will look strange.
pub fn next_steps(restored: &Restored, dir: &Path, peer: &Peer) -> Vec<String> {
    let first = awaits_key(dir).then(|| format!("First of all, {}.", ca_key(dir)));
    let is_secure = first.is_some() || dir.join(CA_KEY).exists();
    let mut lines: Vec<String> = first.into_iter().collect();
    lines.push(start(dir, peer, is_secure));
    lines.push(match restored.is_opened {
        true => format!(
            "The cluster is open now, and agents will not reconnect automatically: on each node, delete \
             certificate.json in the agent's directory, and start the agent with --server {}, --insecure and the \
             join token from DIR/env.",
            restored.peer.api_addr
        ),
        false => agents(&restored.peer.api_addr, restored.keeps_token),
    });
    if !is_secure && !restored.is_opened {
        lines.push(
            "If the cluster became secure after this backup was made, delete certificate.json in each agent's \
             directory, and restart the agent with --server, --insecure and the join token from DIR/env."
                .to_owned(),
        );
    }
    lines.push(
        "No job starts until you run ares backup confirm. Do that once every node is connected or off, including those \
         that joined after the backup."
            .to_owned(),
    );
    if is_secure {
        lines.push(
            "Until then, users and tokens are refused. Run it as root on the replica's host: it lists those that it \
             would admit again."
                .to_owned(),
        );
    }
    lines.push(format!("Add more replicas, each with an empty directory: {}.", join_hint(is_secure)));
    lines.push(format!(
        "New job IDs start at {}, because the old cluster may have assigned lower ones.",
        restored.next_job
    ));
    lines
}

/// The command that starts the new replica. Beyond loopback it needs `--insecure`, unless the cluster is secure.
fn start(dir: &Path, peer: &Peer, is_secure: bool) -> String {
    let is_local = is_loopback(&peer.api_addr) && is_loopback(&peer.peer_addr);
    let insecure = if is_local || is_secure { "" } else { " --insecure" };
    format!("Start it with: ares server --dir {}{insecure}", quoted([&*dir.to_string_lossy()]))
}

/// How agents of the old cluster reach the new one.
fn agents(addr: &str, keeps_token: bool) -> String {
    if keeps_token {
        return format!("Agents that know {addr} reconnect automatically; restart the others with --server {addr}.");
    }
    format!(
        "This backup has no join token. If you pass the old one with --join-token, agents that know {addr} \
         reconnect automatically. Otherwise a new token is written to DIR/env, and each agent must be restarted \
         with it."
    )
}

/// Advice for files that this user may not read, or a directory that it may not write to.
pub const DENIED: &str = "another user owns it: run the command as that user, with sudo -u USER";

/// What to type if the error is about this replica's directory, and the files there can't be used.
pub fn advice_for_dir(error: &(dyn std::error::Error + 'static), dir: &Path) -> Option<String> {
    let message = error.to_string();
    let name = dir.to_string_lossy();
    let names_dir = message.starts_with(&*name) || message.contains(&format!(" {name}/"));
    if names_dir { file_advice::advice(dir, error) } else { None }
}

/// The failure of a restore into this directory.
pub fn failure_in_dir(error: BackupError, dir: &Path) -> Failure {
    match advice_for_dir(&error, dir) {
        Some(advice) => failure(error).advise(advice),
        None => failure(error),
    }
}

pub fn failure(error: BackupError) -> Failure {
    let message = error.to_string();
    let code = match &error {
        BackupError::Exists(_) | BackupError::InUse { .. } | BackupError::Identity(_) | BackupError::Refused(_) => {
            CONFLICT
        }
        _ => FAILURE,
    };
    let advice = match &error {
        _ if file_advice::is_denied(&error) => DENIED,
        _ if file_advice::is_too_large(&error) => file_advice::TOO_LARGE,
        BackupError::Storage(error) if error.is_system_error() => "",
        BackupError::Storage(_) | BackupError::Invalid(_) => "use another backup; this one was not modified",
        BackupError::Broken(_) => "try again, perhaps from another replica; no file was written",
        BackupError::NoRoom { .. } => "free some space, or keep the backups on another disk",
        _ => "",
    };
    let failure = Failure::new(code, message).advise(advice);
    match error {
        BackupError::NoRoom { .. } => Failure { reason: proto::reason::DISK_FULL.name.to_owned(), ..failure },
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_another_user_get_ownership_advice() {
        let source = std::io::ErrorKind::PermissionDenied.into();
        let failure = failure_in_dir(BackupError::Io { doing: "read", path: "/copy".into(), source }, Path::new("/d"));
        assert_eq!(
            (failure.message.as_str(), failure.advice.as_str()),
            ("/copy: cannot read: permission denied", DENIED)
        );
    }

    #[test]
    fn a_file_too_large_error_gets_size_limit_advice() {
        let source = std::io::Error::from_raw_os_error(27);
        let failure = failure(BackupError::Io { doing: "write", path: "/copy".into(), source });
        assert_eq!(failure.advice, file_advice::TOO_LARGE);
    }

    #[test]
    fn suggested_start_command_adds_insecure_for_non_loopback_addresses() {
        let line = |api: &str, peer: &str| {
            start(Path::new("/d"), &Peer { api_addr: api.to_owned(), peer_addr: peer.to_owned() }, false)
        };
        assert_eq!(line("127.0.0.1:7401", "[::1]:7400"), "Start it with: ares server --dir /d");
        for (api, peer) in [("10.77.0.11:7401", "127.0.0.1:7400"), ("localhost:7401", "gpu1:7400")] {
            assert_eq!(line(api, peer), "Start it with: ares server --dir /d --insecure");
        }
    }
}
