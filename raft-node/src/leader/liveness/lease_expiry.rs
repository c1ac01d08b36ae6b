//! Expires leases and sessions, based on when each agent and client was last heard. Pure: the caller passes the time
//! and does the I/O.
//!
//! **The lease inequality.** An agent counts a lease's deadline from the moment at which it *sent* the last
//! acknowledged heartbeat: `sent + ttl`. The leader counts from the *receipt* of the newest heartbeat, and may end the
//! lease only at `received + ttl x (1 + drift) + margin`. Since sent <= received, the job is dead before its GPUs can
//! be granted again, as long as clock *rates* differ by less than `drift` and a process dies within `margin` of its
//! SIGKILL.
//!
//! Two rules close the gaps that remain even with perfect clocks: a heartbeat is acknowledged only behind a quorum
//! check that began after its receipt (the caller's duty, see `leader::liveness::heartbeats`), and a lease whose end
//! was proposed is never extended again in this term ([`LeaseTracker::answer`]).

use std::collections::{BTreeMap, BTreeSet};

use planted::{Bug, planted};
use statemachine::command::DueCause;
use statemachine::record::{Lease, LeasePhase, Part, PartState, VerdictKind};
use statemachine::{Command, NodeId, SessionId, State, Token};

use super::failure_detector::FailureDetector;
use super::loan_expiry::GuestRights;
use super::{DRIFT_PERCENT, HEARTBEAT_TIMEOUT_MS, KILL_MARGIN_MS};

/// A proposed end that is not applied yet is proposed again after this long, in ms.
const REPROPOSE_DELAY_MS: u64 = 2_000;
/// Agents' shims enforce time limits. The leader steps in when a job overruns its limit and kill grace by this much, in
/// ms.
const LIMIT_SLACK_MS: u64 = 10_000;
/// How long a node that is heard again gets to report a start before the start times out, in ms.
const START_REPORT_SLACK_MS: u64 = 15_000;

/// The answer to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatResponse {
    /// Acknowledged: these leases are extended from the heartbeat's send time.
    Extend(Vec<Token>),
    /// The heartbeat's epoch is not the node's current one: the agent must register again.
    Reregister { superseded: bool, reason: String },
}

/// Tracks leases and sessions for one term. Times are ms of the leader's monotonic clock, unless called cluster time.
#[derive(Clone, Debug)]
pub struct LeaseTracker {
    /// When this replica began to lead.
    leads_since_ms: u64,
    detector: FailureDetector,
    sessions: BTreeMap<SessionId, u64>,
    /// Ends proposed and not applied yet, with the time of the last proposal.
    ending: BTreeMap<(Token, NodeId), u64>,
    /// Parts of an older epoch, which no heartbeat extends, with the time at which this term first saw them.
    unlisted: BTreeMap<(Token, NodeId), u64>,
    ending_sessions: BTreeMap<SessionId, u64>,
    /// Leases past their start timeout or time limit, with the time of the last proposal.
    due: BTreeMap<Token, u64>,
    /// Leases past their start timeout whose ranks may run unreported, with the last time that a node of theirs was silent.
    unconfirmed_starts: BTreeMap<Token, u64>,
    /// Tracks the guests that may run only while their home cluster responds.
    pub rights: GuestRights,
}

impl LeaseTracker {
    /// At the beginning of a term every agent with leases, and every session, gets a full TTL.
    pub fn new(state: &State, now_ms: u64) -> Self {
        let mut detector = FailureDetector::default();
        // Go newest first, since a node's newest lease has its current epoch.
        for (_, lease) in state.leases.iter().rev() {
            for part in &lease.value.parts {
                detector.count_from(part.node, part.epoch, now_ms);
            }
        }
        Self {
            leads_since_ms: now_ms,
            detector,
            sessions: state.sessions.iter().map(|(id, _)| (*id, now_ms)).collect(),
            ending: BTreeMap::new(),
            unlisted: BTreeMap::new(),
            ending_sessions: BTreeMap::new(),
            due: BTreeMap::new(),
            unconfirmed_starts: BTreeMap::new(),
            rights: GuestRights::default(),
        }
    }

    /// Records a heartbeat, unless its epoch is not the node's current one. Returns whether the node became usable for
    /// the planner.
    pub fn record_heartbeat(&mut self, state: &State, node: NodeId, epoch: u64, received_ms: u64) -> bool {
        state.nodes.get(&node).is_some_and(|record| record.value.epoch == epoch)
            && self.detector.record_heartbeat(node, epoch, received_ms)
    }

    /// Notes a session's keep-alive. Keep-alives may be noted out of order: the newest time stays.
    pub fn hear_session(&mut self, session: SessionId, received_ms: u64) {
        let heard_ms = self.sessions.entry(session).or_insert(received_ms);
        *heard_ms = received_ms.max(*heard_ms);
    }

    /// Whether this session may still be extended in this term.
    pub fn session_alive(&self, state: &State, session: SessionId) -> bool {
        state.sessions.contains(&session) && !self.ending_sessions.contains_key(&session)
    }

    /// The session's remaining lifetime without another keep-alive; `None` if it has ended.
    pub fn session_left_ms(&self, state: &State, session: SessionId, now_ms: u64) -> Option<u64> {
        let known = state.sessions.get(&session).filter(|_| self.session_alive(state, session))?;
        let heard_ms = self.sessions.get(&session).copied().unwrap_or(now_ms);
        Some((heard_ms + known.ttl_ms).saturating_sub(now_ms))
    }

    /// The answer to a heartbeat. `state` must be applied up to a read index that was taken after the heartbeat's
    /// receipt.
    pub fn answer(&self, state: &State, node: NodeId, epoch: u64) -> HeartbeatResponse {
        let Some(record) = state.nodes.get(&node) else {
            return HeartbeatResponse::Reregister {
                superseded: false,
                reason: format!("node {node} is not known here"),
            };
        };
        let current = record.value.epoch;
        if current != epoch && !planted(Bug::EpochIgnored) {
            return HeartbeatResponse::Reregister {
                superseded: current > epoch && record.value.has_registered(),
                reason: format!("epoch {epoch} of node {} is over, the newest is {current}", record.value.name),
            };
        }
        let tokens = state.allocs.get(&node).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
        HeartbeatResponse::Extend(
            tokens.iter().copied().filter(|token| self.extendable(state, *token, node, epoch)).collect(),
        )
    }

    /// Whether the end of this node's part was proposed. Such a part must leave the desired set, since any
    /// acknowledgement lets an agent start the parts in it.
    pub fn is_ending(&self, token: Token, node: NodeId) -> bool {
        self.ending.contains_key(&(token, node)) && !planted(Bug::AckAfterEnd)
    }

    /// Like [`Self::is_ending`], but also true for a guest that may not start. A guest with a verdict stays in the
    /// desired set, so that it is released.
    pub fn withholds(&self, state: &State, token: Token, node: NodeId) -> bool {
        let undecided = state.leases.get(&token).map(|lease| &lease.value).filter(|lease| lease.verdict.is_none());
        self.is_ending(token, node) || undecided.is_some_and(|lease| self.rights.blocks(state, token, lease))
    }

    /// Nodes with a part whose end was proposed and is not applied yet.
    pub fn ending_nodes(&self) -> BTreeSet<NodeId> {
        self.ending.keys().map(|(_, node)| *node).collect()
    }

    fn extendable(&self, state: &State, token: Token, node: NodeId, epoch: u64) -> bool {
        let Some(lease) = state.leases.get(&token) else { return false };
        let by_silence = lease.value.verdict.as_ref().is_some_and(|verdict| verdict.kind == VerdictKind::Lost);
        let ending = self.ending.range((token, NodeId(0))..=(token, NodeId(u32::MAX))).next().is_some();
        // A part that the node's last registration did not name has an older epoch: it is never extended again, and
        // ends by silence.
        let live = lease.value.parts.iter().any(|part| part.node == node && part.epoch == epoch && is_live(part));
        live && !by_silence && !self.rights.blocks(state, token, &lease.value) && (!ending || planted(Bug::AckAfterEnd))
    }

    /// Nodes that get no new work: silent ones, and those without a heartbeat in this term. A node with a lease does
    /// not count as silent at the start of a term, but may have died long before.
    pub fn unusable(&self, state: &State, now_ms: u64) -> BTreeSet<NodeId> {
        self.detector.unusable(state, now_ms)
    }

    /// Nodes that missed three heartbeats. For nodes with leases, the start of the term counts as a heartbeat.
    pub fn silent_nodes(&self, state: &State, now_ms: u64) -> BTreeSet<NodeId> {
        self.detector.silent_nodes(state, now_ms)
    }

    /// Ms since the node was last heard in this term.
    pub fn heard_ms_ago(&self, node: NodeId, now_ms: u64) -> Option<u64> {
        self.detector.last_ms(node).map(|at| now_ms.saturating_sub(at))
    }

    /// How much longer a silent node's agent or leases may still be alive; 0 once all have timed out.
    pub fn may_live_ms(&self, state: &State, node: NodeId, now_ms: u64) -> u64 {
        let heard_ms = self.detector.last_ms(node).unwrap_or(self.leads_since_ms);
        let tokens = state.allocs.get(&node).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
        let live = tokens.iter().filter(|token| part_is_live(state, **token, node));
        let ttl_ms = live.filter_map(|token| Some(state.leases.get(token)?.value.ttl_ms)).max();
        let lives_ms = ttl_ms.map_or(0, |ttl_ms| ttl_ms + ttl_ms * DRIFT_PERCENT / 100 + KILL_MARGIN_MS);
        (heard_ms + lives_ms.max(HEARTBEAT_TIMEOUT_MS)).saturating_sub(now_ms)
    }

    /// The commands that are due: silences, ended sessions, start timeouts and overrun limits. They count as proposed:
    /// a lease that ends by silence, or a session, is not extended again in this term.
    pub fn due(&mut self, state: &State, now_ms: u64, cluster_now_ms: u64) -> Vec<Command> {
        self.forget_applied(state);
        let mut commands = self.silences(state, now_ms);
        commands.extend(self.dead_sessions(state, now_ms));
        commands.extend(self.rights.due(state, now_ms).map(Command::from));
        commands.extend(self.overdue(state, now_ms, cluster_now_ms));
        commands
    }

    fn forget_applied(&mut self, state: &State) {
        self.ending.retain(|(token, node), _| part_is_live(state, *token, *node));
        self.unlisted.retain(|(token, node), _| part_is_live(state, *token, *node));
        self.ending_sessions.retain(|session, _| state.sessions.contains(session));
        self.sessions.retain(|session, _| state.sessions.contains(session));
        self.unconfirmed_starts.retain(|token, _| state.leases.contains(token));
        self.due.retain(|token, _| state.leases.get(token).is_some_and(|lease| lease.value.verdict.is_none()));
    }

    fn silences(&mut self, state: &State, now_ms: u64) -> Vec<Command> {
        let mut silent: BTreeMap<(NodeId, u64), Vec<Token>> = BTreeMap::new();
        for (token, lease) in state.leases.iter() {
            let (token, lease) = (*token, &lease.value);
            let may_expire = !awaits_history(state, lease);
            for part in lease.parts.iter().filter(|part| is_live(part)) {
                let Some(epoch) = state.nodes.get(&part.node).map(|record| record.value.epoch) else { continue };
                // Once proposed, an end is proposed until it is applied, even if the agent is heard again.
                let is_due = self.is_ending(token, part.node)
                    || (may_expire && self.is_silent(token, lease, part, epoch, now_ms));
                if is_due && record_proposal(&mut self.ending, (token, part.node), now_ms) {
                    silent.entry((part.node, epoch)).or_default().push(token);
                }
            }
        }
        silent.into_iter().map(|((node, epoch), tokens)| Command::NodeSilent { node, epoch, tokens }).collect()
    }

    /// Whether the lease inequality allows this part to be ended. `epoch` is its node's current one.
    fn is_silent(&mut self, token: Token, lease: &Lease, part: &Part, epoch: u64, now_ms: u64) -> bool {
        let node = part.node;
        let since_ms = if part.epoch == epoch {
            // A node may have received its first lease in this term without having sent a heartbeat.
            self.detector.count_from(node, epoch, now_ms)
        } else {
            // The node's last registration did not name this part, so nothing extends it: count from when this term
            // first saw that.
            *self.unlisted.entry((token, node)).or_insert(now_ms)
        };
        let ttl_ms = lease.ttl_ms;
        if planted(Bug::NoMargin) {
            return now_ms > since_ms + ttl_ms;
        }
        if planted(Bug::NoGrace) && since_ms == self.leads_since_ms {
            return true;
        }
        now_ms > since_ms + ttl_ms + ttl_ms * DRIFT_PERCENT / 100 + KILL_MARGIN_MS
    }

    fn dead_sessions(&mut self, state: &State, now_ms: u64) -> Vec<Command> {
        let mut commands = Vec::new();
        for (id, session) in state.sessions.iter() {
            let heard_ms = *self.sessions.entry(*id).or_insert(now_ms);
            let end_ms = heard_ms + session.ttl_ms + session.ttl_ms * DRIFT_PERCENT / 100;
            if now_ms > end_ms && record_proposal(&mut self.ending_sessions, *id, now_ms) {
                commands.push(Command::EndSession { session: *id });
            }
        }
        commands
    }

    fn overdue(&mut self, state: &State, now_ms: u64, cluster_now_ms: u64) -> Vec<Command> {
        let start_timeout_ms = state.meta.settings.start_timeout_ms;
        let silent_nodes = std::cell::LazyCell::new(|| self.detector.unusable(state, now_ms));
        let mut commands = Vec::new();
        for (token, lease) in state.leases.iter().filter(|(_, lease)| lease.value.verdict.is_none()) {
            let lease = &lease.value;
            let has_silent_node = || lease.parts.iter().any(|part| silent_nodes.contains(&part.node));
            let cause = match (lease.phase, lease.started_ms) {
                _ if awaits_history(state, lease) => continue,
                (LeasePhase::Prepare | LeasePhase::Go, _)
                    if lease.starts_since_ms().is_some_and(|since_ms| cluster_now_ms > since_ms + start_timeout_ms) =>
                {
                    // A start timeout says that nothing ran, and restarts even a job that must not run twice. A silent
                    // node may have started its ranks, so its report or the lease's expiry has to decide.
                    if lease.phase == LeasePhase::Go && has_silent_node() {
                        self.unconfirmed_starts.insert(*token, now_ms);
                    }
                    let silent_ms = self.unconfirmed_starts.get(token);
                    if silent_ms.is_some_and(|silent_ms| now_ms < silent_ms + START_REPORT_SLACK_MS) {
                        continue;
                    }
                    DueCause::StartTimeout
                }
                (LeasePhase::Running, Some(started_ms)) => {
                    let Some(job) = state.jobs.get(&lease.task.job) else { continue };
                    let spec = &job.value.spec;
                    let end_ms = started_ms + spec.limit_ms + spec.kill_grace_ms + LIMIT_SLACK_MS;
                    if spec.limit_ms == 0 || cluster_now_ms <= end_ms {
                        continue;
                    }
                    // A node that fell silent may have died before the limit: then the attempt is lost, not timed out.
                    // If the node lives, its shim ends the attempt in time and reports that.
                    if has_silent_node() {
                        continue;
                    }
                    DueCause::TimeLimit
                }
                _ => continue,
            };
            if record_proposal(&mut self.due, *token, now_ms) {
                commands.push(Command::LeaseDue { token: *token, cause });
            }
        }
        commands
    }
}

/// An attempt of the backup may have succeeded since, so it does not time out before its nodes have reported. Its job could
/// not start again until then anyway.
fn awaits_history(state: &State, lease: &Lease) -> bool {
    let Some(reconciliation) = &state.meta.reconciliation else { return false };
    let job = state.jobs.get(&lease.task.job).map(|job| &job.value);
    lease.verdict.is_none()
        && job.is_some_and(|job| job.holds.restore && job.origin().is_none())
        && lease.parts.iter().any(|part| reconciliation.awaited.contains(&part.node))
}

fn is_live(part: &Part) -> bool {
    !matches!(part.state, PartState::Released | PartState::Stuck)
}

fn part_is_live(state: &State, token: Token, node: NodeId) -> bool {
    state
        .leases
        .get(&token)
        .is_some_and(|lease| lease.value.parts.iter().any(|part| part.node == node && is_live(part)))
}

/// Notes a proposal at `now_ms`; false while the last one for this key is younger than `REPROPOSE_DELAY_MS`.
fn record_proposal<K: Ord>(proposed: &mut BTreeMap<K, u64>, key: K, now_ms: u64) -> bool {
    match proposed.get(&key) {
        Some(at) if now_ms.saturating_sub(*at) < REPROPOSE_DELAY_MS => false,
        _ => {
            proposed.insert(key, now_ms);
            true
        }
    }
}

#[cfg(test)]
#[path = "lease_expiry_tests.rs"]
mod tests;
