//! The agents' service of one replica, spoken to as an agent would.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use proto::client::JOIN_TOKEN;
use proto::desired::Mirror;
use proto::v1::agent_files_server::{AgentFiles, AgentFilesServer};
use proto::v1::agent_logs_server::{AgentLogs, AgentLogsServer};
use proto::v1::agents_client::AgentsClient;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::jobs_client::JobsClient;
use proto::v1::{
    AgentMessage, Desired, HeartbeatAck, LeaderMessage, MachineFacts, RegisterReply, RegisterRequest, leader_message,
};
use proto::{Failure, reason, v1};
use raft_node::api::requests::{self, ArrivalContext};
use raft_node::server::{self, Mode, Options, Running};
use statemachine::record::StoredReply;
use statemachine::{Cmd, Command, JobId, Outcome, Reply};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};
use vocabulary::release::PREVIOUS;

use crate::support::{SOON, free_addr, until};

/// A fake agent of a node without GPUs.
pub struct Agent {
    client: AgentsClient<Channel>,
    token: String,
    node: RegisterReply,
}

/// An agent's heartbeat stream.
pub struct Session {
    pub out: mpsc::Sender<AgentMessage>,
    from_leader: Streaming<LeaderMessage>,
    mirror: Mirror,
}

fn machine() -> MachineFacts {
    MachineFacts {
        name: "n1".into(),
        address: "127.0.0.1:1".into(),
        host: "n1".into(),
        machine_id: vec![1; 16].into(),
        boot_id: vec![1; 16].into(),
        version: "0".into(),
        cores_by_numa: vec![8],
        mem_mib: 1 << 10,
        kill: "cgroup".into(),
        ..Default::default()
    }
}

impl Agent {
    pub async fn register(at: &Running) -> Self {
        Self::of(at, machine()).await
    }

    async fn of(at: &Running, machine: MachineFacts) -> Self {
        let client = AgentsClient::connect(format!("http://{}", at.api_addr)).await.expect("it listens");
        let mut agent = Self { client, token: at.join_token.expose().to_owned(), node: RegisterReply::default() };
        agent.node = agent.after(machine, 0).await.expect("registered");
        agent
    }

    /// A registration that follows the one of this epoch.
    async fn after(&mut self, machine: MachineFacts, after_epoch: u64) -> Result<RegisterReply, Status> {
        let request = self.joining(RegisterRequest { machine: Some(machine), after_epoch, ..Default::default() });
        self.client.register(request).await.map(Response::into_inner)
    }

    fn joining<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(JOIN_TOKEN, self.token.parse().expect("plain ASCII"));
        request
    }

    /// Opens a stream without sending anything.
    pub async fn connect(&mut self) -> Session {
        let (out, messages) = mpsc::channel(4);
        let request = self.joining(ReceiverStream::new(messages));
        let from_leader = self.client.session(request).await.expect("the leader listens").into_inner();
        Session { out, from_leader, mirror: Mirror::default() }
    }

    pub fn beat(&self, heartbeat: u64) -> AgentMessage {
        AgentMessage { node_id: self.node.node_id, epoch: self.node.epoch, heartbeat, ..Default::default() }
    }
}

impl Session {
    /// The next message that `wanted` takes.
    async fn next<T>(&mut self, what: &str, wanted: impl Fn(leader_message::What) -> Option<T>) -> T {
        let next = async {
            loop {
                let message = self.from_leader.next().await.expect("the stream goes on").expect("it speaks");
                if let Some(found) = message.what.and_then(&wanted) {
                    return found;
                }
            }
        };
        tokio::time::timeout(SOON, next).await.unwrap_or_else(|_| panic!("no {what} within time"))
    }

    /// The whole set after its next change.
    async fn desired(&mut self) -> Desired {
        use leader_message::What;
        let update =
            self.next("desired set", |what| matches!(what, What::Desired(_) | What::Changes(_)).then_some(what)).await;
        let Some(What::Desired(set)) = self.mirror.whole(update) else { panic!("a change was missed") };
        set
    }

    async fn changes(&mut self) -> v1::DesiredChanges {
        self.next("change", |what| if let leader_message::What::Changes(new) = what { Some(new) } else { None }).await
    }

    /// The acknowledgement of this heartbeat.
    pub async fn acknowledged(&mut self, heartbeat: u64) -> HeartbeatAck {
        let wanted = |what| match what {
            leader_message::What::Ack(ack) if ack.heartbeat == heartbeat => Some(ack),
            _ => None,
        };
        self.next("acknowledgement", wanted).await
    }
}

async fn submit(at: &Running) -> JobId {
    submit_with_gpus(at, 0).await
}

async fn submit_with_gpus(at: &Running, gpus: u16) -> JobId {
    let submit = crate::world::job(crate::world::gpus(gpus));
    let body = Command::SubmitJob(Box::new(submit));
    let cmd = Cmd { request: None, actor: "tests".into(), body };
    match at.replica.propose(cmd).await.expect("committed").0 {
        Outcome::Done(Reply::Stored(StoredReply::Job(job))) => job,
        other => panic!("{other:?}"),
    }
}

async fn options(dir: &TempDir, mode: Mode) -> Options {
    Options {
        listen: Some("127.0.0.1:0".into()),
        peer_listen: Some(free_addr().await.to_string()),
        ..crate::support::server_options(dir.path().join("replica"), mode)
    }
}

async fn cluster(dir: &TempDir) -> Running {
    let running = server::start(options(dir, Mode::Bootstrap).await).await.expect("it starts");
    until(SOON, || running.replica.is_leader().then_some(())).await.expect("it leads");
    // The leader's loops start shortly after its election.
    tokio::time::sleep(Duration::from_millis(200)).await;
    running
}

async fn nodes(at: &Running) -> Vec<v1::Node> {
    let mut client = ClusterClient::connect(format!("http://{}", at.api_addr)).await.expect("it listens");
    client.list_nodes(v1::ListNodesRequest::default()).await.expect("listed").into_inner().nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_agents_of_the_previous_release_or_later_can_register() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    for version in ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"] {
        let old = MachineFacts { version: version.into(), ..machine() };
        let refusal = Failure::from(agent.after(old, agent.node.epoch).await.expect_err("it is too old"));
        assert_eq!(refusal.reason, reason::CONFLICT.name, "no release exits on this reason");
        assert!(refusal.message.contains(PREVIOUS), "{refusal:?}");
    }
    for version in [PREVIOUS, env!("CARGO_PKG_VERSION")] {
        let served = MachineFacts { version: version.into(), ..machine() };
        agent.node = agent.after(served, agent.node.epoch).await.expect("registered");
        assert_eq!(nodes(&running).await[0].version, version);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_agent_that_registered_before_the_upgrade_gets_no_work_until_it_is_upgraded() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    // This is what an old leader stored.
    let request = RegisterRequest {
        machine: Some(MachineFacts { version: "0.5.0".into(), ..machine() }),
        after_epoch: agent.node.epoch,
        ..Default::default()
    };
    let register =
        requests::register(request, ArrivalContext { real_ms: 0, is_at_latest_level: true }).expect("valid fields");
    let cmd = Cmd { request: None, actor: "tests".into(), body: Command::RegisterNode(Box::new(register)) };
    let outcome = running.replica.propose(cmd).await.expect("committed").0;
    let Outcome::Done(Reply::Registered { epoch, .. }) = outcome else { panic!("{outcome:?}") };
    agent.node.epoch = epoch;
    let job = submit(&running).await;

    let mut session = agent.connect().await;
    for heartbeat in 0..3 {
        session.out.send(agent.beat(heartbeat)).await.expect("sent");
        let answer = session.next("answer", Some).await;
        let leader_message::What::Reregister(refusal) = answer else { panic!("{answer:?}") };
        assert!(!refusal.superseded, "a superseded agent would kill its jobs");
    }
    let report =
        v1::SyncCheckpointsRequest { node: "n1".into(), machine_id: machine().machine_id, ..Default::default() };
    let report = agent.joining(report);
    let refusal = agent.client.sync_checkpoints(report).await.expect_err("it would delete copies");
    assert_eq!(Failure::from(refusal).reason, reason::CONFLICT.name);
    let node = nodes(&running).await.remove(0);
    assert_eq!((node.state.as_str(), node.leases), ("SILENT", 0));
    assert!(node.reason.contains("0.5.0") && node.reason.contains(PREVIOUS), "{}", node.reason);

    agent.node = agent.after(machine(), epoch).await.expect("registered");
    let mut session = agent.connect().await;
    session.out.send(agent.beat(1)).await.expect("sent");
    while !session.desired().await.leases.iter().any(|lease| lease.job_id == job.0) {}
    drop(session);
    running.stop().await;
}

/// A fake agent that only answers identity probes.
struct Older;

#[tonic::async_trait]
impl AgentLogs for Older {
    type ReadLogStream = ReceiverStream<Result<v1::LogChunk, Status>>;
    type SendInputStream = ReceiverStream<Result<v1::InputWanted, Status>>;

    async fn send_input(
        &self,
        _: Request<Streaming<v1::InputPiece>>,
    ) -> Result<Response<Self::SendInputStream>, Status> {
        Err(Status::unimplemented("not part of this"))
    }

    async fn read_log(&self, _: Request<v1::ReadLogRequest>) -> Result<Response<Self::ReadLogStream>, Status> {
        Err(Status::unimplemented("not part of this"))
    }

    async fn measure(&self, _: Request<v1::MeasureRequest>) -> Result<Response<v1::MeasureReply>, Status> {
        Err(Status::unimplemented("not part of this"))
    }

    async fn identify(&self, _: Request<v1::IdentifyRequest>) -> Result<Response<v1::IdentifyReply>, Status> {
        let MachineFacts { machine_id, boot_id, .. } = machine();
        Ok(Response::new(v1::IdentifyReply { machine_id, boot_id, instance: vec![1; 16].into(), ..Default::default() }))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cloned_node_cannot_replace_one_that_still_responds() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let serving = Server::builder().add_service(AgentLogsServer::new(Older));
    let older = tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));

    let mut agent = Agent::of(&running, MachineFacts { address: address.clone(), ..machine() }).await;
    let (mut session, epoch) = (agent.connect().await, agent.node.epoch);
    let clone = MachineFacts { address: "127.0.0.2:1".into(), boot_id: vec![2; 16].into(), ..machine() };
    session.out.send(agent.beat(1)).await.expect("sent");
    session.acknowledged(1).await;
    let refused = Failure::from(agent.after(clone.clone(), epoch).await.expect_err("two agents have the same name"));
    assert_eq!(refused.reason, reason::IDENTITY_CONFLICT.name, "{refused:?}");
    let node_reason = nodes(&running).await[0].reason.clone();
    assert!(node_reason.contains(&address) && node_reason.contains("127.0.0.2:1"), "{node_reason}");

    older.abort();
    let _ = older.await;
    session.out.send(agent.beat(2)).await.expect("sent");
    session.acknowledged(2).await;
    let waits = Failure::from(agent.after(clone.clone(), epoch).await.expect_err("the older one may be alive"));
    assert!(waits.reason == reason::BUSY.name && waits.retry_after.is_some(), "{waits:?}");
    // The same machine after a reboot.
    let rebooted = MachineFacts { address: "127.0.0.1:2".into(), ..clone };
    assert!(agent.after(rebooted, epoch).await.expect("it takes its own place").epoch > epoch);
    let node_reason = nodes(&running).await[0].reason.clone();
    assert!(!node_reason.contains("two agents"), "{node_reason}");
    drop(session);
    running.stop().await;
}

/// Agents listen on ephemeral ports, so any server may inherit a dead agent's address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_server_at_a_dead_agents_address_does_not_reject_its_successor() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let serving = Server::builder().add_service(AgentFilesServer::new(Other(Arc::default())));
    tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));

    let older = MachineFacts { address: address.clone(), machine_id: vec![2; 16].into(), ..machine() };
    let mut agent = Agent::of(&running, older).await;
    let mut session = agent.connect().await;
    session.out.send(agent.beat(1)).await.expect("sent");
    session.acknowledged(1).await;
    let successor = MachineFacts { machine_id: vec![9; 16].into(), ..machine() };
    let failure = Failure::from(agent.after(successor, agent.node.epoch).await.expect_err("it may be alive"));
    assert_eq!(failure.reason, reason::BUSY.name, "{failure:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_placed_on_a_dead_agent_during_the_probe_only_delays_its_successor() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let mut agent = Agent::of(&running, MachineFacts { address, machine_id: vec![7; 16].into(), ..machine() }).await;
    let mut session = agent.connect().await;
    session.out.send(agent.beat(1)).await.expect("sent");
    assert!(session.desired().await.leases.is_empty());

    let place_then_respond = async {
        tokio::time::timeout(SOON, listener.accept()).await.expect("a probe").expect("a connection");
        submit(&running).await;
        assert_eq!(session.desired().await.leases.len(), 1);
        // This agent has another machine ID, which proves that the registered one is gone.
        let serving = Server::builder().add_service(AgentLogsServer::new(Older));
        tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
    };
    let successor = MachineFacts { machine_id: vec![9; 16].into(), ..machine() };
    let (response, ()) = tokio::join!(agent.after(successor, agent.node.epoch), place_then_respond);
    let failure = Failure::from(response.expect_err("the node holds a lease"));
    assert!(failure.reason == reason::BUSY.name && failure.retry_after.is_some(), "{failure:?}");
    drop(session);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reinstalled_under_another_name_waits_for_its_leased_gpus() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let gpu = v1::GpuFacts { uuid: format!("GPU-{:032x}", 1), r#type: "h100".into(), mem_mib: 1, ..Default::default() };
    let links = v1::MachineLinks { gpus: 1, nvlinks: vec![0], pci: vec![0], numa: vec![0], ..Default::default() };
    let older = MachineFacts { gpus: vec![gpu], links: Some(links), ..machine() };
    let mut agent = Agent::of(&running, older.clone()).await;
    let mut session = agent.connect().await;
    session.out.send(agent.beat(1)).await.expect("sent");
    assert!(session.desired().await.leases.is_empty());
    submit_with_gpus(&running, 1).await;
    assert_eq!(session.desired().await.leases.len(), 1);
    session.out.send(agent.beat(2)).await.expect("sent");
    session.acknowledged(2).await;

    let successor = MachineFacts { name: "n2".into(), machine_id: vec![9; 16].into(), ..older };
    let mut refusal = async || Failure::from(agent.after(successor.clone(), 0).await.expect_err("the GPU is leased"));
    assert_eq!(refusal().await.reason, reason::IDENTITY_CONFLICT.name, "the owner is alive");
    let deferred = async {
        while refusal().await.reason != reason::BUSY.name {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(SOON, deferred).await.expect("BUSY once the owner is silent");
    drop(session);
    running.stop().await;
}

/// A fake agent with a configurable answer to preflight queries.
struct Other(Arc<AtomicBool>);

#[tonic::async_trait]
impl AgentFiles for Other {
    type FetchFilesStream = ReceiverStream<Result<v1::FilePiece, Status>>;

    async fn fetch_files(&self, _: Request<v1::FetchFilesRequest>) -> Result<Response<Self::FetchFilesStream>, Status> {
        Err(Status::unimplemented("not part of this"))
    }

    async fn look(&self, request: Request<v1::LookRequest>) -> Result<Response<v1::LookReply>, Status> {
        let shown = request.into_inner().body.unwrap_or_default();
        assert_eq!(shown.argv, ["python3"], "the program without its words");
        Ok(Response::new(v1::LookReply { has_all: self.0.load(Ordering::Relaxed) }))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_program_is_looked_up_on_the_other_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    let mut session = agent.connect().await;
    session.out.send(agent.beat(1)).await.expect("sent");
    assert!(session.desired().await.leases.is_empty());
    submit(&running).await;
    let token = session.desired().await.leases[0].token;
    let seek = async |agent: &mut Agent, lacks: &str| {
        let lacks = lacks.to_owned();
        let request = agent.joining(v1::SeekRequest { node_id: agent.node.node_id, token, lacks });
        let reply = agent.client.seek(request).await.expect("answered").into_inner();
        (reply.elsewhere, reply.later)
    };
    assert_eq!(seek(&mut agent, "program a").await, (false, false), "there is no other machine");

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let has_all = Arc::new(AtomicBool::new(true));
    let serving = Server::builder().add_service(AgentFilesServer::new(Other(has_all.clone())));
    let serving = tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
    let ids = vec![2; 16];
    let facts = MachineFacts { name: "n2".into(), machine_id: ids.clone().into(), boot_id: ids.into(), ..machine() };
    let mut other = Agent::of(&running, MachineFacts { address, ..facts }).await;
    let mut heard = other.connect().await;
    heard.out.send(other.beat(1)).await.expect("sent");
    heard.acknowledged(1).await;
    assert_eq!(seek(&mut agent, "program b").await, (true, false));
    assert_eq!(seek(&mut other, "program b").await, (false, false), "the attempt is not there");
    has_all.store(false, Ordering::Relaxed);
    assert_eq!(seek(&mut agent, "program b").await, (false, false));
    serving.abort();
    let _ = serving.await;
    assert_eq!(seek(&mut agent, "program c").await, (false, true), "it may have it");
    drop((session, heard));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_node_is_listed_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let names = async || nodes(&running).await.into_iter().map(|node| node.name).collect::<Vec<_>>();
    Agent::register(&running).await;
    Agent::of(&running, MachineFacts { name: "other".into(), machine_id: vec![3; 16].into(), ..machine() }).await;
    assert_eq!(names().await, ["n1", "other"]);
    Agent::of(&running, MachineFacts { name: "renamed".into(), ..machine() }).await;
    assert_eq!(names().await, ["other", "renamed"]);
    Agent::of(&running, MachineFacts { name: "renamed".into(), boot_id: vec![7; 16].into(), ..machine() }).await;
    assert_eq!(names().await, ["other", "renamed"], "also after its next boot");
    assert_eq!(nodes(&running).await[1].former_names, ["n1"]);
    let cloned = MachineFacts { name: "cloned".into(), boot_id: vec![2; 16].into(), ..machine() };
    Agent::of(&running, cloned).await;
    assert_eq!(names().await, ["other", "renamed", "cloned"], "a machine of its own");
    assert_eq!(nodes(&running).await[1].former_names, ["n1"], "a clone does not take them");

    // It is counted once, too.
    let mut at = ClusterClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    assert_eq!(at.status(v1::StatusRequest {}).await.expect("answered").into_inner().nodes, 3);
    let mut jobs = JobsClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    let shape = Some(v1::Shape { nodes: 4, ranks_per_node: 1, ..Default::default() });
    let body = Some(v1::Body { argv: vec!["true".into()], ..Default::default() });
    let job = v1::JobSpec { shape, body, ..Default::default() };
    let four = v1::SubmitJobRequest::new(job, "u");
    let why = jobs.preview_job(four).await.expect("answered").into_inner();
    assert!(why.reason.contains("the cluster has 3 of that kind"), "{why:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_heartbeat_on_an_old_stream_does_not_displace_the_new_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    let (mut old, mut new) = (agent.connect().await, agent.connect().await);
    new.out.send(agent.beat(1)).await.expect("sent");
    assert!(new.desired().await.leases.is_empty());
    // A delayed heartbeat arrives on the abandoned stream, which stays open.
    old.out.send(agent.beat(1)).await.expect("sent");
    old.acknowledged(1).await;
    new.out.send(agent.beat(2)).await.expect("sent");
    new.acknowledged(2).await;

    let job = submit(&running).await;
    let set = new.desired().await;
    assert_eq!(set.leases.iter().map(|lease| lease.job_id).collect::<Vec<_>>(), [job.0], "{set:?}");
    drop((old, new));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_small_job_body_is_sent_with_its_lease() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    let mut session = agent.connect().await;
    session.out.send(agent.beat(1)).await.expect("sent");
    session.desired().await;
    let mut jobs = JobsClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    for (bytes, comes_along) in [(100, true), (20_000, false)] {
        let argv = vec!["echo".to_owned(), "x".repeat(bytes)];
        let body = Some(v1::Body { argv: argv.clone(), ..Default::default() });
        let shape = Some(v1::Shape { mem_mib_per_rank: 100, ..Default::default() });
        let job = v1::JobSpec { body, shape, ..Default::default() };
        let submit = v1::SubmitJobRequest::new(job, "u");
        let job_id = jobs.submit_job(submit).await.expect("accepted").into_inner().job_id;
        let changes = session.changes().await;
        assert_eq!(changes.leases.iter().map(|lease| lease.job_id).collect::<Vec<_>>(), [job_id]);
        let bodies: Vec<_> = changes.bodies.into_iter().map(|body| (body.job_id, body.argv)).collect();
        assert_eq!(bodies, Vec::from_iter(comes_along.then_some((job_id, argv))));
    }
    drop(session);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_agents_with_the_join_token_can_read_a_jobs_environment_values() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    let mut jobs = JobsClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    let env = [("KEY".to_owned(), "secret".to_owned())].into();
    let body = v1::Body { argv: vec!["true".into()], env, ..Default::default() };
    let job = v1::JobSpec { body: Some(body), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "u");
    let job_id = jobs.submit_job(submit).await.expect("accepted").into_inner().job_id;

    let fetch = v1::FetchBodiesRequest { job_ids: vec![job_id] };
    let (node_id, epoch) = (agent.node.node_id, agent.node.epoch);
    let report = v1::ReportRequest { node_id, epoch, ..Default::default() };
    let health = v1::ReportHealthRequest { node_id, epoch, ..Default::default() };
    let refused = [
        agent.client.fetch_bodies(fetch.clone()).await.err(),
        agent.client.report(report.clone()).await.err(),
        agent.client.report_health(health.clone()).await.err(),
    ];
    for refusal in refused {
        let refusal = Failure::from(refusal.expect("any caller could say it"));
        assert_eq!(refusal.reason, reason::JOIN_TOKEN_REFUSED.name, "{refusal:?}");
    }
    let (fetch, report, health) = (agent.joining(fetch), agent.joining(report), agent.joining(health));
    let bodies = agent.client.fetch_bodies(fetch).await.expect("fetched").into_inner().bodies;
    assert_eq!(bodies[0].env["KEY"], "secret");
    agent.client.report(report).await.expect("heard");
    agent.client.report_health(health).await.expect("heard");

    let get = v1::GetJobRequest::of(job_id);
    let shown = jobs.get_job(get).await.expect("shown").into_inner();
    let env = shown.spec.and_then(|spec| spec.body).expect("it has a command").env;
    assert_eq!(env.into_iter().collect::<Vec<_>>(), [("KEY".to_owned(), String::new())]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_is_out_of_service_until_space_is_freed() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut agent = Agent::register(&running).await;
    let (node_id, epoch) = (agent.node.node_id, agent.node.epoch);
    let mut shown = Vec::new();
    for unfit in ["", "OK", "DISK_FULL: no room", "DISK_FULL: no room", "OK"] {
        let report = v1::ReportHealthRequest { node_id, epoch, unfit: unfit.into(), ..Default::default() };
        let report = agent.joining(report);
        agent.client.report_health(report).await.expect("heard");
        let node = nodes(&running).await.remove(0);
        shown.push(node.state == "OUT" && node.reason.starts_with("DISK_FULL"));
        // Only once, because the leader caches its metrics.
        if shown == [false, false, true] {
            let series = format!("ares_node_disk_fault{{node=\"{}\",reason=\"DISK_FULL\"}} 1", node.name);
            assert!(crate::http::scraped(&running).await.contains(&series));
        }
    }
    assert_eq!(shown, [false, false, true, true, false]);

    let mut cluster = ClusterClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    let drain = v1::SetNodeAdminRequest {
        request_id: proto::request_id(),
        node: nodes(&running).await.remove(0).name,
        out_reason: "new fans".into(),
        ..Default::default()
    };
    cluster.set_node_admin(drain).await.expect("taken out");
    for unfit in ["DISK_FULL: no room", "OK"] {
        let report =
            agent.joining(v1::ReportHealthRequest { node_id, epoch, unfit: unfit.into(), ..Default::default() });
        agent.client.report_health(report).await.expect("heard");
        assert!(nodes(&running).await.remove(0).reason.starts_with("new fans"), "an operator's word stays");
    }
    running.stop().await;
}

/// An agent that starts after a GPU vanished renumbers the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gpu_fault_is_matched_by_uuid_rather_than_slot() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let uuid = |nth: u8| format!("GPU-{nth:032x}");
    let gpu = |nth| v1::GpuFacts { uuid: uuid(nth), r#type: "h100".into(), mem_mib: 1, ..Default::default() };
    let links =
        v1::MachineLinks { gpus: 3, nvlinks: vec![0; 9], pci: vec![0; 9], numa: vec![0; 3], ..Default::default() };
    let mut agent =
        Agent::of(&running, MachineFacts { gpus: (0..3).map(gpu).collect(), links: Some(links), ..machine() }).await;
    let (node_id, epoch) = (agent.node.node_id, agent.node.epoch);
    let fact = v1::GpuHealthFact { slot: 0, gpu_uuid: uuid(1), health: "QUARANTINED".into(), ..Default::default() };
    // A rejected fact must not discard the ones after it.
    let facts = vec![v1::GpuHealthFact { slot: 9, gpu_uuid: uuid(9), ..fact.clone() }, fact];
    let report = agent.joining(v1::ReportHealthRequest { node_id, epoch, facts, ..Default::default() });
    let refused = agent.client.report_health(report).await.expect_err("there is no such GPU");
    assert_eq!(Failure::from(refused).reason, reason::NOT_FOUND.name);
    let healths = || async {
        let gpus = nodes(&running).await.remove(0).gpus;
        gpus.into_iter().map(|gpu| gpu.health).collect::<Vec<_>>()
    };
    assert_eq!(healths().await, ["OK", "QUARANTINED", "OK"]);

    // A restarted agent does not know of the fault, and reports a transient condition. Another error only ends a job.
    let of = |gpu, health: &str, xid, end_lease| v1::GpuHealthFact {
        gpu_uuid: uuid(gpu),
        health: health.into(),
        xid,
        end_lease,
        ..Default::default()
    };
    for (facts, wanted) in [
        (vec![of(1, "DRAIN_WHEN_IDLE", 0, false), of(2, "DIRTY", 0, false)], ["OK", "QUARANTINED", "DIRTY"]),
        (vec![of(1, "OK", 0, false), of(2, "OK", 0, false)], ["OK", "QUARANTINED", "OK"]),
        (vec![of(2, "DRAIN_WHEN_IDLE", 63, false), of(2, "OK", 94, true)], ["OK", "QUARANTINED", "DRAIN_WHEN_IDLE"]),
    ] {
        let report = agent.joining(v1::ReportHealthRequest { node_id, epoch, facts, ..Default::default() });
        agent.client.report_health(report).await.expect("heard");
        assert_eq!(healths().await, wanted);
    }

    let mut cluster = ClusterClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    for (gpu, out_reason) in [(1, ""), (2, "odd results")] {
        let (request_id, node) = (proto::request_id(), "n1".to_owned());
        let admin = v1::SetGpuAdminRequest {
            request_id,
            node,
            gpu_uuid: uuid(gpu),
            out_reason: out_reason.into(),
            for_reset: false,
        };
        cluster.set_gpu_admin(admin).await.expect("changed");
    }
    assert_eq!(healths().await, ["OK", "OK", "QUARANTINED"]);
    let unknown = v1::SetGpuAdminRequest {
        request_id: proto::request_id(),
        node: "n1".into(),
        gpu_uuid: uuid(9),
        ..Default::default()
    };
    let refused = cluster.set_gpu_admin(unknown).await.expect_err("there is none");
    assert_eq!(Failure::from(refused).reason, reason::NOT_FOUND.name);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replicas_files_are_private_to_its_account() {
    let dir = tempfile::tempdir().expect("a directory");
    let replica = dir.path().join("replica");
    let mode = |path: &Path| std::fs::metadata(path).expect("there").permissions().mode() & 0o777;
    let open = |path: &Path| std::fs::set_permissions(path, Permissions::from_mode(0o755)).expect("its owner's");
    let running = cluster(&dir).await;
    assert_eq!(mode(&replica), 0o700);
    running.stop().await;

    // Use the open permissions of earlier releases.
    let inner = ["log", "image", "snapshots"].map(|name| replica.join(name));
    std::fs::create_dir_all(&inner[2]).expect("made");
    inner.iter().chain([&replica]).for_each(|path| open(path));
    let running = server::start(options(&dir, Mode::Resume).await).await.expect("it starts");
    assert_eq!(inner.each_ref().map(|path| mode(path)), [0o700; 3]);
    assert_eq!(["join-token", "env"].map(|name| mode(&replica.join(name))), [0o600; 2]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_submission_warns_of_a_lease_that_is_too_short_for_the_number_of_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = cluster(&dir).await;
    let mut jobs = JobsClient::connect(format!("http://{}", running.api_addr)).await.expect("it listens");
    let mut is_warned = async |lease_ttl_ms| {
        let body = v1::Body { argv: vec!["true".into()], ..Default::default() };
        let job = v1::JobSpec { body: Some(body), lease_ttl_ms, hold: true, ..Default::default() };
        !jobs.submit_job(v1::SubmitJobRequest::new(job, "u")).await.expect("accepted").into_inner().warning.is_empty()
    };
    let numbered = |n: u8| MachineFacts { name: format!("n{n}"), machine_id: vec![n; 16].into(), ..machine() };
    for n in 1..50 {
        Agent::of(&running, numbered(n)).await;
    }
    assert!(!is_warned(10_000).await);
    Agent::of(&running, numbered(50)).await;
    assert_eq!([is_warned(10_000).await, is_warned(11_000).await, is_warned(0).await], [true, false, false]);
    running.stop().await;
}
