//! A fake leader that the test controls. It accepts registrations, acknowledges heartbeats, serves desired sets and job
//! bodies, and records all reports.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::Stream;
use proto::v1::agents_server::{Agents, AgentsServer};
use proto::v1::inputs_server::{Inputs, InputsServer};
use proto::v1::report_item::What;
use proto::v1::{self, leader_message};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

pub const CLUSTER: &str = "00112233445566778899aabbccddeeff";
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct State {
    pub registrations: Vec<v1::RegisterRequest>,
    pub reports: Vec<v1::ReportItem>,
    pub health: Vec<v1::GpuHealthFact>,
    /// The last reported reason why the node takes no work.
    pub unfit: String,
    pub disk_filler: u64,
    /// Delays the next health report; with `true`, also rejects it.
    pub next_health: Option<(Duration, bool)>,
    pub heartbeats: u64,
    /// The warning in the latest heartbeat.
    pub remark: String,
    pub muted: bool,
    /// New sessions wait while this is set; `stalled_calls` counts them.
    pub stalls: bool,
    pub stalled_calls: u64,
    pub sessions: u64,
    /// The newest stream on which this replica can announce its election.
    pub standby: Option<mpsc::Sender<Result<v1::Elected, Status>>>,
    /// The next heartbeat ends its stream.
    pub closes_stream: bool,
    /// Messages with heartbeat number 0.
    pub hellos: u64,
    pub takes_no_reports: bool,
    pub reports_refused: u64,
    pub supersede: bool,
    /// Delays the responses to registrations and reports, which still take effect at once.
    pub answers_after: Duration,
    /// Generation of the cluster, at least 1.
    pub generation: u32,
    /// Name that belongs to another node.
    pub taken: String,
    is_gone: bool,
    /// What acknowledgements say of the cluster's replicas.
    pub members: String,
    /// Other nodes have what agents lack.
    pub elsewhere: bool,
    /// Jobs whose results are inputs.
    pub pinned: Vec<u64>,
    /// 0 = the agent's own retention holds.
    pub keep_files_ms: u64,
    bodies: BTreeMap<u64, v1::JobBody>,
    leases: BTreeMap<String, Vec<v1::DesiredLease>>,
    nodes: Vec<(Vec<u8>, String)>,
    epochs: u64,
    index: u64,
}

#[derive(Clone)]
pub struct Leader {
    pub addr: String,
    state: Arc<Mutex<State>>,
    changed: watch::Sender<u64>,
    /// Once this is dropped, nothing listens any more.
    end: Arc<Mutex<Option<oneshot::Sender<()>>>>,
}

impl Leader {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let (state, changed) = (Arc::default(), watch::channel(0).0);
        let (ending, end) = oneshot::channel();
        let leader = Self { addr, state, changed, end: Arc::new(Mutex::new(Some(ending))) };
        let service = AgentsServer::new(leader.clone());
        let serving =
            tonic::transport::Server::builder().add_service(service).add_service(InputsServer::new(leader.clone()));
        let serving = serving.serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(async move {
            tokio::select! {
                _ = serving => {}
                _ = end => {}
            }
        });
        leader
    }

    /// Stops the leader permanently.
    pub fn stop(&self) {
        self.end.lock().unwrap().take();
        self.state().is_gone = true;
        self.publish(self.state());
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Grants a lease on a node of this name, with its job's command.
    pub fn grant(&self, node: &str, lease: v1::DesiredLease, argv: &[&str]) {
        let mut state = self.state();
        let body = v1::JobBody {
            job_id: lease.job_id,
            argv: argv.iter().map(|arg| (*arg).to_owned()).collect(),
            ..Default::default()
        };
        state.bodies.entry(lease.job_id).or_insert(body);
        state.leases.entry(node.to_owned()).or_default().push(lease);
        self.publish(state);
    }

    pub fn set_body(&self, body: v1::JobBody) {
        self.state().bodies.insert(body.job_id, body);
    }

    pub fn change(&self, node: &str, change: impl FnOnce(&mut Vec<v1::DesiredLease>)) {
        let mut state = self.state();
        change(state.leases.entry(node.to_owned()).or_default());
        self.publish(state);
    }

    fn publish(&self, mut state: MutexGuard<'_, State>) {
        state.index += 1;
        let index = state.index;
        drop(state);
        self.changed.send_replace(index);
    }

    /// Polls the state until `look` returns a value.
    pub async fn until<T>(&self, what: &str, look: impl Fn(&State) -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(found) = look(&self.state()) {
                return found;
            }
            assert!(began.elapsed() < WAIT_TIMEOUT, "waited in vain for {what}; told: {:#?}", self.state().reports);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    pub async fn registered(&self, count: usize) -> v1::RegisterRequest {
        self.until("a registration", |state| state.registrations.get(count - 1).cloned()).await
    }

    /// The first registration that matches.
    pub async fn registration_with(&self, matches: impl Fn(&v1::RegisterRequest) -> bool) -> v1::RegisterRequest {
        self.until("a matching registration", |state| state.registrations.iter().find(|it| matches(it)).cloned()).await
    }

    pub async fn started(&self, token: u64) -> u32 {
        self.until("Started", |state| {
            reports_for(state, token).find_map(|what| match what {
                What::Started(started) => Some(started.port),
                _ => None,
            })
        })
        .await
    }

    /// The exits of all ranks of one part, once it is released.
    pub async fn exits(&self, token: u64) -> Vec<v1::RankExit> {
        self.until("Exited and released", |state| {
            let released = reports_for(state, token)
                .any(|what| matches!(what, What::Exited(v1::Exited { released: true, .. }) | What::Released(_)));
            released.then(|| {
                reports_for(state, token)
                    .flat_map(|what| match what {
                        What::Exited(exited) => exited.exits.clone(),
                        _ => Vec::new(),
                    })
                    .collect()
            })
        })
        .await
    }

    pub async fn failure(&self, token: u64) -> v1::LaunchFailed {
        self.until("LaunchFailed", |state| {
            reports_for(state, token).find_map(|what| match what {
                What::LaunchFailed(failed) => Some(failed.clone()),
                _ => None,
            })
        })
        .await
    }
}

pub fn reports_for(state: &State, token: u64) -> impl Iterator<Item = &What> {
    state.reports.iter().filter(move |item| item.token == token).filter_map(|item| item.what.as_ref())
}

/// A lease of one rank on one node.
pub fn lease(token: u64) -> v1::DesiredLease {
    v1::DesiredLease {
        token,
        job_id: token,
        attempt: 1,
        ranks: 1,
        world_size: 1,
        nodes: 1,
        ttl_ms: 30_000,
        kill_grace_ms: 2_000,
        go: true,
        ..Default::default()
    }
}

/// The agent of another test may still dial this port, if its replica had it. Ours have no join token.
fn check_caller<T>(request: &Request<T>) -> Result<(), Status> {
    if request.metadata().get(proto::client::JOIN_TOKEN).is_some_and(|token| !token.is_empty()) {
        return Err(Status::unavailable("this leader belongs to another test"));
    }
    Ok(())
}

type Down = Pin<Box<dyn Stream<Item = Result<v1::LeaderMessage, Status>> + Send>>;

#[tonic::async_trait]
impl Inputs for Leader {
    async fn locate(&self, _: Request<v1::LocateInputRequest>) -> Result<Response<v1::LocateInputReply>, Status> {
        Err(Status::not_found("no job has inputs"))
    }

    async fn list_pinned(&self, _: Request<v1::PinnedJobs>) -> Result<Response<v1::PinnedJobs>, Status> {
        let state = self.state();
        Ok(Response::new(v1::PinnedJobs { job_ids: state.pinned.clone(), keep_ms: state.keep_files_ms }))
    }
}

#[tonic::async_trait]
impl Agents for Leader {
    async fn report_history(
        &self,
        _: Request<v1::ReportHistoryRequest>,
    ) -> Result<Response<v1::ReportHistoryReply>, Status> {
        Err(Status::failed_precondition("this leader asks for no history"))
    }

    type SessionStream = Down;

    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::RegisterReply>, Status> {
        check_caller(&request)?;
        let reply = self.take_registration(request.into_inner())?;
        self.commit().await;
        Ok(Response::new(reply))
    }

    async fn session(&self, request: Request<Streaming<v1::AgentMessage>>) -> Result<Response<Down>, Status> {
        if self.state().is_gone {
            return Err(proto::error::refusal(proto::reason::STOPPING, "it is gone"));
        }
        self.stall().await;
        self.state().sessions += 1;
        let mut up = request.into_inner();
        let (down, stream) = mpsc::channel(64);
        let leader = self.clone();
        let mut changed = self.changed.subscribe();
        tokio::spawn(async move {
            let mut agent: Option<(String, u64)> = None;
            loop {
                tokio::select! {
                    message = up.message() => {
                        let Ok(Some(message)) = message else { return };
                        if leader.state().is_gone { return }
                        if std::mem::take(&mut leader.state().closes_stream) { return }
                        let first = agent.is_none();
                        agent = leader.answer(&message, &down).await;
                        if first { leader.send_desired(&agent, &down).await; }
                    }
                    _ = changed.changed() => leader.send_desired(&agent, &down).await,
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    type WatchElectionsStream = ReceiverStream<Result<v1::Elected, Status>>;

    async fn watch_elections(
        &self,
        request: Request<v1::WatchElectionsRequest>,
    ) -> Result<Response<Self::WatchElectionsStream>, Status> {
        check_caller(&request)?;
        let (announce, stream) = mpsc::channel(1);
        self.state().standby = Some(announce);
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Result<Response<v1::ReportReply>, Status> {
        if self.state().takes_no_reports {
            self.state().reports_refused += 1;
            return Err(proto::error::refusal(proto::reason::STOPPING, "it is gone"));
        }
        let items = request.into_inner().items;
        let refusals = vec![String::new(); items.len()];
        self.state().reports.extend(items);
        self.commit().await;
        Ok(Response::new(v1::ReportReply { refusals }))
    }

    async fn report_health(
        &self,
        request: Request<v1::ReportHealthRequest>,
    ) -> Result<Response<v1::ReportHealthReply>, Status> {
        let (wait, is_turned_away) = self.state().next_health.take().unwrap_or_default();
        tokio::time::sleep(wait).await;
        if is_turned_away {
            return Err(proto::error::refusal(proto::reason::EPOCH_STALE, "as after a registration"));
        }
        let (request, mut state) = (request.into_inner(), self.state());
        state.health.extend(request.facts);
        state.unfit = request.unfit;
        state.disk_filler = request.disk_filler;
        Ok(Response::new(v1::ReportHealthReply::default()))
    }

    async fn fetch_bodies(
        &self,
        request: Request<v1::FetchBodiesRequest>,
    ) -> Result<Response<v1::FetchBodiesReply>, Status> {
        let state = self.state();
        let bodies = request.into_inner().job_ids.iter().filter_map(|job| state.bodies.get(job).cloned()).collect();
        Ok(Response::new(v1::FetchBodiesReply { bodies }))
    }

    async fn check_grants(&self, _: Request<v1::CheckGrantsRequest>) -> Result<Response<v1::CheckGrantsReply>, Status> {
        Err(Status::unimplemented("an open cluster has no grants"))
    }

    async fn sync_checkpoints(
        &self,
        request: Request<v1::SyncCheckpointsRequest>,
    ) -> Result<Response<v1::SyncCheckpointsReply>, Status> {
        // It manages no checkpoints.
        let statuses = vec![v1::SnapshotStatus::default(); request.get_ref().requests.len()];
        Ok(Response::new(v1::SyncCheckpointsReply { statuses, max_bytes: u64::MAX, ..Default::default() }))
    }

    async fn sync_job_checkpoints(
        &self,
        request: Request<v1::SyncCheckpointsRequest>,
    ) -> Result<Response<v1::SyncCheckpointsReply>, Status> {
        self.sync_checkpoints(request).await
    }

    async fn pin_image(&self, _: Request<v1::PinImageRequest>) -> Result<Response<v1::PinImageReply>, Status> {
        Err(Status::unimplemented("like the previous release"))
    }

    async fn seek(&self, _: Request<v1::SeekRequest>) -> Result<Response<v1::SeekReply>, Status> {
        Ok(Response::new(v1::SeekReply { elsewhere: self.state().elsewhere, later: false }))
    }
}

type DownSender = mpsc::Sender<Result<v1::LeaderMessage, Status>>;

impl Leader {
    fn take_registration(&self, request: v1::RegisterRequest) -> Result<v1::RegisterReply, Status> {
        let machine = request.machine.clone().unwrap_or_default();
        let mut state = self.state();
        if machine.name == state.taken {
            return Err(proto::error::refusal(
                proto::reason::IDENTITY_CONFLICT,
                "the name is another machine's by now",
            ));
        }
        let incarnation = state.generation.max(1);
        let reply =
            v1::RegisterReply { cluster_id: CLUSTER.into(), heartbeat_ms: 200, incarnation, ..Default::default() };
        // The repetition of one that was answered too late.
        if !state.answers_after.is_zero() && request.after_epoch != state.epochs {
            return Ok(v1::RegisterReply { epoch: state.epochs, ..reply });
        }
        state.epochs += 1;
        let id = machine.machine_id.to_vec();
        let known = state.nodes.iter().position(|(known, _)| *known == id);
        let at = known.unwrap_or_else(|| {
            state.nodes.push((id, machine.name.clone()));
            state.nodes.len() - 1
        });
        state.registrations.push(request);
        Ok(v1::RegisterReply { node_id: at as u32 + 1, epoch: state.epochs, ..reply })
    }

    async fn stall(&self) {
        if self.state().stalls {
            self.state().stalled_calls += 1;
            self.until("the end of the stall", |state| (!state.stalls).then_some(())).await;
        }
    }

    async fn commit(&self) {
        let time = self.state().answers_after;
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }

    /// Acknowledges one heartbeat, naming all leases of the node.
    async fn answer(&self, message: &v1::AgentMessage, down: &DownSender) -> Option<(String, u64)> {
        let is_known = self.state().nodes.len() >= message.node_id as usize;
        if !is_known {
            let what = v1::Reregister { reason: "it is not known here".into(), superseded: false };
            let _ = down.send(Ok(v1::LeaderMessage { what: Some(leader_message::What::Reregister(what)) })).await;
        }
        let (name, reply) = {
            let mut state = self.state();
            let (_, name) = state.nodes.get(message.node_id as usize - 1)?.clone();
            state.heartbeats += 1;
            state.hellos += u64::from(message.heartbeat == 0);
            state.remark.clone_from(&message.remark);
            let tokens = state.leases.get(&name).into_iter().flatten().map(|lease| lease.token).collect();
            let what = if state.supersede {
                leader_message::What::Reregister(v1::Reregister { reason: "another one came".into(), superseded: true })
            } else {
                leader_message::What::Ack(v1::HeartbeatAck {
                    epoch: message.epoch,
                    heartbeat: message.heartbeat,
                    tokens,
                    incarnation: state.generation.max(1),
                    members: state.members.clone(),
                    ..Default::default()
                })
            };
            (name, (!state.muted).then_some(what))
        };
        if let Some(what) = reply {
            let _ = down.send(Ok(v1::LeaderMessage { what: Some(what) })).await;
        }
        Some((name, message.epoch))
    }

    async fn send_desired(&self, agent: &Option<(String, u64)>, down: &DownSender) {
        let Some((name, epoch)) = agent else { return };
        let set = {
            let state = self.state();
            v1::Desired {
                begun: Vec::new(),
                bodies: Vec::new(),
                cluster_id: CLUSTER.into(),
                incarnation: state.generation.max(1),
                epoch: *epoch,
                index: state.index,
                leases: state.leases.get(name).cloned().unwrap_or_default(),
            }
        };
        let what = Some(leader_message::What::Desired(set));
        let _ = down.send(Ok(v1::LeaderMessage { what })).await;
    }
}
