//! `ares gate`: lets the accounts of a machine where people log in call a secure cluster. The kernel names the account behind
//! each connection to the gate's socket, and the gate signs a pass for it with the machine's own key.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use client::connect::calls::read_mode;
use client::connect::gate::{REFUSED, SOCKET};
use client::connect::{runtime, tls};
use client::exit::{FAILURE, Failure, Outcome};
use client::global::Global;
use client::process::signals::{Signals, outlive_log_rotation};
use gpu_agent::agent::host_name;
use gpu_agent::agent::server::authorization::ClusterTime;
use proto::reason::{LOGIN_NEEDED, ROLE_NEEDED};
use proto::server::Quota;
use proto::{Client, Identity, Members, Patience, v1};
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::OwnedSemaphorePermit;
use trust::{ACCOUNT_PASS_TTL_MS, AccessToken, Ca, Holder, Key, Pass, is_permanent_error, socket_owner};

use super::gate_files::{DIR, Kept, failed, file};

/// How long the machine's directory of accounts has to answer.
const ACCOUNT_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Half of tokio's blocking threads, and a quarter of the default open file limit.
const MAX_REQUESTS_PER_ACCOUNT: usize = 256;
const CALL_TIMEOUTS: Patience = Patience { call: Duration::from_secs(5), attempt: Duration::from_secs(2) };
/// How often the gate refreshes cluster time and members, and tests a pass.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The same while no replica answers.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The user of the gate's test pass.
const NO_PERSON: &str = "nobody";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
For the first start, use the command printed by `ares invite --login`. Users on
this host are then identified by their local account, with at most the user
role. To revoke the gate's access, run `ares token revoke NAME`.")]
pub struct Args {
    /// Data directory on this host
    #[arg(long, value_name = "DIR", default_value = DIR)]
    dir: PathBuf,
    /// Socket to listen on; if you change it, users must set ARES_GATE
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    socket: PathBuf,
    /// Name to register this host under when it joins [default: the hostname]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

impl Args {
    pub fn name(&self) -> String {
        self.name.clone().unwrap_or_else(host_name)
    }
}

pub fn run(args: Args, _: Global) -> Outcome {
    let Args { dir, socket, .. } = args;
    let not_joined = || {
        let what = format!("this machine has not joined a cluster: there is no {}", file(&dir).display());
        Failure::new(FAILURE, what)
            .advise("run ares invite --login on a replica's host, then run the command that it prints here")
    };
    let kept = Kept::read(&dir)?.ok_or_else(not_joined)?;
    let (ca, key) = kept.key(&dir)?;
    let (servers, identity) = (kept.servers.clone(), Identity::default().trusting(tls(Some(ca))?));
    let keep = Box::new(move |members: &Members| {
        if let Err(error) = kept.save_servers(&members.servers, &dir) {
            tracing::warn!(%error, "failed to save the replica addresses");
        }
    });
    let client = Client::following(servers, identity.clone(), None, keep).with_patience(CALL_TIMEOUTS);
    let gate = Arc::new(Gate { ca, key, identity, client, time: ClusterTime::default() });
    runtime()?.block_on(async {
        let mut signals = Signals::listen()?;
        outlive_log_rotation(false)?;
        let listener = listen(&socket).map_err(|error| failed(&socket, &error))?;
        tokio::spawn(gate.clone().follow(socket));
        // The socket's file stays after the end: without it users' commands would look for a replica on this machine, where
        // any user could pretend to be one.
        tokio::select! {
            _ = signals.next() => Ok(ExitCode::SUCCESS),
            () = gate.serve(listener) => Ok(ExitCode::SUCCESS),
        }
    })
}

/// Opens the socket to all accounts, replacing a stale one.
fn listen(socket: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = socket.parent().filter(|dir| !dir.exists()) {
        DirBuilder::new().recursive(true).create(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    }
    if std::os::unix::net::UnixStream::connect(socket).is_ok() {
        let what = "another gate is listening there; restart it to use the new invitation: systemctl restart ares-gate";
        return Err(io::Error::new(ErrorKind::AddrInUse, what));
    }
    if fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Whether the cluster accepts this host's passes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PassStatus {
    Believed,
    /// The machine was revoked, or the cluster has another CA.
    Refused,
    Unknown,
}

impl PassStatus {
    fn of(tried: &Result<(), proto::Error>) -> Self {
        match tried {
            Ok(()) => Self::Believed,
            Err(error) if error.reason() == LOGIN_NEEDED.name || is_permanent_error(&error.to_string()) => {
                Self::Refused
            }
            Err(_) => Self::Unknown,
        }
    }
}

struct Gate {
    ca: Ca,
    key: Key,
    /// Without a pass.
    identity: Identity,
    client: Client,
    time: ClusterTime,
}

impl Gate {
    async fn hear(&self) -> Result<(), proto::Error> {
        let status = self.client.status(v1::StatusRequest {}).await?;
        self.time.update(status.now_unix_ms);
        Ok(())
    }

    /// Shows the cluster a pass, as a user's command would.
    async fn try_pass(&self) -> Result<(), proto::Error> {
        self.hear().await?;
        let signed = self.time.now_ms().and_then(|now_ms| self.sign(NO_PERSON, now_ms).ok());
        let Some(pass) = signed else { return Ok(()) };
        let client =
            Client::new(self.client.members(), self.identity.clone().holding(&pass)).with_patience(CALL_TIMEOUTS);
        match client.list_people(v1::ListPeopleRequest { read: read_mode(true) }).await {
            Err(error) if error.reason() != ROLE_NEEDED.name => Err(error),
            _ => Ok(()),
        }
    }

    /// Tracks cluster time (the local clock may be wrong), membership, and whether passes are accepted.
    async fn follow(self: Arc<Self>, socket: PathBuf) {
        let mut known = None;
        loop {
            let tried = self.try_pass().await;
            let standing = PassStatus::of(&tried);
            if known.replace(standing) != Some(standing) {
                tell(&socket, standing, tried.err());
            }
            tokio::time::sleep(if standing == PassStatus::Unknown { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    async fn serve(self: Arc<Self>, listener: UnixListener) {
        let requests = Quota::new(MAX_REQUESTS_PER_ACCOUNT);
        loop {
            match listener.accept().await {
                Ok((caller, _)) => {
                    let permit =
                        caller.peer_cred().ok().and_then(|peer| requests.try_acquire(&peer.uid().to_string(), 1));
                    tokio::spawn(self.clone().answer(caller, permit));
                    // A burst waits in the listen backlog while earlier requests complete.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn answer(self: Arc<Self>, mut caller: UnixStream, permit: Option<OwnedSemaphorePermit>) {
        let pass = match &permit {
            Some(_) => self.pass(&caller).await,
            None => Err(format!("your account has {MAX_REQUESTS_PER_ACCOUNT} pending requests, the limit")),
        };
        let response = pass.unwrap_or_else(|why| format!("{REFUSED}{why}"));
        let line = format!("{} {response}\n", self.client.members().join(","));
        if let Err(error) = caller.write_all(line.as_bytes()).await {
            tracing::debug!(%error, "a command did not wait for its answer");
        }
    }

    /// A pass for the account that opened the connection, or why there is none.
    async fn pass(&self, caller: &UnixStream) -> Result<String, String> {
        let uid = caller.peer_cred().map_err(|error| error.to_string())?.uid();
        let looked = tokio::time::timeout(
            ACCOUNT_LOOKUP_TIMEOUT,
            tokio::task::spawn_blocking(move || socket_owner::account_by_uid(uid)),
        )
        .await;
        let account = looked.ok().and_then(Result::ok).flatten();
        let account = account.ok_or_else(|| format!("cannot find the account with uid {uid} on this host"))?;
        if uid == 0 || account.is_system {
            let name = &account.name;
            return Err(format!("{name} is a system account; this login node authenticates only regular users"));
        }
        if self.time.now_ms().is_none() {
            self.hear().await.map_err(|error| error.to_string())?;
        }
        let now_ms = self.time.now_ms().ok_or("cannot read the cluster's time")?;
        self.sign(&account.name, now_ms).map(|pass| pass.expose())
    }

    fn sign(&self, name: &str, now_ms: i64) -> Result<AccessToken, String> {
        let holder =
            Holder::Account { name: name.to_owned(), ends_unix_ms: now_ms.saturating_add(ACCOUNT_PASS_TTL_MS) };
        Pass::sign(self.ca, &self.key, &holder).map_err(|error| error.to_string())
    }
}

fn tell(socket: &Path, standing: PassStatus, error: Option<proto::Error>) {
    let error = error.map(|error| error.to_string()).unwrap_or_default();
    match standing {
        PassStatus::Believed => {
            tracing::info!(socket = %socket.display(), "authenticating local users");
        }
        PassStatus::Refused => tracing::error!(
            %error,
            "the cluster rejects all users of this host: run ares invite --login on a replica's host, then run \
             the command that it prints here"
        ),
        PassStatus::Unknown => tracing::warn!(%error, "no replica answers"),
    }
}

#[cfg(test)]
mod tests {
    use proto::{Error, Failure};

    use super::*;

    #[test]
    fn gate_distinguishes_a_refused_node_from_an_unreachable_cluster() {
        let refused = |reason| Error::from(Failure::from(proto::error::refusal(reason, "it was shut out")));
        for (error, standing) in [
            (refused(LOGIN_NEEDED), PassStatus::Refused),
            (refused(proto::reason::NO_QUORUM), PassStatus::Unknown),
            (Error::Unreachable(trust::PLAINTEXT.to_owned()), PassStatus::Refused),
            (Error::Unreachable("timed out".to_owned()), PassStatus::Unknown),
        ] {
            assert!(PassStatus::of(&Err(error)) == standing);
        }
    }
}
