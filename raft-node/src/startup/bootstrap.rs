//! Starts a replica: determines its address and identity, assembles it, and bootstraps, joins or rejoins its group.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use proto::{Secret, names, v1};
use statemachine::FLOOR;
use tokio::runtime::Handle;
use trust::Tls;

#[cfg(feature = "simulated")]
use super::assemble::ReplicaResources;
use super::assemble::{ReplicaInputs, assemble};
use super::options::{Mode, Options, StartError, group_client, internal, unencrypted};
use crate::auth::ca_key::{self, Keys};
use crate::data_dir::identity::{ClusterId, DataDir, Identity, IdentityError, Stage};
use crate::floor::FloorError;
use crate::raft::transport::peer_discovery;
use crate::replica::{Parts, Peer, Replica};
use crate::runtime::RuntimeGuard;
use crate::server::address_monitor;
use crate::sockets::{self, TcpListener};

/// How long a joining replica tries to reach the group.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between a member's attempts to announce its addresses.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);

impl Replica {
    /// Recovers the replica from its directory, serves the other replicas, and takes part in the group. Does not wait
    /// for a leader: see [`Replica::recovered`].
    pub fn start(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let (mode, token) = (options.mode.clone(), options.join_token.clone());
            let (inputs, listener) = prepare(options).await?;
            let guard = RuntimeGuard::start().map_err(|err| internal("start Raft's runtime")(err.to_string()))?;
            let assembled = guard.handle().spawn(assemble(inputs, listener, Handle::current()));
            let (mut inner, rest) = assembled.await.map_err(|err| internal("start the replica")(err.to_string()))??;
            let (image_writer, stop_server, home) = (rest.image_writer, rest.stop_server, rest.home);
            inner.parts = Mutex::new(Some(Parts { image_writer, stop_server, runtime: guard.keep(), home }));
            let replica = Self { inner: Arc::new(inner) };
            match mode {
                Mode::Bootstrap => {
                    replica.begin_at_newest_level().await;
                    replica.name_founder().await;
                }
                Mode::Join { addr } => replica.enter(addr, token).await?,
                Mode::Resume => {}
            }
            Ok(replica)
        })
    }

    /// Joins the group at `addr`. An existing member only announces its addresses.
    async fn enter(&self, addr: String, token: Secret) -> Result<(), StartError> {
        if self.inner.identity.stage == Stage::Member {
            self.announce_in_background(addr, token);
            return Ok(());
        }
        let joined = join(&self.introduction(), self.cluster(), &addr, &token, self.tls()).await;
        if joined.is_err() {
            // Release the port and the directory for a retry through another address.
            self.abort().await;
        }
        joined
    }

    /// Announces this member's addresses, which may have changed. Startup must not wait for this: the group may need
    /// this replica to elect the leader that records them.
    fn announce_in_background(&self, addr: String, token: Secret) {
        let (introduction, cluster, tls) = (self.introduction(), self.cluster(), self.tls());
        let announce = async move {
            while let Err(err) = join(&introduction, cluster, &addr, &token, tls.clone()).await {
                tracing::debug!(%err, "the group does not answer yet");
                tokio::time::sleep(JOIN_RETRY_DELAY).await;
            }
        };
        if let Some(parts) = &*self.inner.parts.lock().unwrap_or_else(PoisonError::into_inner) {
            drop(parts.runtime.spawn(announce));
        }
    }

    fn introduction(&self) -> v1::AddReplicaRequest {
        let Peer { peer_addr, api_addr } = self.peer();
        v1::AddReplicaRequest {
            replica_id: self.id(),
            peer_addr,
            api_addr,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

/// Starts a replica in the caller's runtime. Dropping both results ends it like a power cut.
#[cfg(feature = "simulated")]
pub(crate) async fn start_here(options: Options) -> Result<(Replica, ReplicaResources), StartError> {
    let founds = options.mode == Mode::Bootstrap;
    let (inputs, listener) = prepare(options).await?;
    let (inner, rest) = assemble(inputs, listener, Handle::current()).await?;
    let replica = Replica { inner: Arc::new(inner) };
    if founds {
        replica.begin_at_newest_level().await;
    }
    Ok((replica, rest))
}

/// Binds the peer port, and loads the replica's identity and keys.
async fn prepare(mut options: Options) -> Result<(ReplicaInputs, TcpListener), StartError> {
    let (listener, peer) = listen(&mut options).await?;
    let (home, identity, keys) = load_identity(&options).await?;
    Ok((ReplicaInputs { options, home: Arc::new(home), identity, keys, peer }, listener))
}

/// Asks the group to add this replica as a learner, which becomes a voter by itself. For a member this only updates its
/// addresses.
async fn join(
    introduction: &v1::AddReplicaRequest,
    cluster: ClusterId,
    addr: &str,
    token: &Secret,
    tls: Option<Tls>,
) -> Result<(), StartError> {
    let client = group_client(addr, &cluster.to_string(), token, tls)?;
    let reply = client.add_replica(introduction.clone()).await;
    let reply = reply.map_err(|source| StartError::Join { addr: addr.to_owned(), source: Box::new(source) })?;
    if reply.cluster_id != cluster.to_string() {
        let what = format!("it is cluster {}, this directory's is {cluster}", reply.cluster_id);
        return Err(StartError::JoinAnswer { addr: addr.to_owned(), what });
    }
    Ok(())
}

/// Binds Raft's own port and notes it in the options. Returns the addresses at which others reach this replica.
async fn listen(options: &mut Options) -> Result<(TcpListener, Peer), StartError> {
    let wanted = options.peer_listen.clone();
    let refused = |what: String| StartError::Listen { addr: wanted.clone(), what };
    let addr =
        names::to_listen(&wanted, options.insecure || options.secure).await.map_err(|err| refused(err.to_string()))?;
    if !addr.ip().is_loopback() && !options.secure {
        if !options.insecure {
            return Err(refused(unencrypted(matches!(options.mode, Mode::Join { .. }))));
        }
        tracing::warn!(%addr, "traffic between replicas is unencrypted on a non-loopback address");
    }
    let listener = sockets::listen(addr).await.map_err(|err| refused(names::not_bound(addr, err).to_string()))?;
    let bound = listener.local_addr().map_err(|err| refused(err.to_string()))?;
    options.peer_listen = bound.to_string();
    let peer_addr = match &options.peer_advertise {
        None => address_monitor::of_everywhere(bound, None).unwrap_or_else(|| bound.to_string()),
        Some(named) => match named.strip_suffix(":0") {
            Some(host) => format!("{host}:{}", bound.port()),
            None => named.clone(),
        },
    };
    Ok((listener, Peer { peer_addr, api_addr: options.api_addr.clone() }))
}

/// Locks the directory and reads the replica's identity and key, or creates them.
async fn load_identity(options: &Options) -> Result<(DataDir, Identity, Option<Keys>), StartError> {
    let home = DataDir::lock(&options.dir)?;
    let found = home.identity()?;
    if let Some(identity) = found.filter(|_| peer_discovery::was_removed(&home)) {
        return Err(StartError::Removed { replica: identity.replica });
    }
    let keys = ca_key::find(options, found.is_none()).await?;
    let tls = || keys.as_ref().map(|keys| keys.tls.clone());
    let path = || options.dir.clone();
    let identity = match (&options.mode, found) {
        (Mode::Resume, Some(identity)) => identity,
        (Mode::Resume, None) => return Err(IdentityError::NoReplica(path()).into()),
        (Mode::Bootstrap, Some(Identity { cluster, replica, .. })) => {
            return Err(IdentityError::Founded { path: path(), cluster, replica }.into());
        }
        (Mode::Bootstrap, None) => {
            let identity = Identity::new(ClusterId(rand::random()), Stage::Founding);
            home.write(&identity)?;
            identity
        }
        (Mode::Join { addr }, Some(identity)) => {
            match fetch_cluster_id(addr, &options.join_token, tls()).await {
                Ok(wanted) if wanted != identity.cluster => {
                    return Err(IdentityError::Foreign { path: path(), found: identity.cluster, wanted }.into());
                }
                Ok(_) => {}
                Err(err @ StartError::Floor(_)) => return Err(err),
                // All replicas may be starting at once, so a member continues without the group's answer.
                Err(err) if identity.stage == Stage::Member => {
                    tracing::warn!(%err, "no response from the group; starting anyway")
                }
                Err(err) => return Err(err),
            }
            identity
        }
        (Mode::Join { addr }, None) => {
            let identity = Identity::new(fetch_cluster_id(addr, &options.join_token, tls()).await?, Stage::Joining);
            home.write(&identity)?;
            identity
        }
    };
    home.close_to_others();
    let mut hosts: Vec<&str> = options.service_addr.iter().map(|addr| names::host(addr)).collect();
    hosts.insert(0, names::host(&options.api_addr));
    hosts.dedup();
    let keys = keys.map(|keys| keys.of_replica(identity.replica, &hosts)).transpose()?;
    Ok((home, identity, keys))
}

/// Fetches the ID of the cluster at `addr`.
async fn fetch_cluster_id(addr: &str, token: &Secret, tls: Option<Tls>) -> Result<ClusterId, StartError> {
    let client = group_client(addr, "", token, tls)?
        .with_patience(proto::Patience { call: JOIN_TIMEOUT, attempt: JOIN_TIMEOUT });
    let status = client.status(v1::StatusRequest {}).await;
    let status = status.map_err(|source| StartError::Join { addr: addr.to_owned(), source: Box::new(source) })?;
    // An old group would make this replica a voter that cannot stay.
    if status.known_level < u32::from(FLOOR) {
        return Err(FloorError::OldPeer { addr: addr.to_owned() }.into());
    }
    status.cluster_id.parse().map_err(|what| StartError::JoinAnswer { addr: addr.to_owned(), what })
}
