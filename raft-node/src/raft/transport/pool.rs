//! The connection pool for peers, and the RPCs that this replica sends over it. `network` uses it for openraft's
//! messages; `service` is the receiving side.
//!
//! Each kind of traffic has its own connection to a peer, so that none starves another: the log (streams of appends),
//! control (heartbeats, votes, read indexes, transfers of leadership), snapshots, and test messages. Each call names
//! the cluster and the replica that it is meant for, and has a deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use proto::Secret;
use proto::client::JOIN_TOKEN;
use proto::v1::peer_client::PeerClient;
use proto::v1::{
    FetchHistoryRequest, FetchSnapshotRequest, HistoryRow, IdentifyReplicaReply, IdentifyReplicaRequest, Introduction,
    IntroductionReply, KeyStage, KeysHeld, KeysOrder, KnownLevelRequest, ListUploadsRequest, MembershipRequest,
    ReadIndexRequest, SnapshotPart, TryLargeRequest, UploadArchive, UploadChunk,
};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use trust::Tls;

use super::address_book::AddressBook;
use super::wire;
use crate::mutex::locked;
use crate::raft::election_guards::slow_disks::ElectionPacer;
use crate::raft::election_timeout::ElectionTimeout;
use crate::raft::types::{Peer, StoredMembership};
use crate::sockets;

/// Metadata of each call: the cluster and the replica that it is meant for, since an address may pass to another
/// replica.
pub const CLUSTER: &str = "ares-cluster";
pub const REPLICA: &str = "ares-replica";
/// Metadata about the caller: its replica ID, process number (see `address_book`) and address.
pub const FROM: &str = "ares-from";
pub const PROCESS: &str = "ares-process";
pub const AT: &str = "ares-at";

/// Largest message between replicas: an append of `MAX_APPEND_ENTRIES` entries of 320 KiB, with room to
/// spare.
pub const MAX_MESSAGE: usize = 32 << 20;
/// How long connecting may take. Loopback and a machine room need far less.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
/// A snapshot's transfer is given up if no part was sent for this long. Its installation may take as long after the
/// last part.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a peer may take until it sends the first rows of history.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a peer may take to list its uploads, or to start sending one.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a read index may take: the leader asks a quorum for it.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a replica may take to identify itself.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an introduction may take. The receiver checks whether another process has the caller's id, which takes up
/// to `peer_discovery::PROBE_TIMEOUT`.
const INTRODUCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a key rotation order, which may fetch keys from a third replica.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of an MTU probe, which no link carries in one packet.
const MTU_PROBE_BYTES: usize = 100 << 10;
const MTU_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often an idle connection is probed, so that `sockets` notices a dead link.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const STREAM_WINDOW: u32 = 8 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrafficClass {
    Log,
    Control,
    Snapshot,
    /// For MTU probes, which may be lost and would block other traffic.
    Trial,
}

pub(super) type Client = PeerClient<InterceptedService<Channel, MetadataInterceptor>>;

/// Adds metadata to each call: the replica that it is meant for, and the caller.
#[derive(Clone)]
pub struct MetadataInterceptor {
    replica: AsciiMetadataValue,
    sender: Arc<Vec<(&'static str, AsciiMetadataValue)>>,
}

impl Interceptor for MetadataInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(REPLICA, self.replica.clone());
        for (key, value) in &*self.sender {
            request.metadata_mut().insert(*key, value.clone());
        }
        Ok(request)
    }
}

/// This replica's addresses, and the metadata that identifies it in its calls.
struct LocalPeer {
    peer: Peer,
    sender: Arc<Vec<(&'static str, AsciiMetadataValue)>>,
}

/// Connections to peers, opened when first used, and the peers' addresses. Clones share them.
#[derive(Clone)]
pub struct Pool {
    me: u64,
    own: Arc<Mutex<LocalPeer>>,
    /// A random number that identifies this process; see `address_book`.
    process: u64,
    /// Set once the data directory may be written.
    boot_ids: Arc<std::sync::OnceLock<Vec<[u8; 16]>>>,
    channels: Arc<Mutex<BTreeMap<(String, TrafficClass), Channel>>>,
    book: Arc<Mutex<AddressBook>>,
    discovery_needed: Arc<Notify>,
    /// While set, this replica sends neither entries nor heartbeats, so that the others elect a leader.
    pub(crate) silent: Arc<AtomicBool>,
    pub ballot: ElectionPacer,
    /// `None` in an open cluster.
    tls: Option<Tls>,
    election_timeout: ElectionTimeout,
    /// Serves all connections, whichever task asks for one first: a busy API must not delay heartbeats.
    runtime: Handle,
}

impl Pool {
    /// `cluster`: the cluster's id in hex. Must be called within Raft's runtime.
    pub fn new(
        me: u64,
        cluster: &str,
        own: Peer,
        join_token: &Secret,
        tls: Option<Tls>,
        election_timeout: ElectionTimeout,
    ) -> Self {
        // 0 is reserved for versions that do not send a process number.
        let process = rand::random_range(1..=u64::MAX);
        let cluster = MetadataValue::try_from(cluster).expect("hex is ASCII");
        let mut sender = vec![(CLUSTER, cluster), (FROM, me.into()), (PROCESS, process.into())];
        sender.extend(MetadataValue::try_from(own.peer_addr.as_str()).ok().map(|at| (AT, at)));
        if let Ok(mut token) = MetadataValue::try_from(join_token.expose()) {
            // Keeps the token out of debug output.
            token.set_sensitive(true);
            sender.push((JOIN_TOKEN, token));
        }
        Self {
            me,
            own: Arc::new(Mutex::new(LocalPeer { peer: own, sender: Arc::new(sender) })),
            process,
            boot_ids: Arc::default(),
            channels: Arc::default(),
            book: Arc::default(),
            discovery_needed: Arc::default(),
            silent: Arc::default(),
            ballot: ElectionPacer::default(),
            tls,
            election_timeout,
            runtime: Handle::current(),
        }
    }

    /// How long the leader waits for the response to a heartbeat. openraft sends that follower no other heartbeat
    /// meanwhile, so the wait must end before the follower campaigns.
    pub(super) fn heartbeat_timeout(&self) -> Duration {
        self.election_timeout.duration()
    }

    /// The timeout of a small request to a peer.
    pub(super) fn request_timeout(&self) -> Duration {
        self.election_timeout.extend(READ_INDEX_TIMEOUT)
    }

    pub fn me(&self) -> u64 {
        self.me
    }

    /// The addresses at which others reach this replica.
    pub fn own(&self) -> Peer {
        locked(&self.own).peer.clone()
    }

    /// Gives this replica new addresses, and tells the others at once.
    pub fn move_to(&self, place: Peer) {
        {
            let mut own = locked(&self.own);
            let mut sender: Vec<_> = own.sender.iter().filter(|(key, _)| *key != AT).cloned().collect();
            sender.extend(MetadataValue::try_from(place.peer_addr.as_str()).ok().map(|at| (AT, at)));
            *own = LocalPeer { peer: place, sender: Arc::new(sender) };
        }
        self.discovery_needed.notify_one();
    }

    pub(crate) fn set_boot_ids(&self, boot_ids: Vec<[u8; 16]>) {
        self.boot_ids.get_or_init(|| boot_ids);
    }

    pub(crate) fn boot_ids(&self) -> &[[u8; 16]] {
        self.boot_ids.get().map_or(&[], Vec::as_slice)
    }

    pub fn process(&self) -> u64 {
        self.process
    }

    /// Reads or changes the address book.
    pub fn with_book<T>(&self, work: impl FnOnce(&mut AddressBook) -> T) -> T {
        work(&mut self.book.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Notified when a peer does not know this replica, or when one was found at another address.
    pub fn discovery_needed(&self) -> &Notify {
        &self.discovery_needed
    }

    /// A client for a replica at its known address. `noted` is the address for a replica that the book does not have
    /// yet.
    pub(super) fn client(&self, to: u64, noted: &str, lane: TrafficClass) -> Result<Client, Status> {
        let addr = self.with_book(|book| book.peer(to).map(|peer| peer.peer_addr.clone()));
        self.client_at(to, addr.as_deref().unwrap_or(noted), lane)
    }

    fn client_at(&self, to: u64, addr: &str, lane: TrafficClass) -> Result<Client, Status> {
        let channel = {
            let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
            match channels.get(&(addr.to_owned(), lane)) {
                Some(channel) => channel.clone(),
                None => {
                    let _inside = self.runtime.enter();
                    let channel = connect_lazy(addr, self.tls.clone(), self.election_timeout)?;
                    channels.insert((addr.to_owned(), lane), channel.clone());
                    channel
                }
            }
        };
        let stamp = MetadataInterceptor { replica: to.into(), sender: locked(&self.own).sender.clone() };
        let client = PeerClient::with_interceptor(channel, stamp);
        Ok(client.max_decoding_message_size(MAX_MESSAGE).max_encoding_message_size(MAX_MESSAGE))
    }

    /// Asks the leader for a read index: a read that began before this call must wait until it is applied.
    pub async fn read_index(&self, leader: u64, peer: &Peer) -> Result<u64, Status> {
        let mut client = self.client(leader, &peer.peer_addr, TrafficClass::Control)?;
        let reply = with_timeout(self.request_timeout(), client.read_index(ReadIndexRequest {})).await?;
        Ok(reply.into_inner().index)
    }

    /// Fetches the highest feature level that a peer supports.
    pub async fn supported_level(&self, of: u64, peer: &Peer) -> Result<u16, Status> {
        let mut client = self.client(of, &peer.peer_addr, TrafficClass::Control)?;
        match with_timeout(self.request_timeout(), client.known_level(KnownLevelRequest {})).await {
            Ok(reply) => Ok(u16::try_from(reply.into_inner().level).unwrap_or(u16::MAX)),
            // A release from before feature levels must be recognised, so that it can be refused.
            Err(status) if status.code() == Code::Unimplemented => Ok(0),
            Err(status) => Err(status),
        }
    }

    /// Fetches a peer's newest membership.
    pub async fn membership(&self, of: u64, peer: &Peer) -> Result<StoredMembership, Status> {
        let mut client = self.client(of, &peer.peer_addr, TrafficClass::Control)?;
        let reply = with_timeout(self.request_timeout(), client.membership(MembershipRequest {})).await?;
        wire::open(reply.into_inner()).map_err(|err| Status::data_loss(err.to_string()))
    }

    /// Queries a replica's key stage, or orders it to rotate its keys.
    pub async fn renew(&self, of: u64, peer: &Peer, order: KeysOrder) -> Result<KeysHeld, Status> {
        let mut client = self.client(of, &peer.peer_addr, TrafficClass::Control)?;
        let limit = if order.stage() == KeyStage::Unknown { self.request_timeout() } else { RENEW_TIMEOUT };
        Ok(with_timeout(limit, client.renew(order)).await?.into_inner())
    }

    /// Fetches the process number of the replica at `addr`.
    pub async fn identify(&self, id: u64, addr: &str) -> Result<IdentifyReplicaReply, Status> {
        let mut client = self.client_at(id, addr, TrafficClass::Control)?;
        Ok(with_timeout(self.election_timeout.extend(IDENTIFY_TIMEOUT), client.identify(IdentifyReplicaRequest {}))
            .await?
            .into_inner())
    }

    /// Whether a message larger than any packet reaches a replica.
    pub async fn try_large(&self, to: u64) -> bool {
        let request = TryLargeRequest { padding: vec![0; MTU_PROBE_BYTES].into() };
        let Ok(mut client) = self.client(to, "", TrafficClass::Trial) else { return false };
        with_timeout(MTU_PROBE_TIMEOUT, client.try_large(request)).await.is_ok()
    }

    /// The replicas that replica `id` reaches with an MTU probe.
    pub async fn whom_reaches(&self, id: u64) -> BTreeSet<u64> {
        let Ok(mut client) = self.client(id, "", TrafficClass::Control) else { return BTreeSet::new() };
        let response = with_timeout(MTU_PROBE_TIMEOUT * 2, client.try_large(TryLargeRequest::default())).await;
        response.map(|reply| reply.into_inner().reached.into_iter().collect()).unwrap_or_default()
    }

    /// Suspends or resumes this leader's appends and heartbeats.
    pub fn be_silent(&self, silent: bool) {
        self.silent.store(silent, Ordering::Relaxed);
    }

    /// Tells a replica this one's addresses.
    pub async fn introduce(&self, to: u64) -> Result<IntroductionReply, Status> {
        let mut client = self.client(to, "", TrafficClass::Control)?;
        let Peer { peer_addr, api_addr } = self.own();
        let introduction = Introduction { replica_id: self.me, process: self.process, peer_addr, api_addr };
        Ok(with_timeout(INTRODUCE_TIMEOUT, client.introduce(introduction)).await?.into_inner())
    }

    /// Asks a peer for a snapshot that holds entry `at_least`. The peer may have to write it first.
    pub async fn fetch_snapshot(
        &self,
        from: u64,
        peer: &Peer,
        at_least: u64,
    ) -> Result<Streaming<SnapshotPart>, Status> {
        let mut client = self.client(from, &peer.peer_addr, TrafficClass::Snapshot)?;
        let request = FetchSnapshotRequest { at_least };
        Ok(with_timeout(SNAPSHOT_TIMEOUT, client.fetch_snapshot(request)).await?.into_inner())
    }

    pub async fn read_upload(
        &self,
        from: u64,
        peer: &Peer,
        archive: UploadArchive,
    ) -> Result<Streaming<UploadChunk>, Status> {
        let mut client = self.client(from, &peer.peer_addr, TrafficClass::Snapshot)?;
        Ok(with_timeout(UPLOAD_TIMEOUT, client.read_upload(archive)).await?.into_inner())
    }

    /// Returns once the peer has synced the archive. The caller sets the timeout.
    pub async fn store_upload(&self, at: u64, peer: &Peer, archive: UploadArchive) -> Result<(), Status> {
        self.client(at, &peer.peer_addr, TrafficClass::Snapshot)?.store_upload(archive).await.map(drop)
    }

    pub async fn list_uploads(&self, of: u64, peer: &Peer) -> Result<BTreeSet<u64>, Status> {
        let mut client = self.client(of, &peer.peer_addr, TrafficClass::Snapshot)?;
        let reply = with_timeout(UPLOAD_TIMEOUT, client.list_uploads(ListUploadsRequest {})).await?;
        Ok(reply.into_inner().serials.into_iter().collect())
    }

    /// Asks a peer for its history rows of these jobs.
    pub async fn fetch_history(&self, from: u64, peer: &Peer, jobs: Vec<u64>) -> Result<Streaming<HistoryRow>, Status> {
        let mut client = self.client(from, &peer.peer_addr, TrafficClass::Snapshot)?;
        Ok(with_timeout(HISTORY_TIMEOUT, client.fetch_history(FetchHistoryRequest { jobs })).await?.into_inner())
    }
}

fn connect_lazy(addr: &str, tls: Option<Tls>, election_timeout: ElectionTimeout) -> Result<Channel, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|err| Status::invalid_argument(format!("peer address {addr:?}: {err}")))?;
    let endpoint = endpoint
        .connect_timeout(election_timeout.extend(if tls.is_some() { TLS_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT }))
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    Ok(sockets::connect_lazy(endpoint, tls))
}

pub(super) async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, call).await {
        Ok(answer) => answer,
        Err(_) => Err(Status::deadline_exceeded(format!("no answer within {} ms", limit.as_millis()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Models an API runtime that queries a new member's version and then becomes overloaded.
    #[test]
    fn a_connection_does_not_wait_for_the_runtime_that_first_requested_it() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (of_raft, stands_still) = (runtime(), runtime());
        let listener = of_raft.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let peer = Peer { peer_addr: listener.local_addr().unwrap().to_string(), api_addr: String::new() };
        let pool = of_raft
            .block_on(async { Pool::new(1, "00", peer.clone(), &Secret::default(), None, ElectionTimeout::DEFAULT) });
        stands_still.block_on(async { pool.client(2, &peer.peer_addr, TrafficClass::Control).map(drop) }).unwrap();
        of_raft.block_on(async {
            tokio::spawn(async move { pool.supported_level(2, &peer).await.map(drop) });
            tokio::time::timeout(Duration::from_secs(10), listener.accept()).await.expect("it connects").unwrap();
        });
    }
}
