//! The server process: runs a replica, its API and the leader's loops, and shuts them down gracefully.

pub(crate) mod address_monitor;
mod addresses;
mod client_files;
mod options;

use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use proto::{Secret, names};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinHandle, JoinSet};
use trust::AllowedAccounts;

use crate::api::{self, Api, ServerHandle, ServiceListener};
use crate::auth::{ca_key, key_rotation, rbac};
use crate::data_dir::identity::{ClusterId, DataDir, Identity, IdentityError};
use crate::data_dir::metadata_files::{self, TOKEN_FILE};
use crate::leader::{self, LeaderHandle};
use crate::raft::transport::peer_discovery;
use crate::replica::{self, Replica, StartError};
use crate::startup::options::unencrypted;
use address_monitor::Port;
use addresses::{
    Addresses, DEFAULT_LISTEN, DEFAULT_PEER_LISTEN, ListenAddress, last_addresses, noted_addresses,
    reject_loopback_join,
};
use client_files::{find_token, follow_addresses, follow_members, keep_files, save_accounts, saved_accounts};

pub(crate) use addresses::{advertised_addresses, last_peer, note_addresses};
pub(crate) use client_files::{hand_down_token, inherit, keep_old_token};
pub use options::{Access, Mode, Options, ServerError};

/// How long requests in flight may take during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a replica shut down gracefully.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    Stopped,
    /// The replica must restart to use new keys.
    ForKeys,
}

/// A running replica with its API.
pub struct Running {
    pub replica: Replica,
    pub join_token: Secret,
    /// Where clients reach the replica.
    pub api_addr: String,
    /// The base URL of services, if the replica listens for them.
    pub service_url: Option<String>,
    served: ServerHandle,
    leader: JoinHandle<()>,
    /// Tasks that end with the replica.
    tasks: JoinSet<()>,
}

/// Starts the replica and its API. Returns once calls are answered, which may be before there is a leader.
///
/// The crate's entry points return boxed futures: the body of an `async fn` is compiled in each crate that awaits it.
pub fn start(options: Options) -> BoxFuture<'static, Result<Running, ServerError>> {
    Box::pin(start_services(options))
}

async fn start_services(mut options: Options) -> Result<Running, ServerError> {
    let last = last_addresses(&options.dir)?
        .or_else(|| addresses::interrupted_first_start(&options.dir))
        .or_else(|| noted_addresses(&options.dir));
    key_rotation::finish_interrupted(&options.dir).map_err(|error| ServerError::file(&options.dir, error))?;
    let (api_last, peer_last) = last.as_ref().map(Addresses::both).unzip();
    let advertise = options.advertise.as_ref();
    let api_place = ListenAddress::find(options.listen.as_ref(), advertise, api_last, DEFAULT_LISTEN);
    let peer_place = ListenAddress::find(options.peer_listen.as_ref(), advertise, peer_last, DEFAULT_PEER_LISTEN);
    if options.mode == Mode::Bootstrap && !options.insecure && !options.secure {
        options.secure = is_beyond_loopback(&api_place.listen).await || is_beyond_loopback(&peer_place.listen).await;
    }
    if options.access.site.certificate.is_some() && !options.is_secure() {
        return Err(ServerError::listen(&api_place.listen, &"--tls-cert needs a secure cluster, and this one is open"));
    }
    let mut chosen_accounts = match options.access.accounts.take() {
        Some(given) => Some(given),
        None => saved_accounts(&options.dir)?,
    };
    let default_accounts = AllowedAccounts::by_default(options.is_secure(), options.insecure);
    // Replicas become secure one by one. One that then admitted everybody would relay strangers' requests to a leader that
    // still believes any name, so a private replica stays private.
    if default_accounts == AllowedAccounts::OWN && options.dir.join(ca_key::NEXT).exists() {
        chosen_accounts.get_or_insert(AllowedAccounts::OWN);
    }
    options.access.accounts = Some(chosen_accounts.clone().unwrap_or(default_accounts));
    let bound = bind(&api_place.listen, &options).await;
    let (listener, listen_api) = bound.map_err(|error| unless_in_use(&options.dir, error))?;
    let api_addr = api_place.advertised(&listen_api);
    let service_socket = match &options.access.service_listen {
        Some(listen) => Some(bind(listen, &options).await?),
        None => None,
    };
    let (service_socket, listen_services) = service_socket.unzip();
    let service_addr = options.access.service_listen.as_ref().zip(listen_services.as_ref()).map(|(given, bound)| {
        addresses::service_address((given, bound), (&api_place, &listen_api), &options.access.site)
    });
    if let Mode::Join(through) = &options.mode {
        reject_loopback_join(&api_place, &api_addr, through).await?;
        reject_loopback_join(&peer_place, &peer_place.advertised(&peer_place.listen), through).await?;
    }
    let token = find_token(&options)?;
    if options.mode != Mode::Resume {
        addresses::begin_first_start(&options.dir, &api_place, &peer_place)?;
    }
    let replica = start_replica(&options, &peer_place, (&api_addr, service_addr.as_ref()), &token).await?;
    let clients = Port { listens: listen_api, is_advertised: api_place.host.is_some() };
    let replicas = Port { listens: replica.peer_listens().to_owned(), is_advertised: peer_place.host.is_some() };
    save_accounts(&options.dir, chosen_accounts.as_ref())?;
    let service_listener = service_socket.zip(service_addr).map(|(socket, address)| {
        let needs_tls = replica.is_secure() && !socket.local_addr()?.ip().is_loopback();
        ServiceListener::new(socket, format!("{}://{address}", if needs_tls { "https" } else { "http" }))
    });
    let service_listener = service_listener.transpose().map_err(|error| ServerError::listen("for services", &error))?;
    let service_url = service_listener.as_ref().map(|listener| listener.url.clone());
    client_files::save_service_url(&options.dir, service_url.as_deref())?;
    keep_files(&options.dir, &replica, (&clients, &replicas), &token)?;
    addresses::finish_first_start(&options.dir);

    let mut tasks = JoinSet::new();
    tasks.spawn(follow_addresses(options.dir.clone(), replica.clone(), (clients, replicas), token.clone()));
    tasks.spawn(follow_members(options.dir.clone(), replica.clone(), token.clone()));
    tasks.spawn(metadata_files::keep(options.dir.clone()));
    tasks.spawn(rbac::name_missing_founder(replica.clone()));
    let webhook = options.webhook.clone().map(leader::notices::Webhook::start);
    let board = LeaderHandle::new(
        options.mail_program.clone().map(leader::mail::Mailer::new),
        webhook,
        options.fencing.clone(),
    );
    let leader = tokio::spawn(leader::run(replica.clone(), board.clone()));
    let api = Api::new(replica.clone(), board, token.clone());
    tasks.spawn(api.touch.clone().run(replica.clone()));
    tasks.spawn(api.clone().remember_silence());
    tasks.spawn(api::audit::denied_calls::write_audit_records(api.clone()));
    let served = api::serve(listener, service_listener, api, options.access)
        .map_err(|error| ServerError::listen(&api_addr, &error))?;
    Ok(Running { replica, join_token: token, api_addr, service_url, served, leader, tasks })
}

/// Whether this directory's replica has already joined. Fails if the directory cannot be used to join this cluster.
pub fn has_joined(dir: &Path, cluster: &str) -> Result<bool, ServerError> {
    let home = DataDir::lock(dir).map_err(StartError::from)?;
    let Some(Identity { cluster: found, replica, .. }) = home.identity().map_err(StartError::from)? else {
        return Ok(false);
    };
    if peer_discovery::was_removed(&home) {
        return Err(StartError::Removed { replica }.into());
    }
    match cluster.parse::<ClusterId>() {
        Ok(wanted) if wanted != found => {
            Err(StartError::from(IdentityError::Foreign { path: dir.to_owned(), found, wanted }).into())
        }
        // A start that fails leaves no token.
        _ => Ok(dir.join(TOKEN_FILE).exists()),
    }
}

/// Starts the replica. If it is to join, it tries the given addresses in turn.
async fn start_replica(
    options: &Options,
    peer: &ListenAddress,
    (api, services): (&str, Option<&String>),
    token: &Secret,
) -> Result<Replica, ServerError> {
    let modes = match &options.mode {
        Mode::Bootstrap => vec![replica::Mode::Bootstrap],
        Mode::Resume => vec![replica::Mode::Resume],
        Mode::Join(servers) => servers.iter().map(|addr| replica::Mode::Join { addr: addr.clone() }).collect(),
    };
    let mut failure = None;
    for mode in modes {
        let mut start = replica::Options::new(options.dir.clone(), &peer.listen, api, mode);
        start.service_addr = services.cloned();
        start.join_token = token.clone();
        start.insecure = options.insecure;
        start.secure = options.is_secure();
        start.allowed_accounts = options.access.accounts.clone().unwrap_or_default();
        start.ca = options.ca;
        start.accept_copy = options.accept_copy;
        start.election_timeout = options.election_timeout;
        start.snapshot_entries = options.snapshot_entries.unwrap_or(start.snapshot_entries);
        let reached = peer.advertised(&peer.listen);
        start.peer_advertise = (peer.host.is_some() || reached != peer.listen).then_some(reached);
        match Replica::start(start).await {
            Ok(replica) => return Ok(replica),
            Err(error @ StartError::Join { .. }) => failure = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    Err(failure.map_or_else(|| ServerError::Failed("no address to join was given".to_owned()), ServerError::Start))
}

impl Running {
    /// One line that tells the user which replica runs, and where it is reached. Scripts wait for it, whichever
    /// release they start, so its first words are fixed.
    pub fn greeting(&self) -> String {
        format!(
            "replica {} of cluster {}: clients and agents at {}, replicas at {}{}",
            self.replica.id(),
            self.replica.cluster(),
            self.api_addr,
            self.replica.peer().peer_addr,
            self.service_url.as_ref().map(|url| format!(", services at {url}")).unwrap_or_default()
        )
    }

    /// Serves until SIGTERM or Ctrl-C, then shuts down gracefully; a second signal stops it at once. Returns an error
    /// if the replica fails. Signals count from this call on, even before the future is polled.
    pub fn until_signal(self) -> BoxFuture<'static, Result<ExitReason, ServerError>> {
        let terminate = signal(SignalKind::terminate());
        let interrupt = signal(SignalKind::interrupt());
        Box::pin(async move {
            let mut terminate = terminate.map_err(|error| signal_error(&error))?;
            let mut interrupt = interrupt.map_err(|error| signal_error(&error))?;
            let (mut failed, mut has_keys) = (self.replica.failed(), self.replica.must_start_again());
            let (ended, failure) = tokio::select! {
                _ = terminate.recv() => (ExitReason::Stopped, None),
                _ = interrupt.recv() => (ExitReason::Stopped, None),
                reason = failed.wait_for(Option::is_some) => (ExitReason::Stopped, reason.ok().and_then(|reason| reason.clone())),
                _ = has_keys.wait_for(|has_keys| *has_keys) => (ExitReason::ForKeys, None),
            };
            tracing::info!("stopping: transferring leadership and draining requests");
            let is_forced = tokio::select! {
                () = self.stop() => false,
                _ = terminate.recv() => true,
                _ = interrupt.recv() => true,
            };
            if is_forced {
                tracing::warn!("stopping at once");
            }
            let ended = if is_forced { ExitReason::Stopped } else { ended };
            failure.map_or(Ok(ended), |reason| Err(ServerError::Failed(reason)))
        })
    }

    /// Hands leadership over, lets calls end, and writes the image.
    pub fn stop(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Err(error) = self.replica.transfer(None).await {
                tracing::debug!(%error, "no leadership was handed over");
            }
            self.served.stop(DRAIN_TIMEOUT).await;
            self.replica.shutdown().await;
            self.leader.abort();
            self.tasks.shutdown().await;
        })
    }
}

/// Returns false for an unresolvable address, which binding rejects later.
async fn is_beyond_loopback(addr: &str) -> bool {
    names::to_listen(addr, false).await.is_ok_and(|socket| !socket.ip().is_loopback())
}

async fn bind(addr: &str, options: &Options) -> Result<(TcpListener, String), ServerError> {
    let refused = |what: String| ServerError::Listen { addr: addr.to_owned(), what };
    let is_secure = options.is_secure();
    let socket = names::to_listen(addr, options.insecure || is_secure).await;
    let socket = socket.map_err(|error| refused(error.to_string()))?;
    if !socket.ip().is_loopback() && !is_secure {
        if !options.insecure {
            return Err(refused(unencrypted(matches!(options.mode, Mode::Join(_)))));
        }
        tracing::warn!(%socket, "client and agent traffic is unencrypted on a non-loopback address");
    }
    let listener = proto::server::listen(socket).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrNotAvailable => {
            refused("this machine does not have it: use one of its addresses for --listen and --peer-listen".to_owned())
        }
        _ => refused(names::not_bound(socket, error).to_string()),
    })?;
    let bound = listener.local_addr().map_err(|error| refused(error.to_string()))?.to_string();
    Ok((listener, bound))
}

/// Replaces `error` if the directory is locked: a replica already running there explains a busy port better.
fn unless_in_use(dir: &Path, error: ServerError) -> ServerError {
    match dir.is_dir().then(|| DataDir::lock(dir)) {
        Some(Err(in_use @ IdentityError::InUse(_))) => StartError::from(in_use).into(),
        _ => error,
    }
}

fn signal_error(error: &std::io::Error) -> ServerError {
    ServerError::Failed(format!("signals can't be received: {error}"))
}
