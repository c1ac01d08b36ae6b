//! The agent's state machine, as one pure function: `step(event, now) -> actions`. It uses no socket, file, process or
//! clock; `now` is CLOCK_BOOTTIME in ms. The event loop turns actions into I/O, and I/O into events.

pub mod events;
pub mod finished;
pub mod inspection;
pub mod lease;
pub mod part;
pub mod readiness;
pub mod reconcile;
#[cfg(test)]
mod tests;
mod unresolved;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::client::Jitter;
use proto::{reason, v1};

use super::data_dir::fence::FenceEntry;
use crate::discovery::telemetry::Load;
use crate::ipc::record::Outcome;
pub use events::{Action, AttemptListing, Event, Launch};
use finished::Finished;
use lease::LeaseTracker;
use part::{Part, RankState, ReportKind};
use readiness::ServerMonitor;
use reconcile::{Step, reconcile};
use unresolved::UnresolvedAttempts;

/// Heartbeat interval if the leader names none.
pub const HEARTBEAT_MS: u64 = 2_000;
/// After this many intervals without an acknowledgement the agent looks for another leader.
const MAX_MISSED_HEARTBEATS: u64 = 2;
/// The same limit as a share of the shortest lease on this node: the rest of the lease must suffice to find the next
/// leader. It doubles with each consecutive timeout, since the leader may be slow and not dead.
const ACK_TIMEOUT_LEASE_DIVISOR: u64 = 8;
/// With more launches than this in progress, reports are delayed by 1 ms per launch, up to a limit.
const BATCH_THRESHOLD: u64 = 8;
const MAX_BATCH_DELAY_MS: u64 = 100;
/// Interval of registrations while an attempt is undecided.
const UNDECIDED_INTERVAL_MS: u64 = 3_000;
/// How long, and for how many attempts, registrations repeat an acknowledged end: a restored cluster may have lost it.
const FINISHED_TTL_MS: u64 = 24 * 3_600 * 1_000;
pub const MAX_FINISHED: usize = 1_000;

#[derive(Clone, Debug, PartialEq)]
enum Registration {
    /// Wanted; the request is sent when the retry is due.
    Due,
    InFlight(AttemptListing),
    Done,
}

/// First wait before a failed report or fetch is repeated; doubles up to the maximum.
const INITIAL_RETRY_DELAY_MS: u64 = 100;

const MAX_RETRY_DELAY_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
struct Backoff {
    at: u64,
    wait: u64,
}

impl Backoff {
    const NOW: Backoff = Backoff { at: 0, wait: INITIAL_RETRY_DELAY_MS };

    fn failed(&mut self, now: u64) {
        self.at = now + self.wait;
        self.wait = (self.wait * 2).min(MAX_RETRY_DELAY_MS);
    }
}

pub struct Core {
    registration: Registration,
    register_retry: Backoff,
    /// Epoch of the newest registration of this node that the agent knows; 0 = none.
    newest_epoch: u64,
    node_id: u32,
    epoch: u64,
    /// The leader knows a newer epoch of this node, or none.
    is_stale: bool,
    cluster_id: String,
    /// The cluster's size, from the last acknowledgement.
    nodes: u32,
    heartbeat_ms: u64,
    lease_tracker: LeaseTracker,
    connected: bool,
    next_beat: u64,
    last_beat: u64,
    /// Since when this session waits for an acknowledgement; `None` = its newest heartbeat is acknowledged.
    unacked_since: Option<u64>,
    /// Consecutive acknowledgement timeouts.
    ack_timeouts: u32,
    /// Highest (generation, index) of an accepted desired set.
    seen: (u32, u64),
    desired: Option<Vec<v1::DesiredLease>>,
    parts: BTreeMap<u64, Part>,
    finished: BTreeMap<u64, Finished>,
    /// Attempts whose state is unknown until [`Event::Found`].
    left_alone: UnresolvedAttempts,
    /// See [`Event::Undecided`], and when to register again for a decision.
    undecided: Vec<u64>,
    ask_again_at: u64,
    bodies: BTreeMap<u64, v1::JobBody>,
    fetching: Vec<u64>,
    fetch_retry: Backoff,
    /// Attempts with an [`Event::SlowChecks`] that the leader does not know yet.
    slow_checks: Vec<u64>,
    reporting: Vec<(u64, ReportKind)>,
    /// The epoch in which `reporting` was sent.
    reporting_epoch: u64,
    report_retry: Backoff,
    /// A start waits for a fresh acknowledgement, so a heartbeat is urgent.
    beat_first: bool,
    over: bool,
}

impl Core {
    /// `seen`: the newest desired set that the fence file knows.
    pub fn new(seen: (u32, u64)) -> Self {
        Self {
            registration: Registration::Due,
            register_retry: Backoff::NOW,
            newest_epoch: 0,
            node_id: 0,
            epoch: 0,
            is_stale: false,
            cluster_id: String::new(),
            nodes: 0,
            heartbeat_ms: HEARTBEAT_MS,
            lease_tracker: LeaseTracker::default(),
            connected: false,
            next_beat: 0,
            last_beat: 0,
            unacked_since: None,
            ack_timeouts: 0,
            seen,
            desired: None,
            parts: BTreeMap::new(),
            finished: BTreeMap::new(),
            left_alone: UnresolvedAttempts::default(),
            undecided: Vec::new(),
            ask_again_at: 0,
            bodies: BTreeMap::new(),
            fetching: Vec::new(),
            fetch_retry: Backoff::NOW,
            slow_checks: Vec::new(),
            reporting: Vec::new(),
            reporting_epoch: 0,
            report_retry: Backoff::NOW,
            beat_first: false,
            over: false,
        }
    }

    /// Adopts an attempt found on disk at startup. `settled`: the leader has acknowledged its end.
    pub fn adopt(&mut self, token: u64, part: Part, deadline: u64, settled: bool, now: u64) {
        if settled {
            self.finish(token, Finished::from_part(&part, now));
        } else {
            self.lease_tracker.adopt(token, part.ttl_ms, deadline);
            self.parts.insert(token, part);
        }
    }

    /// Marks an attempt found on disk that may have a live process: its GPUs must not be reported as free.
    pub fn mark_unresolved(&mut self, token: u64, unread: Option<FenceEntry>) {
        self.left_alone.insert(token, unread);
    }

    pub fn node_id(&self) -> u32 {
        self.node_id
    }

    /// 0 = not registered yet.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    pub fn seen_index(&self) -> u64 {
        self.seen.1
    }

    /// Whether the attempt runs here or is about to start.
    pub fn knows(&self, token: u64) -> bool {
        let wanted = self.desired.iter().flatten().any(|lease| lease.token == token);
        wanted || self.parts.contains_key(&token)
    }

    /// Whether processes of an attempt may be alive here.
    pub fn has_processes(&self) -> bool {
        !self.left_alone.is_empty() || self.parts.values().any(Part::is_alive)
    }

    /// The attempt's part here, until the leader has acknowledged its end.
    pub fn part(&self, token: u64) -> Option<&Part> {
        self.parts.get(&token)
    }

    /// The parts whose end is not acknowledged. Each TTL covers the part's deadline, which an earlier agent may have
    /// set with an extended lease.
    pub fn unsettled(&self, now: u64) -> BTreeMap<u64, Part> {
        let mut parts = self.parts.clone();
        for (token, part) in &mut parts {
            part.ttl_ms = part.ttl_ms.max(self.lease_tracker.deadline(*token).unwrap_or(0).saturating_sub(now));
        }
        parts
    }

    /// Whether an attempt runs here, or the leader has yet to acknowledge its end.
    pub fn has_unsettled(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Whether an attempt uses this GPU.
    pub fn uses(&self, gpu: &str) -> bool {
        self.parts.values().any(|part| part.is_alive() && part.has(gpu))
    }

    /// The live attempts that have a share, with their GPU.
    pub fn shares(&self) -> BTreeMap<u64, String> {
        let shares = self.parts.iter().filter(|(_, part)| part.share.is_some() && part.is_alive());
        shares.filter_map(|(token, part)| Some((*token, part.gpus.first()?.clone()))).collect()
    }

    /// Records a fault of one GPU, or of the whole node, as evidence for the attempts that it affects.
    pub fn observe(&mut self, finding: v1::Finding, gpu: Option<&str>, now: u64) {
        for part in self.parts.values_mut().filter(|part| gpu.is_none_or(|gpu| part.has(gpu))) {
            part.inspection.observe(finding, now);
        }
    }

    /// Records a GPU load sample for the attempts on that GPU.
    pub fn record_load(&mut self, gpu: &str, load: Load) {
        self.parts.values_mut().for_each(|part| part.record_load(gpu, load));
    }

    /// The attempts whose processes run, with their GPUs and, for a share, its own GPU memory.
    pub fn running_attempts(&self) -> impl Iterator<Item = (u64, &[String], Option<u64>)> {
        let parts = self.parts.iter().filter(|(_, part)| part.is_alive() && part.has_started());
        parts.map(|(token, part)| (*token, part.gpus.as_slice(), part.share.map(|_| part.share_used_mib)))
    }

    /// The current deadline of an attempt whose launch was delayed; `None` = it must not start any more. Without a
    /// session it counts as still desired.
    pub fn delayed_launch_deadline(&self, token: u64) -> Option<u64> {
        let is_wanted = |set: &Vec<v1::DesiredLease>| set.iter().any(|it| it.token == token && it.stop.is_empty());
        self.desired.as_ref().is_none_or(is_wanted).then(|| self.lease_tracker.deadline(token)).flatten()
    }

    pub fn job_of(&self, token: u64) -> Option<u64> {
        self.parts.get(&token).map(|part| part.job_id)
    }

    /// Whether the node may take another address: it is registered, and no job's process runs here, or may run.
    pub fn may_change_address(&self) -> bool {
        self.registration == Registration::Done && !self.has_processes()
    }

    /// Whether an attempt is to start here and has not been launched.
    pub fn starts_soon(&self) -> bool {
        self.desired.iter().flatten().any(|lease| self.is_to_start(lease))
    }

    fn is_to_start(&self, lease: &v1::DesiredLease) -> bool {
        lease.stop.is_empty() && !self.parts.contains_key(&lease.token) && !self.is_closed(lease.token)
    }

    pub fn step(&mut self, event: Event, now: u64) -> Vec<Action> {
        self.steps([event], now)
    }

    /// Applies all events, then computes the resulting actions once.
    pub fn steps(&mut self, events: impl IntoIterator<Item = Event>, now: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for event in events {
            if !self.over {
                self.take(event, now, &mut actions);
            }
        }
        if self.over {
            return actions;
        }
        self.settle(now, &mut actions);
        let is_offline = self.is_offline();
        for (token, part) in &mut self.parts {
            let mut probes = part.inspect(now);
            if is_offline && part.is_alive() {
                probes.extend(part.inspection.watch_peer(now));
            }
            actions.extend(probes.into_iter().map(|probe| Action::Probe { token: *token, probe }));
            if part.server_probe_at().is_some_and(|at| at <= now) {
                part.server.iter_mut().for_each(ServerMonitor::begin_probe);
                actions.push(Action::ProbeServer { token: *token });
            }
        }
        self.register_if_due(now, &mut actions);
        if self.serves() {
            self.reconcile(now, &mut actions);
            self.fetch(now, &mut actions);
        }
        self.beat_if_due(now, &mut actions);
        if self.serves() {
            self.report(now, &mut actions);
        }
        actions
    }

    /// Whether the present epoch allows work. A registration that is due delays only new attempts.
    pub fn serves(&self) -> bool {
        match self.registration {
            Registration::Done => true,
            Registration::Due => self.epoch > 0 && !self.is_stale,
            Registration::InFlight(_) => false,
        }
    }

    /// The latest time for the next [`Event::Tick`].
    pub fn next_wake(&self, now: u64) -> u64 {
        let mut wake = self.parts.values().filter_map(Part::server_probe_at).fold(now + 60_000, u64::min);
        if self.registration == Registration::Due {
            wake = wake.min(self.register_retry.at);
        }
        if self.is_offline() {
            let alive = self.parts.values().filter(|part| part.is_alive());
            wake = alive.filter_map(|part| part.inspection.watch_at()).fold(wake, u64::min);
        }
        if self.connected {
            wake = wake
                .min(self.next_beat)
                .min(self.unacked_since.map_or(wake, |since| since + self.ack_timeout_ms() + 1));
        }
        if self.serves() {
            wake = wake.min(self.report_at().unwrap_or(wake));
            if self.fetching.is_empty() && self.fetch_retry.at > now {
                wake = wake.min(self.fetch_retry.at);
            }
        }
        wake.max(now + 1)
    }

    fn is_offline(&self) -> bool {
        !self.connected || self.desired.is_none() || self.ack_timeouts > 0
    }

    fn take(&mut self, event: Event, now: u64, actions: &mut Vec<Action>) {
        match event {
            Event::Tick => {}
            Event::Undecided(tokens) => (self.undecided, self.ask_again_at) = (tokens, now + UNDECIDED_INTERVAL_MS),
            Event::Registered(reply) => self.registered(reply, now, actions),
            Event::Overtaken { epoch } => {
                self.registration = Registration::Due;
                self.is_stale = true;
                self.newest_epoch = epoch;
            }
            Event::RegisterFailed => {
                self.registration = Registration::Due;
                self.register_retry.failed(now);
            }
            Event::Connected => {
                self.connected = true;
                // The old set may name attempts that have ended since, so the session waits for the leader's present
                // set.
                self.desired = None;
                self.unacked_since = None;
                self.next_beat = now;
            }
            Event::Disconnected => {
                self.connected = false;
                if self.epoch > 0 && !self.is_stale {
                    actions.push(Action::Connect);
                }
            }
            Event::FromLeader(message) => self.hear(message, now, actions),
            Event::Bodies(bodies) => {
                // A reply has a size limit, so the rest is requested at once.
                let has_news = !bodies.is_empty();
                self.fetching.clear();
                self.fetch_retry = Backoff::NOW;
                if !has_news {
                    self.fetch_retry.failed(now);
                }
                self.bodies.extend(bodies.into_iter().map(|body| (body.job_id, body)));
            }
            Event::BodiesFailed => {
                self.fetching.clear();
                self.fetch_retry.failed(now);
            }
            Event::Container { token, container } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.update_container(container);
                }
            }
            Event::SlowChecks(token) => {
                self.slow_checks.retain(|token| self.parts.contains_key(token));
                self.slow_checks.push(token);
            }
            Event::PortChosen { token, port } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.port = port;
                }
            }
            Event::ServerPortChosen { token, port } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.server = Some(ServerMonitor::new(port));
                }
            }
            Event::ServerProbed { token, outcome } => {
                if let Some(server) = self.parts.get_mut(&token).and_then(|part| part.server.as_mut()) {
                    server.record(outcome, now);
                }
            }
            Event::Launched { token, port, ranks } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.port = port;
                    // A rank can end before its part's launch is reported; the end stands.
                    ranks.into_iter().enumerate().for_each(|(local, rank)| part.update_rank(local, rank, now));
                }
            }
            Event::Lacks { token, lack } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.decline(lack);
                }
            }
            Event::Apart { token, why } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.apart = Some(why);
                }
            }
            Event::Rank { token, local, rank } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.update_rank(local as usize, rank, now);
                }
            }
            Event::Probed { token, finding } => {
                if let Some(part) = self.parts.get_mut(&token) {
                    part.inspection.record_probe(finding, now);
                }
            }
            Event::GpuMemory { token, used_mib } => {
                if self.parts.get_mut(&token).is_some_and(|part| part.record_gpu_memory(used_mib)) {
                    actions.push(Action::Stop { token, signal: part::SIGKILL, grace_ms: 0 });
                }
            }
            Event::Found { token, part, deadline } => {
                if self.left_alone.remove(token) {
                    self.adopt(token, part, deadline, false, now);
                    // The last registration did not know this attempt's state.
                    self.want_registration();
                }
            }
            Event::AccountFound | Event::Regained | Event::Moved | Event::Equipped(_) => self.want_registration(),
            Event::Reported(refusals) => self.reported(refusals, now),
            Event::ReportFailed { stale_epoch } => {
                self.reporting.clear();
                self.report_retry.failed(now);
                if stale_epoch {
                    self.epoch_is_stale();
                }
            }
        }
    }

    fn registered(&mut self, reply: v1::RegisterReply, now: u64, actions: &mut Vec<Action>) {
        let Registration::InFlight(listing) = std::mem::replace(&mut self.registration, Registration::Done) else {
            return;
        };
        if reply.incarnation < self.seen.0 {
            self.over = true;
            let known = self.seen.0;
            let text = format!(
                "the cluster's generation {} is older than {known}, which this agent has seen",
                reply.incarnation
            );
            actions.push(Action::Leave(text));
            return;
        }
        self.register_retry = Backoff::NOW;
        self.node_id = reply.node_id;
        self.epoch = reply.epoch;
        self.is_stale = false;
        self.newest_epoch = reply.epoch;
        self.cluster_id = reply.cluster_id;
        self.heartbeat_ms = if reply.heartbeat_ms == 0 { HEARTBEAT_MS } else { reply.heartbeat_ms };
        self.lease_tracker.new_epoch();
        for part in self.parts.values_mut() {
            part.server.iter_mut().for_each(ServerMonitor::begin_epoch);
        }
        if reply.wants_history {
            // No registration lists an attempt that never started. If the backup still has it, it must be declined again.
            self.desired = None;
            self.finished.retain(|_, end| !end.exits.is_empty());
        }
        let mut settled = listing.dead;
        settled.retain(|token| self.parts.remove(token).is_some());
        for token in &settled {
            // Remembered, so that an older set that still names the attempt does not start it again.
            self.finish(*token, Finished { at: now, ..Finished::default() });
        }
        for finished in listing.finished {
            if let Some(part) = self.parts.remove(&finished.token) {
                self.finish(finished.token, Finished::from_part(&part, now));
                settled.push(finished.token);
            }
        }
        for token in &settled {
            self.lease_tracker.release(*token);
        }
        actions.push(Action::Forget(settled));
        self.connected = false;
        actions.push(Action::Connect);
    }

    fn hear(&mut self, message: v1::LeaderMessage, now: u64, actions: &mut Vec<Action>) {
        use v1::leader_message::What;
        match message.what {
            Some(What::Ack(ack)) if ack.epoch == self.epoch && ack.incarnation >= self.seen.0 => {
                let is_newest = ack.heartbeat >= self.lease_tracker.number();
                self.unacked_since = (!is_newest).then_some(now);
                self.ack_timeouts = 0;
                self.nodes = ack.nodes;
                self.beat_first = false;
                let moved = self.lease_tracker.acked(ack.heartbeat, &ack.tokens, now);
                actions.extend(moved.into_iter().map(|(token, deadline)| Action::Extend { token, deadline }));
            }
            Some(What::Desired(set)) => self.desired(set, now),
            // While a registration is under way, the newer one may be this agent's own, with its answer still to come.
            Some(What::Reregister(why)) if why.superseded && self.registration == Registration::Done => {
                self.over = true;
                actions.push(Action::Leave(why.reason));
            }
            Some(What::Reregister(_)) => self.epoch_is_stale(),
            _ => {}
        }
    }

    fn desired(&mut self, set: v1::Desired, now: u64) {
        let newer = (set.incarnation, set.index) >= self.seen;
        let ours = set.epoch == self.epoch && set.cluster_id == self.cluster_id;
        if newer && ours && self.serves() {
            self.seen = (set.incarnation, set.index);
            self.bodies.extend(set.bodies.into_iter().map(|body| (body.job_id, body)));
            let jobs: BTreeSet<u64> = set.leases.iter().map(|lease| lease.job_id).collect();
            self.bodies.retain(|job, _| jobs.contains(job));
            let begun: BTreeSet<u64> = set.begun.into_iter().collect();
            for lease in &set.leases {
                self.learn(lease);
                if let Some(part) = self.parts.get_mut(&lease.token) {
                    part.inspection.update(lease);
                }
                // The agent has no record of an attempt that it started: the node was reverted to a memory snapshot.
                if begun.contains(&lease.token) && self.is_to_start(lease) {
                    self.finish(lease.token, Finished { at: now, ..Finished::default() });
                    self.want_registration();
                }
            }
            self.desired = Some(set.leases);
        }
    }

    /// Updates a lease that was extended, or whose records were lost: without a TTL no heartbeat would renew it.
    fn learn(&mut self, lease: &v1::DesiredLease) {
        let Some(part) = self.parts.get_mut(&lease.token).filter(|part| part.ttl_ms < lease.ttl_ms) else { return };
        part.ttl_ms = lease.ttl_ms;
        part.grace_ms = lease::grace_ms(lease);
        if let Some(deadline) = self.lease_tracker.deadline(lease.token) {
            self.lease_tracker.adopt(lease.token, lease.ttl_ms, deadline);
            // The replicas may be about to stop.
            self.beat_first = true;
        }
    }

    fn reported(&mut self, refusals: Vec<String>, now: u64) {
        let sent = std::mem::take(&mut self.reporting);
        if refusals.len() != sent.len() {
            self.report_retry.failed(now);
            return;
        }
        // With many launches pending the node stays busy, so reports can wait and share a Raft entry.
        let launching = self.parts.values().filter(|part| part.ranks.contains(&RankState::Launching)).count() as u64;
        self.report_retry = Backoff {
            at: if launching > BATCH_THRESHOLD { now + launching.min(MAX_BATCH_DELAY_MS) } else { 0 },
            ..Backoff::NOW
        };
        // The registration under way, or the one since this report, lists the part in its old state: report again after
        // it.
        if matches!(self.registration, Registration::InFlight(_)) || self.reporting_epoch != self.epoch {
            return;
        }
        let stale = reason::EPOCH_STALE.name;
        for ((token, kind), refusal) in sent.iter().zip(&refusals) {
            if refusal == stale {
                self.epoch_is_stale();
            } else if let Some(part) = self.parts.get_mut(token) {
                part.acknowledge(kind);
                self.slow_checks.retain(|slow| slow != token);
            }
        }
    }

    /// Moves attempts whose end the leader has acknowledged out of the live ones.
    fn settle(&mut self, now: u64, actions: &mut Vec<Action>) {
        let settled: Vec<u64> =
            self.parts.iter().filter(|(_, part)| part.is_settled()).map(|(token, _)| *token).collect();
        for token in &settled {
            if let Some(part) = self.parts.remove(token) {
                self.finish(*token, Finished::from_part(&part, now));
            }
            self.lease_tracker.release(*token);
        }
        if !settled.is_empty() {
            actions.push(Action::Forget(settled));
        }
        if !self.undecided.is_empty() && now >= self.ask_again_at {
            self.want_registration();
        }
        let mut gives_up = || self.desired.as_ref().is_some_and(|desired| self.left_alone.give_up(desired, now));
        if self.registration == Registration::Done && (gives_up() || self.parts.values().any(Part::is_dead)) {
            self.want_registration();
        }
    }

    fn finish(&mut self, token: u64, end: Finished) {
        self.finished.insert(token, end);
        while self.finished.len() > MAX_FINISHED {
            self.finished.pop_first();
        }
    }

    /// Whether the attempt must never be started or declined again.
    fn is_closed(&self, token: u64) -> bool {
        self.finished.contains_key(&token) || self.left_alone.contains(token)
    }

    fn want_registration(&mut self) {
        if self.registration == Registration::Done {
            self.registration = Registration::Due;
        }
    }

    fn epoch_is_stale(&mut self) {
        self.is_stale = true;
        self.want_registration();
    }

    fn register_if_due(&mut self, now: u64, actions: &mut Vec<Action>) {
        if self.registration == Registration::Due && now >= self.register_retry.at {
            let listing = self.listing(now);
            self.registration = Registration::InFlight(listing.clone());
            actions.push(Action::Register(listing));
        }
    }

    fn listing(&self, now: u64) -> AttemptListing {
        let mut listing = AttemptListing { after_epoch: self.newest_epoch, ..AttemptListing::default() };
        listing.running.extend(self.left_alone.running());
        for (token, part) in &self.parts {
            let never = part.ranks.iter().all(|rank| matches!(rank, RankState::Ended(Outcome::NeverStarted)));
            // A failed launch is listed as running, so that the leader keeps the attempt until the report with the
            // reason arrives. So is a part that waits for its probes.
            let has_report = part.failure().is_some() || part.inspection.is_pending();
            if part.is_alive() || (has_report && !part.is_dead()) {
                listing.running.push(v1::RunningPart {
                    token: *token,
                    job_id: part.job_id,
                    gpu_uuids: part.gpus.clone(),
                    started: part.has_started(),
                    started_ago_ms: part.started_ago_ms(now),
                    devices: part.devices.clone(),
                });
            } else if part.is_dead() || never {
                listing.dead.push(*token);
            } else {
                listing.finished.push(Finished::from_part(part, now).to_proto(*token, now));
            }
        }
        let recent = self.finished.iter().filter(|(_, end)| end.at + FINISHED_TTL_MS > now && !end.exits.is_empty());
        listing.finished.extend(recent.map(|(token, end)| end.to_proto(*token, now)));
        listing
    }

    fn reconcile(&mut self, now: u64, actions: &mut Vec<Action>) {
        let Some(desired) = self.desired.take() else { return };
        let mut launches = Vec::new();
        for step in reconcile(&desired, &self.parts, |token| self.is_closed(token)) {
            let lease = |token: u64| desired.iter().find(|lease| lease.token == token);
            match step {
                // The registration lists what runs, so no attempt may start until it is answered.
                Step::Launch { .. } if self.registration != Registration::Done => {}
                Step::Launch { token, open } => {
                    launches.extend(lease(token).and_then(|l| self.launch(l, open, now, actions)));
                }
                Step::Open { token } => {
                    if let (Some(lease), Some(part)) = (lease(token), self.parts.get_mut(&token)) {
                        part.open = true;
                        actions.push(Action::Open {
                            token,
                            nodes: lease.nodes,
                            master_addr: lease.master_addr.clone(),
                            master_port: lease.master_port,
                            server_port: lease.server_port,
                        });
                    }
                }
                Step::Stop { token, .. } if self.undecided.contains(&token) && lease(token).is_none() => {}
                Step::Stop { token, signal, grace_ms } => {
                    if let Some(part) = self.parts.get_mut(&token) {
                        part.stopping = true;
                        part.killed = signal == part::SIGKILL;
                        part.stop_grace_ms = grace_ms;
                        actions.push(Action::Stop { token, signal, grace_ms });
                    }
                }
                Step::Limit { token, limit_ms } => {
                    if let Some(part) = self.parts.get_mut(&token) {
                        part.limit_ms = Some(limit_ms);
                        actions.push(Action::Limit { token, limit_ms });
                    }
                }
                Step::Notice { token, text } => {
                    if let Some(part) = self.parts.get_mut(&token) {
                        part.notice.clone_from(&text);
                        actions.push(Action::Notice { token, text });
                    }
                }
                Step::Decline { token } => {
                    let never = RankState::Ended(Outcome::NeverStarted);
                    if let Some(part) = self.parts.get_mut(&token) {
                        part.ranks.fill(never);
                    } else if let Some(lease) = lease(token) {
                        self.parts.insert(token, Part::new(lease, never));
                    }
                }
            }
        }
        self.desired = Some(desired);
        if !launches.is_empty() {
            actions.push(Action::Launch { set: self.seen, launches });
        }
    }

    /// `None` until the job's body and its container are here, and the lease leaves more time than the kill grace.
    fn launch(&mut self, lease: &v1::DesiredLease, open: bool, now: u64, actions: &mut Vec<Action>) -> Option<Launch> {
        let (token, body) = (lease.token, self.bodies.get(&lease.job_id)?.clone());
        let known = self.parts.get(&token);
        let restores = lease.restores_snapshot || lease.restores_directory;
        if known.is_none() && (!body.image.is_empty() || part::is_staged(&body) || restores) {
            self.parts.insert(token, Part::new(lease, RankState::Preparing));
            actions.push(Action::Contain { token, node_rank: lease.node_rank, body: Box::new(body), restores });
            return None;
        }
        let root = known.and_then(|part| part.root.clone());
        let mut part = Part::new(lease, RankState::Launching);
        let Some(deadline) = self.lease_tracker.hold(token, lease.ttl_ms, part.grace_ms, now) else {
            self.beat_first = true;
            return None;
        };
        part.open = open;
        self.parts.insert(token, part);
        Some(Launch { lease: lease.clone(), body, root, deadline, open })
    }

    fn fetch(&mut self, now: u64, actions: &mut Vec<Action>) {
        if !self.fetching.is_empty() || now < self.fetch_retry.at {
            return;
        }
        let unknown = |lease: &&v1::DesiredLease| self.is_to_start(lease) && !self.bodies.contains_key(&lease.job_id);
        let mut jobs: Vec<u64> = self.desired.iter().flatten().filter(unknown).map(|lease| lease.job_id).collect();
        jobs.sort_unstable();
        jobs.dedup();
        if !jobs.is_empty() {
            self.fetching = jobs.clone();
            actions.push(Action::Fetch(jobs));
        }
    }

    fn beat_if_due(&mut self, now: u64, actions: &mut Vec<Action>) {
        if !self.connected || self.is_stale {
            return;
        }
        if self.unacked_since.is_some_and(|since| now.saturating_sub(since) > self.ack_timeout_ms()) {
            self.unacked_since = Some(now);
            self.ack_timeouts += 1;
            actions.push(Action::Doubt);
            return;
        }
        // A heartbeat that is under way serves the waiting start as well.
        let urgent = self.beat_first && now >= self.last_beat + INITIAL_RETRY_DELAY_MS;
        if now >= self.next_beat || urgent {
            self.next_beat = now + self.heartbeat_ms;
            self.last_beat = now;
            self.unacked_since.get_or_insert(now);
            let tokens = self.parts.iter().filter(|(_, part)| part.is_alive()).map(|(token, _)| *token).collect();
            actions.push(Action::Heartbeat { number: self.lease_tracker.beat(now), tokens });
        }
    }

    /// The longest random delay before a reconnect or a retry.
    pub fn max_jitter(&self) -> Duration {
        Jitter::max_for_nodes(self.nodes)
    }

    /// The time until the first attempt gets SIGTERM, unless its lease is renewed.
    pub fn time_to_renew(&self, now: u64) -> Option<Duration> {
        let alive = self.parts.iter().filter(|(_, part)| part.is_alive());
        let left = alive
            .filter_map(|(token, part)| Some(self.lease_tracker.deadline(*token)?.saturating_sub(now + part.grace_ms)));
        left.min().map(Duration::from_millis)
    }

    /// How long a heartbeat may stay unacknowledged, in ms.
    fn ack_timeout_ms(&self) -> u64 {
        let most = MAX_MISSED_HEARTBEATS * self.heartbeat_ms;
        let shortest = self.parts.values().filter(|part| part.is_alive()).map(|part| part.ttl_ms).min();
        shortest.map_or(most, |ttl_ms| {
            (ttl_ms / ACK_TIMEOUT_LEASE_DIVISOR).saturating_mul(1 << self.ack_timeouts.min(16)).min(most)
        })
    }

    fn reportable(&self) -> impl Iterator<Item = (&u64, &Part)> {
        self.parts.iter().filter(|(token, _)| !self.undecided.contains(token))
    }

    /// Whether the leader has yet to suspend the attempt's start timeout, as it does for an image pull.
    fn has_unreported_wait(&self, token: u64, part: &Part) -> bool {
        self.slow_checks.contains(&token) && part.ranks.contains(&RankState::Launching)
    }

    /// When the next report is due; `None` = one is in flight, or there is nothing to report.
    fn report_at(&self) -> Option<u64> {
        if !self.reporting.is_empty() {
            return None;
        }
        let earliest = self.report_retry.at;
        let mut due = self
            .reportable()
            .filter_map(|(token, part)| if self.has_unreported_wait(*token, part) { Some(0) } else { part.due_at() });
        let first = due.next()?;
        Some(if first <= earliest { earliest } else { due.fold(first, u64::min).max(earliest) })
    }

    fn report(&mut self, now: u64, actions: &mut Vec<Action>) {
        if now < self.report_retry.at || self.report_at().is_none_or(|at| now < at) {
            return;
        }
        let due = |(token, part): (&u64, &Part)| {
            let kinds = if self.has_unreported_wait(*token, part) { vec![ReportKind::Fetching] } else { part.due() };
            kinds.into_iter().map(|kind| (*token, kind)).collect::<Vec<_>>()
        };
        self.reporting = self.reportable().flat_map(due).collect();
        self.reporting_epoch = self.epoch;
        let items = self.reporting.iter().map(|(token, kind)| self.parts[token].item(*token, kind, now)).collect();
        actions.push(Action::Report(items));
    }
}
