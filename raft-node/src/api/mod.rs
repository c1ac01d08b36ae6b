//! The gRPC services for clients and agents. They validate requests and translate them; what a command means is decided
//! by the state machine.

mod admin;
pub(crate) mod audit;
mod causes;
pub mod enum_names;
pub mod errors;
mod etcd;
mod federation;
mod http;
mod inputs;
pub(crate) mod jobs;
mod keyspace;
mod locks;
mod metrics;
pub mod nodes;
mod old_releases;
mod overview;
mod proxy;
mod reports;
pub mod requests;
pub mod security;
pub(crate) mod server;
mod services;
pub(crate) mod spec;
mod uploads;

use std::sync::Arc;

use proto::server::Quota;
use proto::server::calls::Calls;
use proto::{Secret, error, v1};
use scheduling::topology::bandwidth::BandwidthCache;
use statemachine::command::Command;
use statemachine::record::StoredReply;
use statemachine::{Cmd, NodeId, Outcome, Reply, RequestId, State};
use tokio::sync::{Mutex, watch};
use tonic::Status;

use crate::leader::{LeaderContext, LeaderHandle};
use crate::proposer::ProposeResult;
use crate::replica::Replica;

use audit::denied_calls;
pub use jobs::own_directory::{begin_run, inherit_files};
use jobs::{explain, feasibility};
use nodes::leader_view;
pub use proxy::ServiceListener;
use security::job_permits;
use server::quorum_monitor::QuorumMonitor;
use server::response_headers::MemberList;
pub use server::{ServerHandle, serve};

/// Approximate size limit of a reply with many items. Clients accept 16 MiB.
const MAX_REPLY_BYTES: usize = 4 << 20;

/// Shared by all services of one replica.
#[derive(Clone)]
pub struct Api {
    pub replica: Replica,
    pub board: LeaderHandle,
    /// Secret that agents and replicas show when they join.
    pub join_token: Secret,
    /// The cluster's id in hex.
    cluster: Arc<str>,
    roll: MemberList,
    pub touch: QuorumMonitor,
    tables: BandwidthCache,
    outlooks: explain::EstimateCache,
    orders: jobs::OrderCache,
    resubmissions: jobs::sweeps::ResubmissionIndex,
    overviews: overview::OverviewCache,
    silence: leader_view::LeaderView,
    refusals: denied_calls::DeniedCalls,
    readings: job_permits::AuditedReads,
    feasibility: feasibility::FeasibilityCache,
    figures: metrics::MetricsState,
    links: federation::PartnerLinks,
    proxy: proxy::ProxyHandle,
    calls: Arc<Calls>,
    scans: Quota,
    watches: Quota,
    /// Locked while a whole state is verified: this takes a core for seconds, and any client may ask for it.
    judging: Arc<Mutex<()>>,
    /// Locked from reading a priority class or a partition until its change is committed.
    settings_turn: Arc<Mutex<()>>,
    /// Set when the server accepts no more connections.
    is_stopping: watch::Sender<bool>,
}

impl Api {
    pub fn new(replica: Replica, board: LeaderHandle, join_token: impl Into<Secret>) -> Self {
        let cluster = replica.cluster().to_string().into();
        let (tables, outlooks, silence, refusals, readings, feasibility, figures, judging) = Default::default();
        let roll = MemberList::new(replica.clone());
        Self {
            replica,
            board,
            join_token: join_token.into(),
            cluster,
            roll,
            touch: QuorumMonitor::default(),
            tables,
            outlooks,
            orders: Default::default(),
            resubmissions: Default::default(),
            overviews: Default::default(),
            silence,
            refusals,
            readings,
            feasibility,
            figures,
            links: Default::default(),
            proxy: Default::default(),
            calls: server::admission::open_calls(),
            scans: Quota::new(keyspace::MAX_SCANS_PER_USER),
            watches: Quota::new(etcd::watches::MAX_WATCHES_PER_USER),
            judging,
            settings_turn: Default::default(),
            is_stopping: watch::Sender::new(false),
        }
    }
}

impl Api {
    /// The context of this replica's term, or NOT_LEADER.
    fn context(&self) -> Result<Arc<LeaderContext>, Status> {
        self.board.context().ok_or_else(|| error::not_leader(self.leader_addr().as_deref()))
    }

    /// The leader's API address, if it is known and not this replica's own.
    fn leader_addr(&self) -> Option<String> {
        self.replica.leader_hint().map(|(_, peer)| peer.api_addr)
    }

    /// Commits one command through the proposer; returns the reply and the revision after it.
    async fn commit(&self, request: Option<RequestId>, actor: String, body: Command) -> Result<Committed, Status> {
        self.committed(self.replica.propose(Cmd { request, actor, body }).await)
    }

    /// Commits `first` directly followed by a command on behalf of a node's agent, so that no plan comes between them.
    /// The follow-up's outcome is ignored, since the agent repeats its report.
    async fn commit_before(&self, first: Cmd, follow_up: Option<(NodeId, Command)>) -> Result<Committed, Status> {
        let Some((node, body)) = follow_up else { return self.committed(self.replica.propose(first).await) };
        let both = vec![first, Cmd { request: None, actor: format!("node {}", node.0), body }];
        let answers = self.replica.proposer().propose_all(both).await;
        self.committed(answers.and_then(|mut answers| answers.swap_remove(0)))
    }

    fn committed(&self, answer: ProposeResult) -> Result<Committed, Status> {
        let (outcome, revision) = answer.map_err(|error| errors::not_proposed(self, error))?;
        match outcome {
            Outcome::Done(reply) => Ok(Committed { reply, replayed: false, revision }),
            Outcome::Replayed(reply) => Ok(Committed { reply: Reply::Stored(reply), replayed: true, revision }),
            Outcome::Rejected(rejection) => Err(errors::rejected(&rejection)),
        }
    }

    /// The present state for a read: linearizable by default, or this replica's memory as it is if the request allows
    /// stale data.
    async fn read(&self, mode: i32) -> Result<State, Status> {
        if mode != v1::ReadMode::Stale as i32 {
            self.replica.read_index().await.map_err(|error| errors::not_read(self, error))?;
        }
        Ok(self.state_now())
    }

    /// This replica's state with its clocks at the present time, from which ages, ends and usage are counted.
    fn state_now(&self) -> State {
        let context = self.board.context();
        self.replica.state_now(context.as_ref().map(|context| &context.leadership))
    }
}

/// An accepted command.
struct Committed {
    reply: Reply,
    replayed: bool,
    revision: u64,
}

impl Committed {
    fn stored(&self) -> Result<StoredReply, Status> {
        match &self.reply {
            Reply::Stored(reply) => Ok(*reply),
            other => Err(Status::internal(format!("unexpected response from the state machine: {other:?}"))),
        }
    }
}
