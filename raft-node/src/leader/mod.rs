//! The leader's duties: it receives heartbeats, plans, expires leases, proposes ticks, and sends agents their desired
//! sets. Data here lives for one term; anything durable is in the replicated state.

pub mod agents;
mod external_program;
pub mod fencing;
pub mod histogram;
mod http_client;
mod idle;
pub mod liveness;
pub mod mail;
pub mod node_needs;
pub mod notices;
pub mod planning;
mod rate_limiter;
pub mod services;
pub mod stalls;
pub mod timer;
pub mod traces;

/// The state machine's small test cluster.
#[cfg(test)]
#[path = "../../../statemachine/tests/world/mod.rs"]
pub(crate) mod world;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use planted::{Bug, planted};
use scheduling::plan::{Cache, Carryover};
use statemachine::{NodeId, State};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

pub use agents::streams::{AgentStream, AgentStreamReceiver};
pub use liveness::heartbeats::ReceivedHeartbeat;

use crate::files::retention::AgentRetentions;
use crate::leadership::Leadership;
use crate::linearizable_read::ReadError;
use crate::replica::Replica;
use crate::wall_clock::wall_ms;
use agents::certificates::Certificates;
use agents::duplicate_agents::DuplicateAgents;
use agents::gpu_utilization::GpuLoads;
use agents::health_reports::HealthReports;
use agents::host_loads::HostLoads;
use agents::node_warnings::NodeWarnings;
use agents::preflight_search::NegativeCache;
use agents::streams::{self, AgentStreams};
use histogram::DurationHistogram;
use liveness::heartbeats;
use liveness::lease_expiry::LeaseTracker;
use liveness::loan_expiry::Lender;
use liveness::takeover::Takeover;
use planning::planner;

/// The clock by which a term measures silence, in ms since the term began. It is the monotonic one, since a wall clock
/// can be set.
pub fn of_silence(monotonic: impl FnOnce() -> u64, wall: impl FnOnce() -> u64) -> u64 {
    if planted(Bug::LeaseByWallClock) { wall() } else { monotonic() }
}

/// What the API and the leader's loops share during one term.
pub struct LeaderContext {
    pub leadership: Leadership,
    pub replica: Replica,
    pub lease_tracker: Mutex<LeaseTracker>,
    pub links: AgentStreams,
    pub rivals: DuplicateAgents,
    pub remarks: NodeWarnings,
    pub agent_retentions: AgentRetentions,
    inventory: Mutex<node_needs::Inventory>,
    pub troubles: HealthReports,
    pub loads: GpuLoads,
    pub host_loads: HostLoads,
    pub certificates: Certificates,
    /// Held while guest jobs are planned and admitted.
    pub admitting: tokio::sync::Mutex<Cache>,
    takeover: Mutex<Takeover>,
    lender: Mutex<Lender>,
    fencing: Mutex<fencing::policy::Policy>,
    nowhere: NegativeCache,
    demand: Mutex<services::Demand>,
    stalls: Mutex<stalls::StallDetector>,
    webhook: Option<notices::Webhook>,
    beats: heartbeats::PendingHeartbeats,
    /// Notified when an unresponsive node becomes usable again.
    heard: Notify,
    /// What the planner remembers of its last cycle; `None` before the first one.
    planned: Mutex<Option<Arc<Carryover>>>,
    closed: watch::Sender<bool>,
    opened: Instant,
    opened_wall_ms: i64,
}

impl LeaderContext {
    fn new(leadership: Leadership, replica: Replica, webhook: Option<notices::Webhook>) -> Self {
        let state = replica.state();
        let lease_tracker = LeaseTracker::new(&state, 0);
        Self {
            leadership,
            replica,
            lease_tracker: Mutex::new(lease_tracker),
            links: AgentStreams::default(),
            rivals: DuplicateAgents::default(),
            remarks: NodeWarnings::default(),
            agent_retentions: AgentRetentions::default(),
            inventory: Mutex::default(),
            troubles: HealthReports::default(),
            loads: GpuLoads::default(),
            host_loads: HostLoads::default(),
            certificates: Certificates::default(),
            admitting: Default::default(),
            takeover: Mutex::new(Takeover::new(&state)),
            lender: Mutex::default(),
            fencing: Mutex::default(),
            nowhere: NegativeCache::default(),
            demand: Mutex::default(),
            stalls: Mutex::default(),
            webhook,
            beats: heartbeats::PendingHeartbeats::default(),
            heard: Notify::new(),
            planned: Mutex::default(),
            closed: watch::Sender::new(false),
            opened: Instant::now(),
            opened_wall_ms: wall_ms(),
        }
    }

    pub(crate) fn inventory(&self) -> MutexGuard<'_, node_needs::Inventory> {
        self.inventory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ms of this term's own monotonic clock.
    pub fn now_ms(&self) -> u64 {
        let monotonic = || self.opened.elapsed().as_millis() as u64;
        of_silence(monotonic, || u64::try_from(wall_ms() - self.opened_wall_ms).unwrap_or(0))
    }

    pub fn lease_tracker(&self) -> MutexGuard<'_, LeaseTracker> {
        self.lease_tracker.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Whether new work must wait until more leases are renewed.
    pub(crate) fn is_taking_over(&self) -> bool {
        crate::mutex::locked(&self.takeover).is_pending(self.now_ms())
    }

    /// Lock it before the lease tracker.
    pub fn fencing(&self) -> MutexGuard<'_, fencing::policy::Policy> {
        crate::mutex::locked(&self.fencing)
    }

    pub fn lender(&self) -> MutexGuard<'_, Lender> {
        self.lender.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// What the planner's next cycle knows of the last one; `None` before the first one.
    pub fn planner_carryover(&self) -> Option<Arc<Carryover>> {
        self.planned.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    fn set_planned(&self, carryover: Arc<Carryover>) {
        *self.planned.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = Some(carryover);
    }

    /// Nodes that the planner must not use at present.
    pub fn unusable(&self, state: &State) -> BTreeSet<NodeId> {
        self.lease_tracker().unusable(state, self.now_ms())
    }

    /// Nodes that have missed three heartbeats.
    pub fn silent_nodes(&self, state: &State) -> BTreeSet<NodeId> {
        self.lease_tracker().silent_nodes(state, self.now_ms())
    }

    /// Resolves when the term is over.
    pub async fn term_ended(&self) {
        let mut closed = self.closed.subscribe();
        // An error means that the context is gone, and the term with it.
        let _ = closed.wait_for(|closed| *closed).await;
    }

    /// A quorum check by this replica itself, begun after the call; afterwards its state holds every change
    /// acknowledged before. Another leader's read index won't do: this replica's lease tracker could extend a lease that the
    /// other leader is about to end.
    pub async fn check_quorum(&self) -> Result<(), ReadError> {
        let index = self.replica.reads().leader_index().await?;
        self.replica.reads().wait_applied(index).await
    }

    /// Queues a heartbeat, to be answered after the next quorum check.
    pub fn receive(&self, beat: ReceivedHeartbeat) {
        let mut lease_tracker = self.lease_tracker();
        if self.replica.with_state(|state| lease_tracker.record_heartbeat(state, beat.node, beat.epoch, self.now_ms()))
        {
            self.heard.notify_one();
        }
        drop(lease_tracker);
        self.beats.put(beat);
    }
}

/// The context of the current term, if this replica leads.
#[derive(Clone, Default)]
pub struct LeaderHandle {
    context: Arc<RwLock<Option<Arc<LeaderContext>>>>,
    /// Changes at the start of each term that this replica leads, once it accepts agents' sessions.
    pub(crate) elected: watch::Sender<()>,
    /// How long the planner's cycles took, in all terms.
    pub plans: Arc<DurationHistogram>,
    /// `None`: this replica has no mail program.
    pub mailer: Option<mail::Mailer>,
    webhook: Option<notices::Webhook>,
    pub fencing: Option<fencing::Fencing>,
}

impl LeaderHandle {
    pub fn new(
        mailer: Option<mail::Mailer>,
        webhook: Option<notices::Webhook>,
        fencing: Option<fencing::Fencing>,
    ) -> Self {
        Self { mailer, webhook, fencing, ..Self::default() }
    }

    pub fn context(&self) -> Option<Arc<LeaderContext>> {
        self.context.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    fn put(&self, context: Option<Arc<LeaderContext>>) {
        *self.context.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = context;
    }
}

/// How often a replica that does not lead brings the planner's cache up to date, so that its first plan as leader is
/// fast.
const CACHE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The planner's cache, kept between terms.
type PlannerCache = Arc<Mutex<Cache>>;

/// Makes a context for each term and closes it when the term ends; returns when the replica stops.
pub async fn run(replica: Replica, board: LeaderHandle) {
    let mut changes = replica.leadership();
    let kept = PlannerCache::default();
    loop {
        let leadership = changes.borrow_and_update().clone();
        if let Some(leadership) = leadership {
            serve(leadership, &replica, &board, &mut changes, &kept).await;
            continue;
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(CACHE_REFRESH_INTERVAL) => follow(&replica, &kept),
        }
    }
}

/// Updates the planner's cache on a blocking thread. Only a planner that begins meanwhile waits for it.
fn follow(replica: &Replica, kept: &PlannerCache) {
    let (state, kept) = (replica.state(), kept.clone());
    tokio::task::spawn_blocking(move || {
        // After a panic the cache may be half written: it is not used.
        if let Ok(mut cache) = kept.lock() {
            cache.follow(&state);
        }
    });
}

/// One term, until leadership changes in any way.
async fn serve(
    leadership: Leadership,
    replica: &Replica,
    board: &LeaderHandle,
    changes: &mut watch::Receiver<Option<Leadership>>,
    kept: &PlannerCache,
) {
    tracing::info!(term = leadership.term, "became the leader");
    let context = Arc::new(LeaderContext::new(leadership, replica.clone(), board.webhook.clone()));
    let mut loops = JoinSet::new();
    if board.mailer.is_some() || board.webhook.is_some() {
        let (revision, audited) = replica.with_state(|state| (state.meta.rev, state.last_audit_number()));
        loops.spawn(notices::run(context.clone(), board.mailer.clone(), revision, audited));
    }
    if let Some(fencing) = board.fencing.clone() {
        loops.spawn(fencing::run(context.clone(), fencing));
    }
    board.put(Some(context.clone()));
    board.elected.send_replace(());
    loops.spawn(heartbeats::run(context.clone()));
    loops.spawn(stalls::run(context.clone()));
    loops.spawn(timer::run(context.clone()));
    loops.spawn(idle::run(context.clone(), board.mailer.clone()));
    loops.spawn(services::run(context.clone()));
    loops.spawn(streams::run(context.clone()));
    loops.spawn(crate::files::versions::notify_agents(context.clone()));
    loops.spawn(crate::files::versions::reconcile(context.clone()));
    loops.spawn(crate::files::versions::copy_results(context.clone()));
    loops.spawn(traces::run(context.clone()));
    loops.spawn(planner::run(context.clone(), kept.clone(), board.plans.clone()));
    let _ = changes.changed().await;
    board.put(None);
    context.closed.send_replace(true);
    loops.shutdown().await;
    tracing::info!(term = context.leadership.term, "no longer the leader");
}
