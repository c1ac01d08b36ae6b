//! One run: the whole cluster in virtual time. Takes the events one by one and hands each to its replica, agent or user. The same seed
//! gives the same run, to the last event.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use scheduling::plan::Cache;
use scheduling::topology::bandwidth::BandwidthCache;
use statemachine::settings::{Planning, Settings};
use statemachine::{JobId, NodeId, State};

use super::audit::Audit;
use super::coverage::Coverage;
use super::event::{Endpoint, Event, Queue};
use super::faults::restore::Backup;
use super::faults::schedule::Timed;
use super::features::Feature;
use super::model::checkpoints::Checkpoints;
use super::model::net::{Clock, Net};
use super::model::node::SimNode;
use super::model::raft::{Raft, Replica};
use super::model::security::Secure;
use super::model::services::Services;
use super::model::users::{Call, Users};
use super::random::Rng;
use super::setup::Setup;
use super::trace::Trace;

/// After the faults, the longest time in which no job ends.
const LIVENESS_US: u64 = 900_000_000;
/// How long the effects of the last faults may last.
pub(super) const CALM_AFTER_US: u64 = 40_000_000;
/// How long after the faults there must be a leader that has accepted a write.
const LEADER_US: u64 = 5_000_000;
/// The minimum time slice of a job, in ms of cluster time.
pub(super) const TURN_RUN_MS: u64 = 2_000;
/// A run with more events than this is in a loop.
const MAX_EVENTS: u64 = 60_000_000;

/// An invariant that was broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub invariant: String,
    pub detail: String,
    /// In ms from the beginning.
    pub at_ms: u64,
}

/// Link bandwidths depend only on the node class, so all seeds in a process share them.
static TABLES: LazyLock<BandwidthCache> = LazyLock::new(BandwidthCache::default);

pub(super) fn planner_cache() -> Cache {
    Cache::with(&TABLES)
}

pub struct World {
    pub setup: Setup,
    pub rng: Rng,
    /// True time in us.
    pub now: u64,
    pub queue: Queue,
    pub net: Net,
    pub raft: Raft,
    pub replicas: Vec<Replica>,
    pub nodes: Vec<SimNode>,
    pub calls: BTreeMap<u64, Call>,
    pub users: Users,
    pub audit: Audit,
    pub checkpoints: Checkpoints,
    pub secure: Secure,
    pub services: Services,
    pub sometimes: Coverage,
    pub trace: Trace,
    /// Faults that took effect, by kind.
    pub took: BTreeMap<&'static str, u64>,
    pub failure: Option<Failure>,
    /// Only violations of these invariants, or of `liveness`, end the run. If empty, any violation does.
    pub looked_for: &'static [&'static str],
    /// The first violation that did not end the run.
    pub passed_over: Option<Failure>,
    pub healed_at: Option<u64>,
    pub planner_wrong_until: u64,
    /// The planner's cache of the last leader, for the next one.
    pub planner_cache: Cache,
    pub backup: Option<Backup>,
    pub restores: u32,
    pub storage_hung_until: u64,
    has_contest: bool,
    pub events: u64,
    ids: u64,
}

impl World {
    pub fn new(setup: Setup, faults: &[Timed], trace: Trace) -> Self {
        let mut rng = Rng::new(setup.seed, 4);
        let settings = Settings {
            request_keep_ms: setup.request_keep_ms,
            request_keep_least_ms: setup.request_keep_ms.min(900_000),
            start_timeout_ms: 15_000,
            // Time slices are scaled to the short jobs.
            planning: Planning { turn_gpu_ms: 6_000, turn_run_ms: TURN_RUN_MS, ..Planning::default() },
            ..Settings::default()
        };
        let state = State::new([7; 16], settings);
        let replicas =
            (0..setup.replicas).map(|_| Replica::new(state.clone(), Clock::new(&mut rng, setup.drift_ppm))).collect();
        let nodes = (0..setup.agents).map(|at| machine(at, &setup, &mut rng)).collect();
        let net = Net { way_us: setup.way_us, ..Net::default() };
        let secure = Secure::new(&setup, faults);
        let mut world = Self {
            setup,
            rng,
            now: 0,
            queue: Queue::default(),
            net,
            raft: Raft::default(),
            replicas,
            nodes,
            calls: BTreeMap::new(),
            users: Users::default(),
            audit: Audit::default(),
            checkpoints: Checkpoints::default(),
            secure,
            services: Services::default(),
            sometimes: Coverage::default(),
            trace,
            took: BTreeMap::new(),
            failure: None,
            looked_for: &[],
            passed_over: None,
            healed_at: None,
            planner_wrong_until: 0,
            planner_cache: planner_cache(),
            backup: None,
            restores: 0,
            storage_hung_until: 0,
            has_contest: false,
            events: 0,
            ids: 0,
        };
        world.after(0, Event::RaftTick);
        for agent in 0..world.setup.agents {
            let is_added = world.setup.has(Feature::AddedNodes) && agent + 2 >= world.setup.agents;
            let wait = world.rng.range(0, if is_added { 30_000_000 } else { 400_000 });
            world.after(wait, Event::StartAgent { agent });
        }
        for timed in faults {
            world.queue.push(timed.at_ms * 1_000, Event::Fault(timed.fault.clone()));
        }
        world.draw_load();
        world.draw_services();
        world
    }

    /// Runs until all work has finished or an invariant is violated.
    pub fn run(&mut self) {
        while self.failure.is_none() && !self.audit.over {
            let Some((at, event)) = self.queue.pop() else { break };
            self.now = self.now.max(at);
            self.events += 1;
            if self.events > MAX_EVENTS {
                return self.violate("liveness", "the run does not come to an end".into());
            }
            if self.healed_at.is_none() && self.now >= self.setup.safety_ms * 1_000 {
                self.heal();
            }
            if let Some(until) = self.deferred_until(&event) {
                self.queue.push(until, event);
                continue;
            }
            let (word, a, b) = event.mark();
            self.trace.event(self.now, word, a, b);
            self.dispatch(event);
        }
        if self.failure.is_none() {
            self.audit_end();
        }
    }

    fn deferred_until(&self, event: &Event) -> Option<u64> {
        let asleep = event.machine().map_or(0, |agent| self.nodes[agent].asleep_until);
        let paused = match event.site() {
            Some(Endpoint::Replica(at)) => self.replicas[at].paused_until,
            Some(Endpoint::Agent(at)) => self.nodes[at].agent_paused_until,
            _ => 0,
        };
        // A process that was paused goes on when the faults are over, and does at once what was due.
        let over = self.healed_at.map_or(self.setup.safety_ms * 1_000, |_| u64::MAX);
        let until = asleep.max(paused.min(over));
        (until > self.now).then_some(until)
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Fault(fault) => self.inject(fault),
            Event::FaultOver(fault) => self.lift(&fault),
            // Its connection ended with the old cluster. Only the caller's retry can reach the restored one.
            Event::Request { restores, .. } if restores < self.restores => {}
            Event::Request { replica, from, call, attempt, rpc, .. } => self.request(replica, from, call, attempt, rpc),
            Event::Reply { call, attempt, answer, .. } => self.replied(call, attempt, answer),
            Event::CallReady { call } => self.call_ready(call),
            Event::CallTimeout { call } => self.call_timeout(call),
            Event::RaftTick => {
                self.raft_tick();
                self.look_for_the_end();
            }
            Event::Commit => self.commit(),
            Event::Apply { replica, process_epoch } => {
                if self.replicas[replica].process_epoch == process_epoch && self.replicas[replica].up {
                    self.apply(replica);
                }
            }
            Event::Pack { replica, leadership } => self.pack(replica, leadership),
            Event::FromAgent { replica, conn, message } => self.from_agent(replica, conn, message),
            Event::ToAgent { agent, process_epoch, session, word } => {
                self.to_agent(agent, process_epoch, session, word)
            }
            Event::Gather { replica, leadership } => self.gather(replica, leadership),
            Event::Checked { replica, leadership, began_index, check } => {
                self.checked(replica, leadership, began_index, check)
            }
            Event::Duty { replica, leadership } => self.duty(replica, leadership),
            Event::Links { replica, leadership } => self.links(replica, leadership),
            Event::Plan { replica, leadership, serial } => self.plan(replica, leadership, serial),
            Event::Planned { replica, leadership, plans } => self.planned(replica, leadership, plans),
            Event::AgentTick { agent, process_epoch, at } => self.agent_tick(agent, process_epoch, at),
            Event::Agent { agent, process_epoch, event } => self.agent_event(agent, process_epoch, *event),
            Event::CheckpointVersion { agent, process_epoch, event } => {
                self.version_event(agent, process_epoch, *event)
            }
            Event::Maintenance { agent } => self.continue_maintenance(agent),
            Event::StartAgent { agent } => self.start_agent(agent),
            Event::Fence { agent, process_epoch, set, launches } => self.fence(agent, process_epoch, set, launches),
            Event::Spawn { agent, process_epoch, launches } => self.spawn(agent, process_epoch, launches),
            Event::Shim { agent, boot, key, serial } => self.shim_wakes(agent, boot, key, serial),
            Event::Process { agent, boot, key, what } => self.process(agent, boot, key, what),
            Event::Judge { agent, key } => self.judge_again(agent, key),
            Event::Wake { agent, slept_us } => self.wake_node(agent, slept_us),
            Event::User(wish) => self.user(wish),
            Event::Service(event) => self.service_event(*event),
            Event::Rotation => self.rotate(),
        }
    }

    /// Liveness: after the faults, all work finishes in bounded time.
    fn look_for_the_end(&mut self) {
        self.users.lockers_stop = self.now > self.setup.busy_ms * 1_000 + LEADER_US;
        let Some(healed) = self.healed_at else { return };
        let since = self.now - healed;
        let leads = self.raft.leader.is_some_and(|leader| self.replicas[leader].leadership.is_some());
        if since > LEADER_US && since < LEADER_US + 200_000 && !leads {
            let text = format!("no leader {} s after the faults: {}", LEADER_US / 1_000_000, self.group());
            return self.violate("liveness", text);
        }
        self.follow_node_crasher();
        if since % 10_000_000 < 100_000 {
            self.follow_advice();
            if let Some(state) = self.leader_state().filter(|_| self.has_contest) {
                self.judge_contest(&state);
            }
            (0..self.nodes.len()).for_each(|agent| self.let_back_in(agent));
            self.leader_state().iter().for_each(|state| self.repeat_health_reports(state));
        }
        let wanted = self.users.jobs.iter().any(|job| !job.submit_sent || job.job.is_none() && !job.gives_up);
        let wanted = wanted || self.services.ends_us.is_some();
        let running = self.audit.log.jobs.values().filter(|ended| !**ended).count();
        let settled = self.replicas.iter().all(|replica| !replica.up || replica.applied == self.raft.log.len() as u64);
        if running == 0 && !wanted && settled && since > LEADER_US && self.calls.is_empty() {
            let state = self.leader_state().filter(|_| self.setup.has(Feature::Contest) && !self.has_contest);
            let begins_contest = state.is_some_and(|state| self.begin_contest(&state));
            self.has_contest |= begins_contest;
            let state = self.leader_state().filter(|_| self.setup.has(Feature::NodeCrasher) && !begins_contest);
            self.audit.over = !begins_contest && !state.is_some_and(|state| self.begin_node_crasher(&state));
        } else if self.now > healed.max(self.audit.progress_us) + LIVENESS_US + self.claim_us() {
            let unfinished: Vec<_> =
                self.audit.log.jobs.iter().filter(|(_, ended)| !**ended).map(|(id, _)| *id).collect();
            let jobs = self.leader_state().map(|state| describe_live_jobs(&state, &unfinished)).unwrap_or_default();
            self.violate("liveness", format!("{running} jobs have not ended; unanswered submissions: {wanted}{jobs}"));
        }
    }

    /// How long the policy keeps resources for a job that preempted others, and then cannot start.
    fn claim_us(&self) -> u64 {
        self.raft.leader.map_or(0, |at| self.replicas[at].state.meta.settings.planning.claim_ms * 1_000)
    }

    fn leader_state(&self) -> Option<State> {
        self.present_state(self.raft.leader?)
    }

    /// Whether no fault has any effect at this time.
    pub fn is_calm_at(&self, at_us: u64) -> bool {
        self.healed_at.is_some_and(|healed| at_us >= healed + CALM_AFTER_US)
    }

    pub fn machine_of(&self, state: &State, node: NodeId) -> Option<usize> {
        let name = state.node_name(node);
        self.nodes.iter().position(|sim_node| sim_node.name == name)
    }

    // --------------------------------------------------------------------------------------------------- helpers

    pub fn after(&mut self, wait_us: u64, event: Event) {
        self.queue.push(self.now + wait_us, event);
    }

    /// Returns a unique ID.
    pub fn fresh(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    pub fn violate(&mut self, invariant: &str, detail: String) {
        let ends = self.looked_for.is_empty() || self.looked_for.contains(&invariant) || invariant == "liveness";
        let place = if ends { &mut self.failure } else { &mut self.passed_over };
        place.get_or_insert_with(|| Failure { invariant: invariant.to_owned(), detail, at_ms: self.now / 1_000 });
    }
}

fn describe_live_jobs(state: &State, unfinished: &[JobId]) -> String {
    let leases = state.leases.iter().take(2).map(|(token, lease)| format!("\n  token {token}: {:?}", lease.value));
    let pending = unfinished.iter().map(|id| {
        let task = state.front_task(*id);
        match scheduling::reason_for(state, task, &Default::default()) {
            Some(reason) => format!("\n  job {id}: {reason:?}"),
            None => format!("\n  job {id} does not wait: {:?}, {:?}", state.jobs.get(id), state.tasks.get(&task)),
        }
    });
    leases.chain(pending.take(4)).collect()
}

/// How often a node has a sliced GPU, and its number of slices.
const CUT_MACHINES: usize = 5;
const SLICES: usize = 4;

fn machine(at: usize, setup: &Setup, rng: &mut Rng) -> SimNode {
    // Beside the GPUs that every node has, some have another one in slices.
    let slices = if at.is_multiple_of(CUT_MACHINES) { SLICES } else { 0 };
    let gpu = |slot: usize| {
        let kind = if slot < setup.gpus { "GPU" } else { "MIG" };
        format!("{kind}-{at:08x}-0000-0000-0000-{slot:012x}")
    };
    SimNode {
        name: format!("n{at}"),
        clock: Clock::new(rng, setup.drift_ppm),
        boot: 1,
        up: true,
        asleep_until: 0,
        agent_paused_until: 0,
        process_epoch: 0,
        agent: None,
        disk: Default::default(),
        shims: BTreeMap::new(),
        backup: Default::default(),
        strays: BTreeMap::new(),
        gpus: (0..setup.gpus + slices).map(gpu).collect(),
        gpu_health: vec!["OK".to_owned(); setup.gpus + slices],
        gpu_reasons: vec![String::new(); setup.gpus + slices],
        stubborn_until: 0,
        kill_us: 0,
        bad_until: 0,
        isolated_until: 0,
        is_dead: false,
        maintenance: None,
        disk_shards: super::model::versions::DISK_SHARDS,
        unobserved_until: 0,
        unseen_ecc: None,
    }
}
