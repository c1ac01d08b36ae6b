//! The simulated leader: request handling and the loops of raft-node's `leader`. Events drive the loops, and production
//! code makes the decisions. See `planner` for planning.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::desired::Mirror;
use proto::v1;
use raft_node::api::nodes::health;
use raft_node::api::requests::{self, ArrivalContext};
use raft_node::files::versions as checkpoints;
use raft_node::leader::agents::affected_nodes::{Affected, AffectedNodes};
use raft_node::leader::agents::desired_delta::DesiredDelta;
use raft_node::leader::agents::desired_set::GangCache;
use raft_node::leader::liveness::heartbeats;
use raft_node::leader::liveness::lease_expiry::LeaseTracker;
use raft_node::leader::liveness::outages::OutageMonitor;
use raft_node::leader::node_needs::Inventory;
use raft_node::leader::stalls::StallDetector;
use raft_node::leader::{fencing, of_silence, timer};
use scheduling::idle::IdleMonitor;
use statemachine::collections::table::Table;
use statemachine::command::{Code, RegisterNode};
use statemachine::record::{CheckpointSet, History, StoredReply};
use statemachine::{Cmd, Command, JobId, NodeId, Outcome, Reply, State};

use super::net::Clock;
use super::planner::Planner;
use super::upgrade::fits_level;
use crate::sim::event::{Beat, Check, Endpoint, Event, Rpc, RpcResponse, StreamMessage};
use crate::sim::world::World;

const GATHER_US: u64 = 20_000;
const LINKS_US: u64 = 2_000;
const DUTY_US: u64 = timer::ROUND_INTERVAL.as_micros() as u64;

/// The recipient of a command's outcome.
#[derive(Clone, Debug)]
pub enum Waiter {
    Call { from: Endpoint, call: u64, attempt: u32, rpc: Arc<Rpc> },
    Plan { leadership: u64 },
    Duty,
}

/// The leader's end of an agent's stream.
#[derive(Clone, Debug)]
pub struct Conn {
    pub agent: usize,
    pub process_epoch: u64,
    pub session: u64,
    pub node: Option<u32>,
    offered: DesiredDelta,
    mirror: Mirror,
    /// Messages from while the agent was cut off: the stream repeats them afterwards.
    unsent: Vec<v1::leader_message::What>,
    sent_until: u64,
}

/// A leader's state for one term.
pub struct Leadership {
    /// Events for an earlier leadership are dropped.
    pub id: u64,
    pub term: u64,
    opened_ms: u64,
    opened_wall_ms: i64,
    clock_at_start_ms: u64,
    pub lease_tracker: LeaseTracker,
    outages: OutageMonitor,
    pub fencing: fencing::policy::Policy,
    /// The TTL of an extension that is requested, and when it takes effect.
    pub extension: Option<(u64, u64)>,
    pub stalls: StallDetector,
    pub idle: IdleMonitor,
    pub services: super::services::ServiceLeader,
    pub conns: BTreeMap<u64, Conn>,
    /// The newest stream of each node.
    links: BTreeMap<u32, u64>,
    touched: AffectedNodes,
    /// As they were when the agents were last notified.
    checkpoints: Table<JobId, CheckpointSet>,
    last_removal: statemachine::Token,
    pub inventory: Inventory,
    links_due: bool,
    beats: Vec<Beat>,
    gathering: bool,
    round: u64,
    /// Commands batched for the next entry.
    pub proposer: Vec<(Cmd, Waiter)>,
    packing: bool,
    /// Of entries that are not applied yet, by log index.
    pub waiting: BTreeMap<u64, Vec<Waiter>>,
    pub planner: Planner,
}

impl Leadership {
    /// Time since it began to lead, by the clock that measures silence.
    pub fn now_ms(&self, clock: &Clock, now: u64) -> u64 {
        let wall = || u64::try_from(clock.wall_ms(now) - self.opened_wall_ms).unwrap_or(0);
        of_silence(|| self.monotonic_ms(clock, now), wall)
    }

    fn monotonic_ms(&self, clock: &Clock, now: u64) -> u64 {
        clock.monotonic_ms(now) - self.opened_ms
    }

    pub fn cluster_ms(&self, clock: &Clock, now: u64) -> u64 {
        self.clock_at_start_ms + self.monotonic_ms(clock, now)
    }
}

impl World {
    pub fn begin_leadership(&mut self, at: usize, term: u64) {
        let id = self.fresh();
        let now = self.now;
        let replica = &mut self.replicas[at];
        let opened_ms = replica.clock.monotonic_ms(now);
        let opened_wall_ms = replica.clock.wall_ms(now);
        let cache = std::mem::take(&mut self.planner_cache);
        replica.leadership = Some(Box::new(Leadership {
            id,
            term,
            opened_ms,
            opened_wall_ms,
            clock_at_start_ms: replica.state.meta.clock_ms,
            lease_tracker: LeaseTracker::new(&replica.state, 0),
            outages: OutageMonitor::default(),
            fencing: Default::default(),
            extension: None,
            stalls: StallDetector::default(),
            idle: IdleMonitor::default(),
            services: Default::default(),
            conns: BTreeMap::new(),
            links: BTreeMap::new(),
            touched: AffectedNodes::new(&replica.state),
            checkpoints: Table::default(),
            last_removal: statemachine::Token(0),
            inventory: Inventory::default(),
            links_due: false,
            beats: Vec::new(),
            gathering: false,
            round: 0,
            proposer: Vec::new(),
            packing: false,
            waiting: BTreeMap::new(),
            planner: Planner::new(cache),
        }));
        replica.elected = None;
        self.audit.leaderships += 1;
        self.trace.note("leads", at as u64, term);
        if !self.replicas[at].state.leases.is_empty() && self.audit.leaderships > 1 {
            self.sometimes.hit("a new leader gave running leases their grace");
        }
        if self.audit.leaderships == 1 {
            self.configure_site(at);
        }
        self.after(0, Event::Duty { replica: at, leadership: id });
        self.wake_planner(at);
    }

    fn configure_site(&mut self, at: usize) {
        for (at_ms, command) in super::site::commands(&self.setup) {
            let cmd = cmd_of("", command);
            match at_ms == 0 && fits_level(&cmd, self.level_at(at)) {
                true => self.enter(at, cmd, Waiter::Duty),
                false => self.at_ms(at_ms, super::users::UserAction::Operate(Box::new(cmd.body))),
            }
        }
    }

    /// The state of a leader, with its clocks moved on to the present.
    pub fn present_state(&self, at: usize) -> Option<State> {
        let replica = &self.replicas[at];
        let clock_ms = replica.leadership.as_deref()?.cluster_ms(&replica.clock, self.now);
        let mut state = replica.state.clone();
        state.meta.move_on(clock_ms, replica.clock.wall_ms(self.now));
        Some(state)
    }

    pub fn leadership(&mut self, at: usize, id: u64) -> Option<&mut Leadership> {
        self.replicas[at].leadership.as_deref_mut().filter(|leadership| leadership.id == id)
    }

    // ------------------------------------------------------------------------------------------------- requests

    pub fn request(&mut self, at: usize, from: Endpoint, call: u64, attempt: u32, rpc: Arc<Rpc>) {
        if !self.replicas[at].up || !self.net.reaches(from, Endpoint::Replica(at)) {
            return;
        }
        let waiter = Waiter::Call { from, call, attempt, rpc: rpc.clone() };
        if let Rpc::Read { job } = &*rpc {
            let check = Check::Read { from, call, attempt, job: *job };
            return self.read_any(at, check, &waiter);
        }
        if self.replicas[at].leadership.is_none() {
            let hint = self.replicas[at].leader.filter(|leader| *leader != at);
            return self.answer(at, &waiter, RpcResponse::NotLeader(hint));
        }
        let command = match &*rpc {
            Rpc::Read { .. } => return,
            Rpc::Checkpoint { token, serial, .. } => {
                return self.enter(at, super::checkpoints::command(*token, *serial), waiter);
            }
            Rpc::Propose { request, actor, command } => {
                let cmd = Cmd { request: Some(*request), actor: actor.clone(), body: command.clone() };
                return self.enter(at, cmd, waiter);
            }
            Rpc::Register(request, key) => match requests::register((**request).clone(), self.present(at)) {
                Ok(register) => match requests::superseded_reply(&self.replicas[at].state, &register) {
                    Some(overtaken) => return self.answer(at, &waiter, RpcResponse::Registered(overtaken)),
                    None => Command::RegisterNode(Box::new(RegisterNode { key: *key, ..register })),
                },
                Err(_) => return self.answer(at, &waiter, RpcResponse::RegisterRefused),
            },
            Rpc::History { parts, reply } => {
                let (state, node) = (&self.replicas[at].state, NodeId(reply.node_id));
                let parts = parts.iter().filter_map(|part| requests::past_part(part.clone(), self.present(at)));
                let parts = parts.filter(|part| state.wants_history() && state.is_interested_in(part)).collect();
                Command::History(History { node, epoch: reply.epoch, parts, is_last: true, ..History::default() })
            }
            Rpc::Report(request) => match requests::report(request.clone(), self.present(at)) {
                Ok(report) => Command::Report(report),
                Err(status) => return self.violate("agents_speak", format!("a report was refused: {status}")),
            },
            Rpc::Health(request) => match health::of_gpus(&self.replicas[at].state, request) {
                Ok(commands) => {
                    for body in commands {
                        self.enter(at, cmd_of("agent", body), Waiter::Duty);
                    }
                    return self.answer(at, &waiter, RpcResponse::Reported(Vec::new()));
                }
                Err(status) => return self.violate("agents_speak", format!("health facts were refused: {status}")),
            },
            Rpc::SyncVersions(..) => return self.check_quorum(at, Check::SyncVersions(waiter)),
            Rpc::Fetch(jobs) => {
                let bodies = self.bodies(at, jobs);
                return self.answer(at, &waiter, RpcResponse::Bodies(bodies));
            }
            Rpc::KeepAlive { session } => {
                let leadership = self.replicas[at].leadership.as_deref();
                let received_ms =
                    leadership.map_or(0, |leadership| leadership.now_ms(&self.replicas[at].clock, self.now));
                let check = Check::KeepAlive { from, call, attempt, session: *session, received_ms };
                return self.check_quorum(at, check);
            }
            Rpc::Session { agent, process_epoch, session, hello } => {
                return self.open_session(at, *agent, *process_epoch, *session, hello.clone(), &waiter);
            }
        };
        self.enter(at, cmd_of("agent", command), waiter);
    }

    fn present(&self, at: usize) -> ArrivalContext {
        let replica = &self.replicas[at];
        let clock_ms = replica.leadership.as_deref().map_or(0, |leads| leads.cluster_ms(&replica.clock, self.now));
        let real_ms = replica.state.meta.real_at(clock_ms, replica.clock.wall_ms(self.now));
        ArrivalContext { real_ms, is_at_latest_level: replica.state.is_at_latest_level() }
    }

    fn bodies(&self, at: usize, jobs: &[u64]) -> Vec<v1::JobBody> {
        let state = &self.replicas[at].state;
        let body = |id: &u64| {
            state.jobs.get(&JobId(*id))?;
            let body = state.body(JobId(*id))?;
            let env = body.env.clone().into_iter().collect();
            let upload = body.upload.as_ref().map(|_| Default::default());
            let ready = body.ready.clone();
            let argv = body.argv.clone();
            let persists_by_default = body.persists_by_default;
            Some(v1::JobBody { job_id: *id, argv, env, ready, upload, persists_by_default, ..Default::default() })
        };
        jobs.iter().filter_map(body).collect()
    }

    /// Queues a command for the log. Commands that arrive close together share an entry.
    pub fn enter(&mut self, at: usize, cmd: Cmd, waiter: Waiter) {
        if !fits_level(&cmd, self.level_at(at)) {
            return self.refuse_for_level(at, &cmd, &waiter);
        }
        let Some(leadership) = self.replicas[at].leadership.as_deref_mut() else { return };
        leadership.proposer.push((cmd, waiter));
        if !leadership.packing {
            leadership.packing = true;
            let id = leadership.id;
            let wait = self.rng.range(10, 800);
            self.after(wait, Event::Pack { replica: at, leadership: id });
        }
    }

    pub fn pack(&mut self, at: usize, id: u64) {
        let Some(leadership) = self.leadership(at, id) else { return };
        leadership.packing = false;
        let (cmds, waiters) = std::mem::take(&mut leadership.proposer).into_iter().unzip();
        self.propose(at, self.level_at(at), cmds, waiters);
    }

    pub fn answer(&mut self, at: usize, waiter: &Waiter, answer: RpcResponse) {
        self.send_answer(at, waiter, answer);
    }

    /// Returns the arrival time, or `None` if the message is lost.
    fn send_answer(&mut self, at: usize, waiter: &Waiter, answer: RpcResponse) -> Option<u64> {
        let Waiter::Call { from, call, attempt, .. } = waiter else { return None };
        let (from, call, attempt) = (*from, *call, *attempt);
        if !self.net.reaches(Endpoint::Replica(at), from) || self.net.loses(&mut self.rng) {
            return None;
        }
        let way = self.net.way(&mut self.rng);
        self.after(way, Event::Reply { to: from, call, attempt, answer });
        Some(self.now + way)
    }

    pub fn answer_waiters(&mut self, at: usize, waiters: Vec<Waiter>, outcomes: Vec<Outcome>) {
        for (waiter, outcome) in waiters.into_iter().zip(outcomes) {
            match &waiter {
                Waiter::Duty => {}
                Waiter::Plan { leadership } => self.plan_answered(at, *leadership, &outcome),
                Waiter::Call { rpc, .. } => {
                    let answer = self.reply(at, rpc, outcome);
                    self.answer(at, &waiter, answer);
                }
            }
        }
    }

    fn reply(&mut self, at: usize, rpc: &Rpc, outcome: Outcome) -> RpcResponse {
        let now = self.now;
        let replica = &mut self.replicas[at];
        match (rpc, outcome) {
            (Rpc::SyncVersions(request, _), _) => self.sync_reply(at, request),
            (Rpc::Register(..), Outcome::Done(Reply::Registered { node, epoch })) => {
                RpcResponse::Registered(requests::register_reply(&replica.state, node, epoch))
            }
            (Rpc::Register(request, _), Outcome::Rejected(no)) if no.code == Code::EpochStale => {
                let name = request.machine.as_ref().map_or("", |facts| facts.name.as_str());
                let epoch = replica.state.node_epoch(name);
                RpcResponse::Registered(requests::register_reply(&replica.state, NodeId(0), epoch))
            }
            (Rpc::History { reply, .. }, Outcome::Done(_)) => RpcResponse::Undecided(
                replica.state.undecided_on(NodeId(reply.node_id)).iter().map(|it| it.0).collect(),
            ),
            (Rpc::Register(..) | Rpc::History { .. }, _) => RpcResponse::RegisterRefused,
            (Rpc::Report(_), Outcome::Done(Reply::Report(answers))) => {
                let word = |answer: Result<(), statemachine::Rejection>| {
                    answer.err().map(|no| no.code.name().to_owned()).unwrap_or_default()
                };
                for refused in answers.iter().filter_map(|answer| answer.as_ref().err()) {
                    self.sometimes.hit_code("a report was refused", refused.code.name());
                }
                RpcResponse::Reported(answers.into_iter().map(word).collect())
            }
            (Rpc::Report(request), Outcome::Rejected(no)) => {
                self.sometimes.hit_code("a report was refused", no.code.name());
                RpcResponse::Reported(vec![no.code.name().to_owned(); request.items.len()])
            }
            (_, outcome) => {
                if let (Outcome::Done(Reply::Stored(StoredReply::Session(session))), Some(leadership)) =
                    (&outcome, replica.leadership.as_deref_mut())
                {
                    let now_ms = leadership.now_ms(&replica.clock, now);
                    leadership.lease_tracker.hear_session(*session, now_ms);
                }
                RpcResponse::Outcome(outcome, replica.state.meta.rev.0)
            }
        }
    }

    // ---------------------------------------------------------------------------------------------- quorum checks

    /// A linearizable read at any replica, which first asks the leader for the index up to which it must have applied.
    fn read_any(&mut self, at: usize, check: Check, waiter: &Waiter) {
        if !raft_node::linearizable_read::behind_quorum_check() {
            return self.checked(at, 0, 0, check);
        }
        let leader = self.replicas[at].leader.or(self.replicas[at].leadership.as_ref().map(|_| at));
        let Some(leader) = leader else { return self.answer(at, waiter, RpcResponse::Unreachable) };
        let able = self.raft.leader == Some(leader)
            && self.net.linked(Endpoint::Replica(at), Endpoint::Replica(leader))
            && self.replicas[leader].awake(self.now)
            && self.replicas[leader].leadership.is_some()
            && self.has_quorum(leader, self.raft.term);
        if !able {
            self.sometimes.hit("a stale leader refused a read");
            return self.answer(at, waiter, RpcResponse::Unreachable);
        }
        let began_index = self.committed();
        let wait = 2 * self.net.way(&mut self.rng);
        self.after(wait, Event::Checked { replica: at, leadership: 0, began_index, check });
    }

    fn check_quorum(&mut self, at: usize, check: Check) {
        let wait = 2 * self.net.way(&mut self.rng);
        let Some(leadership) = self.replicas[at].leadership.as_deref() else { return };
        let leadership = leadership.id;
        self.after(wait, Event::Checked { replica: at, leadership, began_index: u64::MAX, check });
    }

    /// Completes a quorum check. `began_index` is MAX for the leader's own check, whose responses are counted now.
    pub fn checked(&mut self, at: usize, id: u64, began_index: u64, check: Check) {
        if !self.replicas[at].up {
            return;
        }
        let mut index = began_index;
        if began_index == u64::MAX {
            let Some(term) = self.leadership(at, id).map(|leadership| leadership.term) else { return };
            let skipped = matches!(check, Check::Beats(_)) && !heartbeats::behind_quorum_check();
            if !skipped && !self.has_quorum(at, term) {
                self.sometimes.hit("heartbeats were not acknowledged for want of a quorum");
                return;
            }
            index = if skipped { 0 } else { self.committed() };
        }
        if self.replicas[at].applied < index {
            return self.after(1_000, Event::Checked { replica: at, leadership: id, began_index: index, check });
        }
        match check {
            Check::SyncVersions(waiter) => self.serve_sync(at, &waiter),
            Check::Beats(beats) => self.acknowledge(at, id, beats),
            Check::Read { from, call, attempt, job } => {
                self.replay_skipped(at);
                let state = &self.replicas[at].state;
                let found = state.jobs.contains(&job) || state.ended_job(job).is_some();
                let answer = RpcResponse::Seen { revision: state.meta.rev.0, found };
                let rpc = Arc::new(Rpc::Read { job });
                self.answer(at, &Waiter::Call { from, call, attempt, rpc }, answer);
            }
            Check::KeepAlive { from, call, attempt, session, received_ms } => {
                let replica = &mut self.replicas[at];
                let Some(leadership) = replica.leadership.as_deref_mut().filter(|leadership| leadership.id == id)
                else {
                    return;
                };
                let alive = leadership.lease_tracker.session_alive(&replica.state, session);
                if alive {
                    leadership.lease_tracker.hear_session(session, received_ms);
                }
                let rpc = Arc::new(Rpc::KeepAlive { session });
                self.answer(at, &Waiter::Call { from, call, attempt, rpc }, RpcResponse::Alive(alive));
            }
        }
    }

    // ------------------------------------------------------------------------------------------- agents' streams

    fn open_session(
        &mut self,
        at: usize,
        agent: usize,
        process_epoch: u64,
        session: u64,
        hello: v1::AgentMessage,
        waiter: &Waiter,
    ) {
        let id = self.fresh();
        // No message of a stream overtakes the answer that opens it.
        let sent_until = self.send_answer(at, waiter, RpcResponse::Opened { replica: at, conn: id }).unwrap_or(0);
        let Some(leadership) = self.replicas[at].leadership.as_deref_mut() else { return };
        let conn = Conn {
            agent,
            process_epoch,
            session,
            node: None,
            offered: DesiredDelta::default(),
            mirror: Mirror::default(),
            unsent: Vec::new(),
            sent_until,
        };
        leadership.conns.insert(id, conn);
        self.from_agent(at, id, hello);
    }

    pub fn close(&mut self, at: usize, conn: &Conn) {
        if self.net.reaches(Endpoint::Replica(at), Endpoint::Agent(conn.agent)) {
            let (agent, process_epoch, session) = (conn.agent, conn.process_epoch, conn.session);
            let way = self.net.way(&mut self.rng) + 200_000;
            self.after(way, Event::ToAgent { agent, process_epoch, session, word: StreamMessage::Closed });
        }
    }

    pub fn from_agent(&mut self, at: usize, id: u64, message: v1::AgentMessage) {
        let now = self.now;
        let node = message.node_id;
        let known_epoch = self.audit.log.epochs.get(&node).copied().unwrap_or(0);
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut() else { return };
        let Some(conn) = leadership.conns.get_mut(&id) else { return };
        let first = leadership.links.get(&node) != Some(&id);
        conn.node = Some(node);
        if first {
            leadership.links.insert(node, id);
        }
        let now_ms = leadership.now_ms(&replica.clock, now);
        let heard = leadership.lease_tracker.record_heartbeat(&replica.state, NodeId(node), message.epoch, now_ms);
        leadership.inventory.record_results(NodeId(node), &message);
        leadership.stalls.record(NodeId(node), message.activity, now_ms);
        leadership.beats.push(Beat { conn: id, node, epoch: message.epoch, number: message.heartbeat, known_epoch });
        let gather = !std::mem::replace(&mut leadership.gathering, true);
        let leadership = leadership.id;
        if first {
            self.offer(at, Some(&BTreeSet::from([NodeId(node)])));
            if checkpoints::concerns(&self.replicas[at].state, NodeId(node)) {
                self.say(at, id, checkpoints::NOTIFICATION);
            }
        }
        if heard {
            self.wake_planner(at);
        }
        if gather {
            self.after(GATHER_US, Event::Gather { replica: at, leadership });
        }
    }

    pub fn gather(&mut self, at: usize, id: u64) {
        let Some(leadership) = self.leadership(at, id) else { return };
        leadership.gathering = false;
        let beats = std::mem::take(&mut leadership.beats);
        self.check_quorum(at, Check::Beats(beats));
    }

    fn acknowledge(&mut self, at: usize, id: u64, beats: Vec<Beat>) {
        let Some(leadership) = self.leadership(at, id) else { return };
        let ending = leadership.lease_tracker.ending_nodes();
        if !ending.is_empty() {
            self.offer(at, Some(&ending));
        }
        for beat in beats {
            let replica = &self.replicas[at];
            let Some(leadership) = replica.leadership.as_deref() else { return };
            let what = heartbeats::answer_to(
                &leadership.lease_tracker,
                &replica.state,
                NodeId(beat.node),
                beat.epoch,
                beat.number,
            );
            let acks = matches!(what, v1::leader_message::What::Ack(_));
            if acks && beat.epoch < beat.known_epoch {
                let (node, epoch, known) = (beat.node, beat.epoch, beat.known_epoch);
                let text =
                    format!("a heartbeat of node {node} in epoch {epoch} was acknowledged after epoch {known} began");
                return self.violate("epoch_grows", text);
            }
            self.say(at, beat.conn, what);
        }
    }

    /// Sends a message to an agent: in order and without a gap, unless the stream breaks.
    fn say(&mut self, at: usize, id: u64, what: v1::leader_message::What) {
        let lost = self.net.loses(&mut self.rng);
        let late = lost && self.rng.chance(500);
        let way = self.net.way(&mut self.rng) + if late { self.rng.range(200_000, 8_000_000) } else { 0 };
        let now = self.now;
        let Some(conn) =
            self.replicas[at].leadership.as_deref_mut().and_then(|leadership| leadership.conns.get_mut(&id))
        else {
            return;
        };
        let (agent, process_epoch, session) = (conn.agent, conn.process_epoch, conn.session);
        if lost && !late {
            let conn = conn.clone();
            if let Some(leadership) = self.replicas[at].leadership.as_deref_mut() {
                leadership.forget(id);
            }
            return self.close(at, &conn);
        }
        conn.unsent.push(what);
        if !self.net.reaches(Endpoint::Replica(at), Endpoint::Agent(agent)) {
            return;
        }
        let slow = self.net.slow_words_us.get(&agent).copied().unwrap_or(0);
        let arrives = (now + way + slow).max(conn.sent_until + 1);
        let backlog = std::mem::take(&mut conn.unsent);
        conn.sent_until = arrives + backlog.len() as u64 - 1;
        for (nth, what) in backlog.into_iter().enumerate() {
            let word = StreamMessage::Message(id, v1::LeaderMessage { what: Some(what) });
            self.after(arrives - now + nth as u64, Event::ToAgent { agent, process_epoch, session, word });
        }
    }

    fn offer(&mut self, at: usize, nodes: Option<&BTreeSet<NodeId>>) {
        self.offer_changes(at, |node| nodes.is_none_or(|nodes| nodes.contains(&node)).then_some(&Affected::All));
    }

    /// Deltas are expanded to full sets before sending, because this network may drop or duplicate stream messages.
    fn offer_changes<'a>(&mut self, at: usize, affected: impl Fn(NodeId) -> Option<&'a Affected>) {
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut() else { return };
        let (mut news, mut gangs) = (Vec::new(), GangCache::default());
        for (node, id) in &leadership.links {
            let (node, lease_tracker) = (NodeId(*node), &leadership.lease_tracker);
            let Some((affected, conn)) = affected(node).zip(leadership.conns.get_mut(id)) else { continue };
            conn.offered.follow(&replica.state, node, affected, &mut gangs, |token| {
                lease_tracker.withholds(&replica.state, token, node)
            });
            if let Some(what) = conn.offered.take() {
                news.push((*id, conn.mirror.whole(what).expect("no change is left out")));
            }
        }
        for (id, what) in news {
            self.say(at, id, what);
        }
    }

    pub fn wake_links(&mut self, at: usize) {
        let Some(leadership) = self.replicas[at].leadership.as_deref_mut() else { return };
        if !std::mem::replace(&mut leadership.links_due, true) {
            let id = leadership.id;
            self.after(LINKS_US, Event::Links { replica: at, leadership: id });
        }
    }

    pub fn links(&mut self, at: usize, id: u64) {
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut().filter(|leadership| leadership.id == id) else {
            return;
        };
        leadership.links_due = false;
        let before = std::mem::replace(&mut leadership.checkpoints, replica.state.checkpoints.clone());
        let mut holders = checkpoints::affected_nodes(&before, &leadership.checkpoints);
        let last_removal = replica.state.last_removal();
        if std::mem::replace(&mut leadership.last_removal, last_removal) < last_removal {
            holders.extend(leadership.links.keys().map(|node| (NodeId(*node), Vec::new())));
        }
        let streams: Vec<(u64, Vec<u64>)> =
            holders.into_iter().filter_map(|(node, jobs)| Some((*leadership.links.get(&node.0)?, jobs))).collect();
        match leadership.touched.follow(&replica.state) {
            Some(nodes) => self.offer_changes(at, |node| nodes.get(&node)),
            None => self.offer(at, None),
        }
        streams.into_iter().for_each(|(stream, jobs)| self.say(at, stream, checkpoints::notification(jobs)));
    }

    /// The replica no longer leads. A plan is the same whatever the planner's cache holds, so the next leader goes on with this cache.
    pub fn end_leadership(&mut self, at: usize) -> Option<Box<Leadership>> {
        let mut leadership = self.replicas[at].leadership.take()?;
        self.planner_cache = std::mem::take(&mut leadership.planner.cache);
        Some(leadership)
    }

    // ---------------------------------------------------------------------------------------------------- duties

    pub fn duty(&mut self, at: usize, id: u64) {
        let now = self.now;
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut().filter(|leadership| leadership.id == id) else {
            return;
        };
        let now_ms = leadership.now_ms(&replica.clock, now);
        let cluster_ms = leadership.cluster_ms(&replica.clock, now);
        let mut commands =
            timer::due(&replica.state, &mut leadership.lease_tracker, leadership.round, now_ms, cluster_ms);
        leadership.round += 1;
        let round = leadership.round;
        commands.extend(timer::calendar_due(&replica.state, replica.clock.wall_ms(now)));
        leadership.outages.note_round(now_ms, 0);
        if round >= 100 && round.is_multiple_of(10) {
            let silent = leadership.lease_tracker.silent_nodes(&replica.state, now_ms);
            commands.extend(timer::reachability_changes(&replica.state, &silent));
            let tracker = &leadership.lease_tracker;
            commands.extend(leadership.outages.confirmations(&replica.state, tracker, &silent, now_ms, cluster_ms));
        }
        if round.is_multiple_of(10) && !replica.state.checkpoints.is_empty() {
            let due = |state: State| [state.checkpoints_due(), checkpoints::placement::all_due(&state)];
            commands.extend(self.present_state(at).into_iter().flat_map(due).flatten());
        }
        if round.is_multiple_of(10) {
            self.raise_level_if_due(at);
        }
        if round.is_multiple_of(10) && self.setup.has_files() {
            let (notified, orders) = self.plan_copies(at);
            commands.extend(orders);
            for node in notified {
                let stream = self.replicas[at].leadership.as_ref().and_then(|it| it.links.get(&node.0).copied());
                stream.into_iter().for_each(|stream| self.say(at, stream, checkpoints::NOTIFICATION));
            }
        }
        if round.is_multiple_of(20) {
            self.run_monitors(at, now_ms);
        }
        if round.is_multiple_of(10) && self.healed_at.is_none() {
            self.extend_leases(at, now_ms);
            self.fence_silent_nodes(at, now_ms);
        }
        let expired = timer::nodes_with_expiries(&commands);
        if !expired.is_empty() {
            self.offer(at, Some(&expired));
        }
        for body in commands {
            self.enter(at, cmd_of(timer::ACTOR, body), Waiter::Duty);
        }
        self.after(DUTY_US, Event::Duty { replica: at, leadership: id });
    }
}

impl Leadership {
    pub fn forget(&mut self, id: u64) {
        let Some(conn) = self.conns.remove(&id) else { return };
        if let Some(node) = conn.node.filter(|node| self.links.get(node) == Some(&id)) {
            self.links.remove(&node);
        }
    }
}

pub fn cmd_of(actor: &str, body: Command) -> Cmd {
    Cmd { request: None, actor: actor.to_owned(), body }
}
