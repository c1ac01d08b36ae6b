//! The typed client: it finds the leader through any replica's address, follows leader changes, and repeats a call with
//! the same request id until it is answered or its deadline passes. The caller makes the request and its id.

mod agent_route;
mod attempts;
mod calls;
mod identity;
mod jitter;
mod overdue;
mod standby;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost::bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Response, Status};
use trust::{AccessToken, Ca, Role, Tls};

use agent_route::{AgentRouter, Route};
use attempts::Attempts;
pub use attempts::classify;
use identity::ascii;
pub use identity::{CA, CALLER, CLUSTER, Identity, JOIN_TOKEN, PASS_ON, PROVEN, RELAY_TO, Transport, USER};
pub use jitter::Jitter;
pub use standby::Elections;

use crate::error::Error;
use crate::members::Members;
use crate::reason;
use crate::server::HANDSHAKE_TIMEOUT;
use crate::v1;
use crate::wire::Channel;

/// How long calls may take.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// One call with all its attempts.
    pub call: Duration,
    /// One attempt at one replica. The call then asks the next one, but still accepts a late response.
    pub attempt: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self { call: Duration::from_secs(15), attempt: Duration::from_secs(5) }
    }
}

/// A client of one cluster. Cloning shares connections and the known leader.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    pub patience: Patience,
    /// Called once for a call that got no answer for 2 s: the address, and how long the call may still take.
    pub on_silence: Option<fn(&str, Duration)>,
    /// Called with a given address that answers for another cluster, while the known cluster still answers at another
    /// given address.
    pub on_stranger: Option<fn(&str)>,
    /// Called with the given addresses and a newly found leader.
    pub on_leader: Option<fn(&[String], &str)>,
    /// Called once per call to obtain a new credential, if no replica recognizes its token or pass any more.
    pub on_ended: Option<fn() -> Option<AccessToken>>,
    /// Called after each backoff to look up the replicas, in case all known ones are gone.
    pub find_members: Option<fn() -> Option<Members>>,
    /// Whether a client that knows no CA takes over the one that an answer names: see [`Client::note_ca`].
    pub takes_ca: bool,
    /// See [`Client::staying`].
    stays: bool,
    /// See [`Client::doubling_to`].
    longest_attempt: Duration,
}

/// Which replica must serve a call.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Target {
    Leader,
    AnyReplica,
}

struct Shared {
    servers: Vec<String>,
    /// Called when the cluster's members change. `None`: the client asks only the given replicas and the leaders that
    /// they name.
    keep: Option<Keep>,
    known: Mutex<ClientState>,
    /// The address of the last replica that announced itself as the leader.
    elected: watch::Sender<String>,
    /// Notified when the standby connections no longer match the members or the cached channels.
    replicas_changed: Notify,
}

/// Stores the members of the cluster for the next client.
pub type Keep = Box<dyn Fn(&Members) + Send + Sync>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an unresponsive address is tried after all others.
const SILENT_ADDRESS_TTL: Duration = Duration::from_secs(30);
/// After this long a client tries an unreachable leader again; until then other replicas forward its calls.
const LEADER_RETRY_DELAY: Duration = Duration::from_secs(300);

#[derive(Default)]
struct ClientState {
    identity: Identity,
    channels: BTreeMap<(String, Role), Channel>,
    /// By the address of the agent.
    routes: BTreeMap<String, Route>,
    leader: Option<String>,
    /// A leader that other replicas name but that this client can't reach, and when that was noticed.
    unreached: Option<(String, Instant)>,
    jitter: Jitter,
    /// Whether this is an agent's client: see [`Client::keep_standby_connections`].
    keeps_standby: bool,
    members: Option<Members>,
    /// The ID, in hex, of the cluster that has responded. The client is pinned to it, since job IDs are per cluster.
    answered: Option<String>,
    /// Addresses that did not answer, and when that was noticed.
    silent: BTreeMap<String, Instant>,
    /// Where the next read begins, so that reads spread over the replicas.
    next_read: usize,
    /// The same for the output of jobs in a partner cluster.
    next_abroad: usize,
}

impl Client {
    /// `servers`: `host:port` of one replica or more. No connection is made before the first call.
    pub fn new(servers: Vec<String>, identity: Identity) -> Self {
        Self::with(servers, identity, None, None)
    }

    /// A client that follows its cluster: it learns the other replicas from each answer, and asks them once the given
    /// ones fail. `members`: what an earlier client stored.
    pub fn following(servers: Vec<String>, identity: Identity, members: Option<Members>, keep: Keep) -> Self {
        Self::with(servers, identity, members, Some(keep))
    }

    fn with(servers: Vec<String>, identity: Identity, members: Option<Members>, keep: Option<Keep>) -> Self {
        let known = ClientState { identity, members, ..ClientState::default() };
        let (elected, replicas_changed) = Default::default();
        let shared = Shared { servers, keep, known: Mutex::new(known), elected, replicas_changed };
        Self {
            shared: Arc::new(shared),
            patience: Patience::default(),
            on_silence: None,
            on_stranger: None,
            on_leader: None,
            on_ended: None,
            find_members: None,
            takes_ca: false,
            stays: false,
            longest_attempt: Duration::ZERO,
        }
    }

    /// The same client with different timeouts.
    pub fn with_patience(&self, patience: Patience) -> Self {
        Self { patience, ..self.clone() }
    }

    /// The same client, with an attempt timeout that doubles after each timeout, up to `longest_attempt`.
    pub fn doubling_to(self, longest_attempt: Duration) -> Self {
        Self { longest_attempt, ..self }
    }

    /// The same client, but sending reads to the same replica as writes instead of round-robin. A short program then
    /// needs one connection, and all pages of a list come from the replica that prepared them.
    pub fn staying(&self) -> Self {
        Self { stays: true, ..self.clone() }
    }

    /// The given replicas, then the other known ones.
    pub fn servers(&self) -> Vec<String> {
        let mut servers = self.shared.servers.clone();
        let known = self.known();
        let learned = known.members.iter().flat_map(|members| &members.servers);
        servers.extend(learned.filter(|server| !self.shared.servers.contains(server)).cloned());
        servers
    }

    /// The replicas' advertised addresses, or the configured ones until the cluster has responded.
    pub fn members(&self) -> Vec<String> {
        let advertised = self.known().members.as_ref().map(|members| members.servers.clone());
        advertised.unwrap_or_else(|| self.shared.servers.clone())
    }

    /// Whether the client talks over TLS, to a secure cluster.
    pub fn is_encrypted(&self) -> bool {
        self.known().identity.tls.is_some()
    }

    /// Sets the identity for all later calls. Connections stay as they are.
    pub fn introduce(&self, identity: Identity) {
        let mut known = self.known();
        let tls = known.identity.tls.take();
        known.identity = identity.trusting(tls);
    }

    /// Uses this token for later calls.
    fn hold(&self, token: &AccessToken) {
        let mut known = self.known();
        known.identity = std::mem::take(&mut known.identity).holding(token);
    }

    /// Takes over the CA that an answer in plaintext names. A secure cluster gives such answers on the replica's own
    /// machine alone, where the kernel vouches for the replica; all other machines are called with TLS from then on. The
    /// connection to this address stays as it is.
    pub fn note_ca(&self, addr: &str, answer: &MetadataMap) {
        let mut known = self.known();
        if !self.takes_ca || known.identity.tls.is_some() {
            return;
        }
        let named = answer.get(CA).and_then(|ca| ca.to_str().ok()?.parse::<Ca>().ok());
        let Some(tls) = named.and_then(|ca| Tls::for_client(ca).ok()) else { return };
        known.identity.tls = Some(tls);
        known.channels.retain(|(to, _), _| to == addr);
    }

    /// Takes over the members that a replica names, if they are newer than the known ones.
    pub fn learn(&self, members: Members) {
        let Some(keep) = &self.shared.keep else { return };
        let mut known = self.known();
        if members.replaces(known.members.as_ref()) {
            keep(&members);
            known.members = Some(members);
            self.shared.replicas_changed.notify_one();
        }
    }

    /// Calls none of these replicas any more: a secure cluster has removed them.
    pub fn shut_out(&self, replicas: &[Bytes]) {
        let mut known = self.known();
        let Some(tls) = known.identity.tls.clone().filter(|_| !replicas.is_empty()) else { return };
        if tls.revoke_replicas(replicas.iter().filter_map(|key| <[u8; 32]>::try_from(key.as_ref()).ok())) {
            // Reconnect, so that each peer's identity is verified again.
            known.channels.clear();
            self.shared.replicas_changed.notify_one();
        }
    }

    /// Marks an address as unresponsive, so that it is tried last for a while. For callers that notice this outside a
    /// call.
    pub fn found_silent(&self, addr: &str) {
        let mut known = self.known();
        known.silent.insert(addr.to_owned(), Instant::now());
        known.leader.take_if(|leader| leader == addr);
    }

    /// Adds a random delay to each backoff of this client and its clones, including calls in progress. The timeout of an
    /// attempt is raised to the longest such delay: abandoning it sooner would only add load.
    pub fn set_jitter(&self, jitter: Jitter) {
        self.known().jitter = jitter;
    }

    /// Draws a delay within the limit of [`Client::set_jitter`].
    pub fn jitter(&self) -> Duration {
        self.known().jitter.limit(Instant::now()).mul_f64(rand::random())
    }

    /// The last leader that answered, `host:port`.
    pub fn leader(&self) -> Option<String> {
        self.known().leader.clone()
    }

    /// Calls the leader, with retries: the request must carry a request id or be idempotent.
    pub async fn leader_call<T, F, Fut>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Transport) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.attempts(Target::Leader).run(call).await
    }

    /// Calls any replica; after a failure, the next one.
    pub async fn read_call<T, F, Fut>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Transport) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.attempts(Target::AnyReplica).run(call).await
    }

    fn attempts(&self, target: Target) -> Attempts<'_> {
        if target == Target::Leader || self.stays {
            return Attempts::new(self, self.leader(), 0, target == Target::Leader);
        }
        let start = {
            let mut known = self.known();
            known.next_read = known.next_read.wrapping_add(1);
            known.next_read
        };
        Attempts::new(self, None, start, false)
    }

    /// A transport to one replica, connected when it is first used.
    pub fn transport(&self, addr: &str) -> Result<Transport, Error> {
        self.transport_to(addr, Role::Replica, (None, None), !self.shared.servers.iter().any(|given| given == addr))
    }

    /// The same for an agent. Its calls go through a replica if the node is unreachable.
    pub fn transport_to_agent(&self, addr: &str) -> Result<Transport, Error> {
        let Some(machine) = crate::abroad::header(addr) else {
            let router = AgentRouter { client: self.clone(), address: addr.to_owned(), is_exclusive: false };
            let router = (!self.shared.servers.is_empty()).then(|| Box::new(router));
            return Ok(Transport { router, ..self.transport_to(addr, Role::Agent, (None, None), true)? });
        };
        // Reach a partner's node through the replicas, round-robin.
        let (silent, mut servers) = (self.silent(), self.servers());
        if servers.iter().any(|server| !silent.contains(server)) {
            servers.retain(|server| !silent.contains(server));
        }
        let turn = {
            let mut known = self.known();
            known.next_abroad = known.next_abroad.wrapping_add(1);
            known.next_abroad - 1
        };
        let server = servers.iter().cycle().nth(turn % servers.len().max(1)).map_or("", String::as_str);
        self.transport_to(server, Role::Replica, (None, ascii("machine", machine)?), true)
    }

    /// A new connection to an agent, for a large download. It is never relayed.
    pub fn bulk_transport_to_agent(&self, addr: &str) -> Result<Transport, Error> {
        let transport = self.transport_to(addr, Role::Agent, (None, None), true)?;
        Ok(Transport { channel: transport.channel.bulk(), ..transport })
    }

    /// A new connection to an agent, for many tunnels whose readers may stall. It is never relayed.
    pub fn tunnel_transport_to_agent(&self, addr: &str) -> Result<Transport, Error> {
        let transport = self.transport_to(addr, Role::Agent, (None, None), true)?;
        Ok(Transport { channel: transport.channel.for_tunnels(), ..transport })
    }

    /// `known_only`: name the known cluster, so that another cluster that took over the address refuses the call.
    fn transport_to(
        &self,
        addr: &str,
        role: Role,
        (unreachable_leader, abroad): (Option<AsciiMetadataValue>, Option<AsciiMetadataValue>),
        known_only: bool,
    ) -> Result<Transport, Error> {
        let mut known = self.known();
        let to = (addr.to_owned(), role);
        let channel = match known.channels.get(&to) {
            Some(channel) => channel.clone(),
            None => {
                let mut channel = connect_lazy(addr, known.identity.tls.clone().map(|tls| (tls, role)))?;
                if known.keeps_standby && role == Role::Replica {
                    // A replica may have thousands of agents' handshakes queued, and starting again only adds to them.
                    channel = channel.with_tls_timeout(HANDSHAKE_TIMEOUT);
                }
                known.channels.insert(to, channel.clone());
                channel
            }
        };
        let mut identity = Identity { unreachable_leader, abroad, ..known.identity.clone() };
        if role == Role::Agent {
            // Never send credentials to a node, which could use them to impersonate the user.
            (identity.token, identity.join_token) = (None, None);
        }
        if let Some(cluster) = known.answered.as_ref().filter(|_| known_only && identity.cluster.is_none()) {
            identity.cluster = ascii("cluster id", cluster)?;
        }
        if let Some(members) = known.members.as_ref().filter(|_| known_only)
            && (members.servers.iter().chain(&self.shared.servers)).any(|server| server == addr)
        {
            identity.cluster = identity.cluster.or(ascii("cluster id", &members.cluster)?);
        }
        Ok(Transport { channel, identity, router: None })
    }

    /// Whether the known cluster answers at another given address.
    async fn lives_beside(&self, stranger: &str) -> bool {
        const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
        for server in self.shared.servers.iter().filter(|server| *server != stranger) {
            let Ok(transport) = self.transport_to(server, Role::Replica, (None, None), true) else { continue };
            let mut replica = v1::cluster_client::ClusterClient::new(transport);
            if matches!(tokio::time::timeout(PROBE_TIMEOUT, replica.status(v1::StatusRequest {})).await, Ok(Ok(_))) {
                return true;
            }
        }
        false
    }

    /// The leader to which followers should forward this client's calls.
    fn unreachable_leader(&self) -> Option<String> {
        let mut known = self.known();
        known.unreached.take_if(|(_, since)| since.elapsed() >= LEADER_RETRY_DELAY);
        known.unreached.as_ref().map(|(leader, _)| leader.clone())
    }

    fn silent(&self) -> Vec<String> {
        let mut known = self.known();
        known.silent.retain(|_, since| since.elapsed() < SILENT_ADDRESS_TTL);
        known.silent.keys().cloned().collect()
    }

    /// A replica that answers is not silent, and names its members.
    fn note_answer(&self, addr: &str, answer: &MetadataMap) {
        if answer.is_empty() {
            return;
        }
        self.known().silent.remove(addr);
        if self.shared.keep.is_some()
            && let Some(members) = Members::of(answer)
        {
            self.learn(members);
        }
    }

    /// Notes the cluster of the first call that succeeded.
    fn note_success(&self, answer: &MetadataMap) {
        let mut known = self.known();
        if known.answered.is_none() {
            known.answered = Members::of(answer).map(|members| members.cluster);
        }
    }

    fn known(&self) -> std::sync::MutexGuard<'_, ClientState> {
        self.shared.known.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// Whether the transport's message means that the request was never sent: connection refused or timed out, or the name
/// did not resolve.
pub fn never_connected(message: &str) -> bool {
    ["tcp connect error", "dns error", "tls connect error"].iter().any(|error| message.contains(error))
}

/// Whether the transport error shows that the peer responded but can't be a replica of this cluster.
fn has_met(message: &str) -> bool {
    message.contains("tls connect error")
}

fn connect_lazy(addr: &str, tls: Option<(Tls, Role)>) -> Result<Channel, Error> {
    Channel::lazy(addr, CONNECT_TIMEOUT, tls).map_err(|_| Error::Refused {
        reason: reason::INVALID_ARGUMENT.name.to_owned(),
        code: Code::InvalidArgument,
        message: format!("{addr:?} is not an address: use host:port"),
        retry_after: None,
        metadata: Default::default(),
    })
}

/// Largest message that a client accepts, in bytes.
pub const MAX_MESSAGE: usize = 16 << 20;

/// A fresh request id: 16 bytes of a UUIDv7.
pub fn request_id() -> Bytes {
    Bytes::copy_from_slice(uuid::Uuid::now_v7().as_bytes())
}

impl v1::SubmitJobRequest {
    /// A submission with a fresh request id.
    pub fn new(job: v1::JobSpec, user: impl Into<String>) -> Self {
        Self { request_id: request_id(), job: Some(Box::new(job)), user: user.into() }
    }
}

/// A request id as users see it; empty for bytes that are none.
pub fn request_text(id: &[u8]) -> String {
    uuid::Uuid::from_slice(id).map(|id| id.to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
