//! The files that clients and agents need: the join token of the cluster, and `env`, which also names the members.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use proto::Secret;
use trust::AllowedAccounts;

use super::address_monitor::{self, Port};
use super::addresses::{Addresses, last_addresses, write_addresses, write_private};
use super::options::{Mode, Options, ServerError};
use crate::api;
use crate::auth::ca_key::ENV_CA;
use crate::data_dir::metadata_files::{ACCOUNTS_FILE, CA_FILE, ENV_FILE, TOKEN_FILE};
use crate::replica::Replica;

/// How often the `env` file is compared with the group's members.
const MEMBERS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed write of `env`. It is long because each failure is logged.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The old group's join token, in a backup and in a directory restored from it. It stays valid unless another one is
/// given.
const OLD_TOKEN_FILE: &str = "old-join-token";
const SERVICE_URL_FILE: &str = "service-url";
const ENV_TOKEN: &str = "export ARES_JOIN_TOKEN=";

/// Saves the cluster's join token in a backup.
pub(crate) fn keep_old_token(backup: &Path, token: &Secret) -> Result<(), ServerError> {
    if token.is_empty() { Ok(()) } else { write_private(&backup.join(OLD_TOKEN_FILE), token.expose().as_bytes()) }
}

/// Copies the old join token from a backup into the restored directory. Returns whether there was one.
pub(crate) fn hand_down_token(backup: &Path, dir: &Path) -> Result<bool, ServerError> {
    let token = read_token(backup, OLD_TOKEN_FILE)?.unwrap_or_default();
    keep_old_token(dir, &token)?;
    Ok(!token.is_empty())
}

/// Gives the replica in `to` the join token and the addresses of the one in `from`, so that clients and agents find it
/// in its place.
pub(crate) fn inherit(from: &Path, to: &Path) -> Result<(), ServerError> {
    if let Some(token) = read_token(from, TOKEN_FILE)? {
        keep_old_token(to, &token)?;
    }
    save_accounts(to, saved_accounts(from)?.as_ref())?;
    last_addresses(from)?.map_or(Ok(()), |addresses| write_addresses(to, &addresses))
}

/// The last value of `--allow-accounts`, so that a restart without the option does not open the replica.
pub(super) fn saved_accounts(dir: &Path) -> Result<Option<AllowedAccounts>, ServerError> {
    let path = dir.join(ACCOUNTS_FILE);
    // Later steps of the start explain a directory that is unusable.
    if !path.exists() {
        return Ok(None);
    }
    let text = fs::read_to_string(&path).map_err(|error| ServerError::file(&path, error))?;
    text.parse().map(Some).map_err(|error: String| ServerError::file(&path, error))
}

pub(super) fn save_accounts(dir: &Path, accounts: Option<&AllowedAccounts>) -> Result<(), ServerError> {
    accounts.map_or(Ok(()), |accounts| write_private(&dir.join(ACCOUNTS_FILE), format!("{accounts}\n").as_bytes()))
}

pub(super) fn save_service_url(dir: &Path, url: Option<&str>) -> Result<(), ServerError> {
    let path = dir.join(SERVICE_URL_FILE);
    match url {
        Some(url) => write_private(&path, format!("{url}\n").as_bytes()),
        None if path.exists() => fs::remove_file(&path).map_err(|error| ServerError::file(&path, error)),
        None => Ok(()),
    }
}

/// The join token: the directory's own, or else the given one. Without both, the cluster is new or the token file was
/// lost: then `env` may still have the token, or `old-join-token` that of the old group; otherwise a new one is drawn.
pub(super) fn find_token(options: &Options) -> Result<Secret, ServerError> {
    let env = fs::read_to_string(options.dir.join(ENV_FILE)).unwrap_or_default();
    let named = env.lines().find_map(|line| line.strip_prefix(ENV_TOKEN)).filter(|named| !named.is_empty());
    let named = named.filter(|_| options.mode != Mode::Bootstrap);
    match (read_token(&options.dir, TOKEN_FILE)?, named) {
        (Some(kept), Some(named)) if kept.is_empty() => {
            tracing::warn!("the file join-token is empty, perhaps after a full disk: using the token in the env file");
            return Ok(named.into());
        }
        (Some(kept), _) => {
            if kept.is_empty() {
                tracing::warn!(
                    "the cluster's join token is empty, so any machine can join: write one into DIR/join-token of each replica, and \
                     start them again"
                );
            }
            return Ok(kept);
        }
        (None, _) => {}
    }
    if let Some(given) = options.join_token.clone().filter(|given| !given.is_empty()) {
        if read_token(&options.dir, OLD_TOKEN_FILE)?.is_some_and(|old| old.expose() != given.expose()) {
            tracing::warn!(
                "--join-token or ARES_JOIN_TOKEN replaces the backup's join token, so agents that have the old \
                 one are refused: to undo that, copy DIR/old-join-token to DIR/join-token and restart"
            );
        }
        return Ok(given);
    }
    match named {
        Some(named) => Ok(named.into()),
        None => Ok(read_token(&options.dir, OLD_TOKEN_FILE)?.unwrap_or_else(new_token)),
    }
}

fn read_token(dir: &Path, file: &str) -> Result<Option<Secret>, ServerError> {
    let path = dir.join(file);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text.trim().into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServerError::file(&path, error)),
    }
}

/// A new token: 128 random bits in hex.
fn new_token() -> Secret {
    format!("{:032x}", rand::random::<u128>()).into()
}

/// Writes the files that clients, agents and the next start need.
pub(super) fn keep_files(
    dir: &Path,
    replica: &Replica,
    (clients, replicas): (&Port, &Port),
    token: &Secret,
) -> Result<(), ServerError> {
    let peer = replica.peer();
    let advertised = Some(clients.is_advertised || replicas.is_advertised);
    write_private(&dir.join(TOKEN_FILE), token.expose().as_bytes())?;
    write_addresses(dir, &Addresses::new(&peer, &clients.listens, &replicas.listens, advertised))?;
    keep_ca(dir, replica)?;
    let path = dir.join(ENV_FILE);
    let kept = fs::read_to_string(&path).unwrap_or_default();
    // The file may name more members than this replica knows at its start, so its list stays if it begins with this
    // replica. The join token and the CA change with a key rotation, and must be current before the API answers.
    let is_own = env_servers(&kept).next() == Some(&peer.api_addr);
    let members: Vec<String> = env_servers(&kept).filter(|_| is_own).map(str::to_owned).collect();
    let current = env(replica, token, &members);
    if current == kept { Ok(()) } else { write_private(&path, current.as_bytes()) }
}

/// Writes a secure cluster's CA certificate, for third-party clients. Key rotation restarts the replica, which keeps
/// the file current.
fn keep_ca(dir: &Path, replica: &Replica) -> Result<(), ServerError> {
    match replica.authority().filter(|_| replica.is_secure()) {
        Some(authority) => write_private(&dir.join(CA_FILE), authority.pem().as_bytes()),
        None => Ok(()),
    }
}

/// The text of `env`, with this replica first in the list of servers.
fn env(replica: &Replica, token: &Secret, members: &[String]) -> String {
    let own = &replica.peer().api_addr;
    let servers: Vec<&str> =
        std::iter::once(own).chain(members.iter().filter(|server| *server != own)).map(String::as_str).collect();
    let (servers, cluster, token) = (servers.join(","), replica.cluster(), token.expose());
    // Empty in an open cluster, for a shell that read the file of a secure one before.
    let ca = replica.tls().filter(|_| replica.is_secure()).map(|tls| tls.ca().to_string()).unwrap_or_default();
    format!("export ARES_SERVER={servers}\nexport ARES_CLUSTER={cluster}\n{ENV_TOKEN}{token}\n{ENV_CA}{ca}\n")
}

fn env_servers(env: &str) -> impl Iterator<Item = &str> {
    env.lines().find_map(|line| line.strip_prefix("export ARES_SERVER=")).unwrap_or_default().split(',')
}

/// Updates the directory's files when the machine's address changes, for the next start.
pub(super) async fn follow_addresses(dir: PathBuf, replica: Replica, (clients, replicas): (Port, Port), token: Secret) {
    let keep = || {
        if let Err(error) = keep_files(&dir, &replica, (&clients, &replicas), &token) {
            tracing::warn!(%error, "failed to save the new address");
        }
    };
    address_monitor::follow(&replica, &clients, &replicas, keep).await;
}

/// Updates `env` when the group's members change.
pub(super) async fn follow_members(dir: PathBuf, replica: Replica, token: Secret) {
    let mut written = None;
    loop {
        tokio::time::sleep(MEMBERS_POLL_INTERVAL).await;
        let Some(members) =
            api::server::response_headers::members(&replica).filter(|members| written.as_ref() != Some(members))
        else {
            continue;
        };
        match write_private(&dir.join(ENV_FILE), env(&replica, &token, &members.servers).as_bytes()) {
            Ok(()) => written = Some(members),
            Err(error) => {
                tracing::warn!(%error, "failed to update the env file for clients and agents");
                tokio::time::sleep(WRITE_RETRY_DELAY).await;
            }
        }
    }
}
