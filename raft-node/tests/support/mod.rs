//! A group of replicas in one process, on loopback, with real logs and images in temporary directories; and as much of the cluster's API as
//! a joining replica needs.

pub mod stalls;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use proto::v1::cluster_server::{Cluster, ClusterServer};
use proto::v1::{
    AddReplicaReply, AddReplicaRequest, ConfirmDeadReply, ConfirmDeadRequest, LevelReply, LevelRequest, ListNodesReply,
    ListNodesRequest, ListUnheardReply, ListUnheardRequest, ReplicaReply, ReplicaRequest, SetGpuAdminReply,
    SetGpuAdminRequest, SetNodeAdminReply, SetNodeAdminRequest, StatusReply, StatusRequest,
};
use raft_node::membership::MemberError;
use raft_node::proposer::ProposeError;
use raft_node::raft::election_timeout::ElectionTimeout;
use raft_node::replica::{Mode, Options, Peer, Replica, StartError};
use raft_node::server;
use statemachine::{Cmd, Command, Outcome, RequestId};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// A generous timeout for operations that take milliseconds on an idle machine.
pub const SOON: Duration = Duration::from_secs(60);

/// Long enough that unoptimised replicas keep their leader on a loaded host.
fn election_timeout() -> ElectionTimeout {
    ElectionTimeout::from_millis(1_000).expect("in range")
}

/// The options of a whole server in a test.
pub fn server_options(dir: PathBuf, mode: server::Mode) -> server::Options {
    server::Options { election_timeout: election_timeout(), ..server::Options::new(dir, mode) }
}

/// The subset of the cluster API that a joining replica needs.
#[derive(Clone)]
struct JoinApi(Replica);

#[tonic::async_trait]
impl Cluster for JoinApi {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let reply = StatusReply {
            replica_id: self.0.id(),
            cluster_id: self.0.cluster().to_string(),
            known_level: statemachine::LEVEL.into(),
            ..Default::default()
        };
        Ok(Response::new(reply))
    }

    async fn add_replica(&self, request: Request<AddReplicaRequest>) -> Result<Response<AddReplicaReply>, Status> {
        let ask = request.into_inner();
        let peer = Peer { peer_addr: ask.peer_addr, api_addr: ask.api_addr };
        match self.0.add_learner(ask.replica_id, peer).await {
            Ok(_) => Ok(Response::new(AddReplicaReply { cluster_id: self.0.cluster().to_string(), members: vec![] })),
            Err(MemberError::NotLeader(hint)) => {
                Err(proto::error::not_leader(hint.as_ref().map(|(_, peer)| peer.api_addr.as_str())))
            }
            Err(err) => Err(Status::unavailable(err.to_string())),
        }
    }

    async fn promote_replica(&self, _: Request<ReplicaRequest>) -> Result<Response<ReplicaReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn remove_replica(&self, _: Request<ReplicaRequest>) -> Result<Response<ReplicaReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn transfer_leader(&self, _: Request<ReplicaRequest>) -> Result<Response<ReplicaReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn test_fencing(
        &self,
        _: Request<proto::v1::TestFencingRequest>,
    ) -> Result<Response<proto::v1::TestFencingReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn confirm_restore(
        &self,
        _: Request<proto::v1::ConfirmRestoreRequest>,
    ) -> Result<Response<proto::v1::ConfirmRestoreReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn extend_leases(
        &self,
        _: Request<proto::v1::ExtendLeasesRequest>,
    ) -> Result<Response<proto::v1::ExtendLeasesReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn level(&self, _: Request<LevelRequest>) -> Result<Response<LevelReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn list_nodes(&self, _: Request<ListNodesRequest>) -> Result<Response<ListNodesReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn list_unheard(&self, _: Request<ListUnheardRequest>) -> Result<Response<ListUnheardReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn confirm_dead(&self, _: Request<ConfirmDeadRequest>) -> Result<Response<ConfirmDeadReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn set_node_admin(&self, _: Request<SetNodeAdminRequest>) -> Result<Response<SetNodeAdminReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }

    async fn set_gpu_admin(&self, _: Request<SetGpuAdminRequest>) -> Result<Response<SetGpuAdminReply>, Status> {
        Err(Status::unimplemented("not part of joining"))
    }
}

/// A replica's directory and addresses, which persist across its restarts.
pub struct ReplicaSlot {
    pub dir: PathBuf,
    pub peer_addr: SocketAddr,
    /// The advertised address, if a `Wire` is in front of `peer_addr`.
    pub advertise: Option<SocketAddr>,
    pub api_addr: SocketAddr,
    pub running: Option<Running>,
}

pub struct Running {
    pub replica: Replica,
    api: JoinHandle<()>,
}

pub struct Group {
    _root: TempDir,
    pub places: Vec<ReplicaSlot>,
    /// Entries between snapshots.
    pub snapshot_entries: u64,
    /// Applies to replicas that start from now on.
    pub election_timeout: ElectionTimeout,
}

/// A free port on a rarely used loopback address. On 127.0.0.1, an outgoing connection could take the port while a
/// replica restarts.
pub async fn free_addr() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let own = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed).max(2));
    let listener = TcpListener::bind((own, 0)).await.expect("a free port");
    listener.local_addr().expect("bound")
}

impl Group {
    /// Starts a group of `size` voters.
    pub async fn of(size: usize) -> Self {
        Self::with(size, 50_000).await
    }

    pub async fn with(size: usize, snapshot_entries: u64) -> Self {
        init_tracing();
        let root = tempfile::tempdir().expect("a directory");
        let mut group =
            Self { _root: root, places: Vec::new(), snapshot_entries, election_timeout: election_timeout() };
        for n in 0..size {
            group.add_place().await;
            let mode = if n == 0 { Mode::Bootstrap } else { group.join_mode(0) };
            group.start(n, mode).await.expect("starts");
        }
        group.wait_voters(size).await;
        group
    }

    pub async fn add_place(&mut self) -> usize {
        let n = self.places.len();
        let dir = self._root.path().join(format!("replica {n}"));
        let (peer_addr, api_addr) = (free_addr().await, free_addr().await);
        self.places.push(ReplicaSlot { dir, peer_addr, advertise: None, api_addr, running: None });
        n
    }

    pub fn join_mode(&self, through: usize) -> Mode {
        Mode::Join { addr: self.places[through].api_addr.to_string() }
    }

    pub fn options(&self, n: usize, mode: Mode) -> Options {
        let place = &self.places[n];
        let mut options =
            Options::new(place.dir.clone(), &place.peer_addr.to_string(), &place.api_addr.to_string(), mode);
        options.join_token = "secret".into();
        options.peer_advertise = place.advertise.map(|addr| addr.to_string());
        options.snapshot_entries = self.snapshot_entries;
        options.election_timeout = self.election_timeout;
        options.log.reserve_bytes = 1 << 20;
        options
    }

    pub async fn start(&mut self, n: usize, mode: Mode) -> Result<(), StartError> {
        let replica = Replica::start(self.options(n, mode)).await?;
        let listener = proto::server::listen(self.places[n].api_addr).await.expect("the API's port is free");
        let service = ClusterServer::new(JoinApi(replica.clone()));
        let api = tokio::spawn(async move {
            let server = tonic::transport::Server::builder();
            let _ = server.serve_with_incoming(service, TcpListenerStream::new(listener)).await;
        });
        self.places[n].running = Some(Running { replica, api });
        Ok(())
    }

    pub fn replica(&self, n: usize) -> &Replica {
        &self.places[n].running.as_ref().expect("it runs").replica
    }

    pub fn running(&self) -> impl Iterator<Item = (usize, &Replica)> {
        let running = |(n, place): (usize, &'_ ReplicaSlot)| -> Option<usize> { place.running.as_ref().map(|_| n) };
        let numbers: Vec<usize> = self.places.iter().enumerate().filter_map(running).collect();
        numbers.into_iter().map(|n| (n, self.replica(n)))
    }

    /// Shuts a replica down gracefully, as on SIGTERM.
    pub async fn stop(&mut self, n: usize) {
        let Running { replica, api } = self.places[n].running.take().expect("it runs");
        replica.shutdown().await;
        api.abort();
        let _ = api.await;
    }

    /// Aborts a replica, as on SIGKILL.
    pub async fn kill(&mut self, n: usize) {
        let Running { replica, api } = self.places[n].running.take().expect("it runs");
        replica.abort().await;
        api.abort();
        let _ = api.await;
    }

    /// Closes a replica's client port while Raft keeps running, like a firewall.
    pub async fn shut_to_clients(&mut self, n: usize) {
        let api = &self.places[n].running.as_ref().expect("it runs").api;
        api.abort();
        until(SOON, || api.is_finished().then_some(())).await.expect("it ends");
    }

    pub async fn resume(&mut self, n: usize) {
        self.start(n, Mode::Resume).await.expect("it starts again");
    }

    /// Waits for a leader, and returns its slot.
    pub async fn leader(&self) -> usize {
        let found = until(SOON, || self.running().find(|(_, replica)| replica.is_leader()).map(|(n, _)| n)).await;
        found.expect("a leader within time")
    }

    pub async fn wait_voters(&self, count: usize) {
        let all = until(SOON, || {
            let agree = self.running().all(|(_, replica)| {
                let members = replica.members();
                members.len() == count && members.iter().all(|member| member.voter)
            });
            agree.then_some(())
        });
        all.await.unwrap_or_else(|| {
            let members: Vec<_> = self.running().map(|(n, replica)| (n, replica.members())).collect();
            panic!("{count} voters within time: {members:#?}")
        });
    }

    /// Proposes through the current leader, retrying with the same request ID until there is an outcome.
    pub async fn open_session(&self, request: u64) -> Outcome {
        let began = Instant::now();
        loop {
            let leader = self.leader().await;
            match self.replica(leader).propose(session(request)).await {
                Ok((outcome, _)) => return outcome,
                Err(err) if began.elapsed() < SOON => {
                    assert!(!matches!(err, ProposeError::TooLarge { .. }), "{err}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(err) => panic!("request {request}: {err}"),
            }
        }
    }

    /// Waits until all running replicas have applied the same entry, and compares their digests.
    pub async fn assert_equal(&self) {
        let same = until(SOON, || {
            let mut states: Vec<_> = self.running().map(|(n, replica)| (n, replica.state())).collect();
            let first = states.first()?.1.meta.applied;
            if states.iter().any(|(_, state)| state.meta.applied != first) {
                return None;
            }
            Some(states.iter_mut().map(|(n, state)| (*n, state.digest_from_scratch())).collect::<Vec<_>>())
        });
        let Some(digests) = same.await else {
            let at: Vec<_> = self.running().map(|(n, replica)| (n, replica.metrics())).collect();
            panic!("all at one index within time: {at:#?}");
        };
        assert!(digests.iter().all(|(_, digest)| *digest == digests[0].1), "digests differ: {digests:x?}");
    }

    pub async fn stop_all(mut self) {
        for n in 0..self.places.len() {
            if self.places[n].running.is_some() {
                self.stop(n).await;
            }
        }
    }
}

pub fn request_id(request: u64) -> RequestId {
    let mut id = [0u8; 16];
    id[8..].copy_from_slice(&request.to_be_bytes());
    RequestId(id)
}

/// A command with a visible effect: each request opens one session.
pub fn session(request: u64) -> Cmd {
    Cmd {
        request: Some(request_id(request)),
        actor: "tests".to_owned(),
        body: Command::OpenSession { owner: format!("owner of {request}"), ttl_ms: 60_000 },
    }
}

pub async fn until<T>(limit: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = look() {
            return Some(found);
        }
        if began.elapsed() > limit {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// A TCP proxy at `addr` that a test can cut.
pub struct Wire {
    pub addr: SocketAddr,
    cut: tokio::sync::watch::Sender<bool>,
    narrow: Arc<AtomicBool>,
    holds_requests: tokio::sync::watch::Sender<bool>,
    holds_answers: tokio::sync::watch::Sender<bool>,
    _task: JoinHandle<()>,
}

impl Wire {
    pub async fn to(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound");
        let (cut, is_cut) = tokio::sync::watch::channel(false);
        let narrow = Arc::new(AtomicBool::new(false));
        let is_narrow = narrow.clone();
        let (holds_requests, requests_held) = tokio::sync::watch::channel(false);
        let (holds_answers, answers_held) = tokio::sync::watch::channel(false);
        let task = tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let (mut is_cut, is_narrow) = (is_cut.clone(), is_narrow.clone());
                let (requests_held, answers_held) = (requests_held.clone(), answers_held.clone());
                tokio::spawn(async move {
                    if *is_cut.borrow() {
                        return;
                    }
                    let Ok(mut far) = tokio::net::TcpStream::connect(to).await else { return };
                    let ((near_read, near_write), (far_read, far_write)) = (near.split(), far.split());
                    tokio::select! {
                        _ = carry(near_read, far_write, Some(&is_narrow), requests_held) => {}
                        _ = carry(far_read, near_write, None, answers_held) => {}
                        _ = is_cut.wait_for(|cut| *cut) => {}
                    }
                });
            }
        });
        Self { addr, cut, narrow, holds_requests, holds_answers, _task: task }
    }

    /// While set, a connection stalls at its first large message.
    pub fn narrow(&self, narrow: bool) {
        self.narrow.store(narrow, Ordering::Relaxed);
    }

    pub fn cut(&self, cut: bool) {
        self.cut.send_replace(cut);
    }

    /// Holds requests back, or delivers the held ones.
    pub fn hold_requests(&self, hold: bool) {
        self.holds_requests.send_replace(hold);
    }

    pub fn hold_answers(&self, hold: bool) {
        self.holds_answers.send_replace(hold);
    }
}

async fn carry(
    mut from: tokio::net::tcp::ReadHalf<'_>,
    mut to: tokio::net::tcp::WriteHalf<'_>,
    narrow: Option<&AtomicBool>,
    mut held: tokio::sync::watch::Receiver<bool>,
) -> std::io::Result<()> {
    const LARGE: usize = 4_096;
    let mut bytes = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut bytes).await?;
        if read == 0 {
            return Ok(());
        }
        while read > LARGE && narrow.is_some_and(|narrow| narrow.load(Ordering::Relaxed)) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let _ = held.wait_for(|held| !held).await;
        to.write_all(&bytes[..read]).await?;
    }
}

fn init_tracing() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        if let Ok(wanted) = std::env::var("ARES_TEST_LOG") {
            let filter: Targets = wanted.parse().expect("ARES_TEST_LOG is a tracing filter");
            let _ = tracing_subscriber::registry().with(tracing_subscriber::fmt::layer()).with(filter).try_init();
        }
    });
}
