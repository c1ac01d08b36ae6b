//! Decides which nodes to fence. Pure: the caller passes the time and runs the program.

use std::collections::{BTreeMap, BTreeSet};

use proto::client::Jitter;
use statemachine::record::{FenceStatus, Lease, NodeAdmin, PartState};
use statemachine::settings::UNLIMITED_LEASE_TTL_MS;
use statemachine::{NodeId, State, Token};
use vocabulary::release::is_unserved;

use super::quorum::Quorum;
use crate::leader::liveness::HEARTBEAT_TIMEOUT_MS;
use crate::leader::liveness::lease_expiry::LeaseTracker;

/// A call takes at most this long, and a node's next call begins no sooner.
pub const CALL_TIMEOUT_MS: u64 = 60_000;
/// Failures and fenced nodes are counted over this period.
const WINDOW_MS: u64 = 600_000;
/// At most `nodes / LIMIT_DIVISOR` nodes, or `MIN_LIMIT` if that is more, may fail or be fenced within the window.
const LIMIT_DIVISOR: usize = 10;
const MIN_LIMIT: usize = 2;

/// The fencing state of one term. Times use the term's monotonic clock.
#[derive(Debug, Default)]
pub struct Policy {
    /// Silence before this time proves nothing: the leader itself may have been cut off or frozen.
    trusted_since_ms: u64,
    last_round_ms: u64,
    last_call_ms: BTreeMap<NodeId, u64>,
    /// When the latest tests began. They don't count towards the limit.
    last_test_ms: BTreeMap<NodeId, u64>,
    /// Since when a responding node has had a stranded attempt. Its agent may yet find it.
    stranded_since_ms: BTreeMap<NodeId, u64>,
    suspended: BTreeMap<NodeId, Refusal>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub fence: Vec<NodeId>,
    /// Nodes that respond although the program reported them off. The caller records that.
    pub survivors: Vec<NodeId>,
}

/// Why a node is not fenced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("so many nodes are silent that the network may be at fault")]
    MassSilence,
    #[error("too many nodes were fenced in the last ten minutes")]
    RateLimit,
    #[error("it may run a replica that the quorum needs (see ares cluster status)")]
    Quorum,
    #[error("the fence program could read its name as a list or an option (rename the node)")]
    UnsafeName,
    #[error("the fence program reported success while {0} stayed on (fix it, then run ares node test-fencing {0})")]
    Untrusted(String),
    #[error("its agent is refused as too old, so its silence proves nothing (upgrade the agent)")]
    OldAgent,
    #[error("it is in use (run ares node drain, and wait until its running jobs have left)")]
    InUse,
    #[error("it is silent already, so a test would prove nothing")]
    AlreadySilent,
    #[error("it runs the leader, which must outlive the test (run ares cluster transfer first)")]
    Leader,
}

impl Policy {
    /// Call this about once a second.
    pub fn decide(
        &mut self,
        state: &State,
        lease_tracker: &LeaseTracker,
        quorum: &Quorum,
        after_ms: u64,
        now_ms: u64,
    ) -> Decision {
        let after_ms = after_ms.saturating_add(jitter_allowance_ms(state));
        self.last_call_ms.retain(|_, at_ms| now_ms < *at_ms + WINDOW_MS);
        let silent_nodes = lease_tracker.silent_nodes(state, now_ms);
        let limit = (state.nodes.len() / LIMIT_DIVISOR).max(MIN_LIMIT);
        let failed =
            silent_nodes.iter().filter(|node| self.counts_as_failed(state, lease_tracker, **node, now_ms)).count();
        let responding = state.nodes.len() - silent_nodes.len();
        let is_isolated = failed > limit.min(responding);
        let was_frozen = now_ms - self.last_round_ms > HEARTBEAT_TIMEOUT_MS;
        self.last_round_ms = now_ms;
        if was_frozen || is_isolated {
            self.trusted_since_ms = now_ms;
        }
        self.track_stranded_nodes(state, &silent_nodes, now_ms);

        let mut due = Vec::new();
        for node in &silent_nodes {
            let silence_ms = lease_tracker.heard_ms_ago(*node, now_ms).unwrap_or(now_ms);
            if holds_up_jobs(state, *node) && silence_ms >= after_ms {
                due.push(*node);
            }
        }
        for (node, since_ms) in &self.stranded_since_ms {
            if now_ms - since_ms >= after_ms {
                due.push(*node);
            }
        }

        let mut decision = Decision { fence: Vec::new(), survivors: survivors(state, lease_tracker, quorum, now_ms) };
        let recorded = state.nodes.iter().find(|(_, node)| node.value.fence_status == FenceStatus::Survived);
        let survivor = recorded.map(|(id, _)| id).or(decision.survivors.first()).copied();
        self.suspended.clear();
        for node in due {
            let last_ms = self.last_call_ms.get(&node).copied();
            let allowed = if let Some(survivor) = survivor {
                Err(Refusal::Untrusted(state.node_name(survivor).to_owned()))
            } else if state.nodes.get(&node).is_some_and(|node| is_unserved(&node.value.version)) {
                Err(Refusal::OldAgent)
            } else if is_isolated {
                Err(Refusal::MassSilence)
            } else if last_ms.is_none() && self.last_call_ms.len() >= limit {
                Err(Refusal::RateLimit)
            } else if !silent_nodes.contains(&node) && !has_only_unlisted(state, node) {
                Err(Refusal::InUse)
            } else {
                self.check_call(state, quorum, node, now_ms)
            };
            if let Err(refusal) = allowed {
                self.suspended.insert(node, refusal);
            } else if now_ms - self.trusted_since_ms >= after_ms
                && last_ms.is_none_or(|ms| now_ms > ms + CALL_TIMEOUT_MS)
            {
                self.last_call_ms.insert(node, now_ms);
                decision.fence.push(node);
            }
        }
        decision
    }

    /// Whether a silent node is a sign of a network fault. An idle one is only if it fell silent recently, and not by fencing.
    fn counts_as_failed(&self, state: &State, lease_tracker: &LeaseTracker, node: NodeId, now_ms: u64) -> bool {
        let is_recent = lease_tracker.heard_ms_ago(node, now_ms).is_some_and(|ms| ms < WINDOW_MS);
        holds_up_jobs(state, node) || is_recent && !self.last_call_ms.contains_key(&node)
    }

    fn track_stranded_nodes(&mut self, state: &State, silent_nodes: &BTreeSet<NodeId>, now_ms: u64) {
        let known = std::mem::take(&mut self.stranded_since_ms);
        for (node, alloc) in state.allocs.iter() {
            if !silent_nodes.contains(node) && alloc.leases.iter().any(|token| is_stranded(state, *token, *node)) {
                self.stranded_since_ms.insert(*node, known.get(node).copied().unwrap_or(now_ms));
            }
        }
    }

    /// The nodes that the last decision found due, and did not allow to be fenced.
    pub fn suspended(&self) -> &BTreeMap<NodeId, Refusal> {
        &self.suspended
    }

    /// Admits an operator's test of the program on this node.
    pub fn begin_test(
        &mut self,
        state: &State,
        lease_tracker: &LeaseTracker,
        quorum: &Quorum,
        id: NodeId,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let node = &state.nodes.get(&id).ok_or(Refusal::AlreadySilent)?.value;
        if lease_tracker.unusable(state, now_ms).contains(&id) {
            return Err(Refusal::AlreadySilent);
        }
        if node.admin == NodeAdmin::Ready || has_attempts(state, id) {
            return Err(Refusal::InUse);
        }
        self.check_call(state, quorum, id, now_ms)?;
        if quorum.has_leader_on(state, node) {
            return Err(Refusal::Leader);
        }
        self.last_test_ms.insert(id, now_ms);
        Ok(())
    }

    /// The conditions of every call. Nodes whose calls may still be running count as off.
    fn check_call(&self, state: &State, quorum: &Quorum, node: NodeId, now_ms: u64) -> Result<(), Refusal> {
        if !is_safe_argument(state.node_name(node)) {
            return Err(Refusal::UnsafeName);
        }
        let running = self
            .last_call_ms
            .iter()
            .chain(&self.last_test_ms)
            .filter(|(_, ms)| now_ms <= **ms + CALL_TIMEOUT_MS + HEARTBEAT_TIMEOUT_MS);
        let off: BTreeSet<NodeId> = running.map(|(node, _)| *node).chain([node]).collect();
        if quorum.survives(state, &off) { Ok(()) } else { Err(Refusal::Quorum) }
    }
}

/// Power tools expand `a,b` and `n[1-9]`, and shells split words and expand patterns.
fn is_safe_argument(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))
}

fn survivors(state: &State, lease_tracker: &LeaseTracker, quorum: &Quorum, now_ms: u64) -> Vec<NodeId> {
    let silent_nodes = lease_tracker.unusable(state, now_ms);
    let mut survivors = Vec::new();
    for (id, node) in state.nodes.iter() {
        let FenceStatus::Fenced { epoch } = node.value.fence_status else { continue };
        // Nodes that share a host return without a reboot, so there a new registration proves nothing.
        let should_be_off = epoch == node.value.epoch || !quorum.is_single_host(state);
        if should_be_off && !silent_nodes.contains(id) {
            survivors.push(*id);
        }
    }
    survivors
}

/// An idle node holds up no job. After a restore, an agent may just not know the new address.
fn holds_up_jobs(state: &State, id: NodeId) -> bool {
    has_attempts(state, id) && state.nodes.get(&id).is_some_and(|node| node.value.has_registered())
}

fn has_attempts(state: &State, node: NodeId) -> bool {
    state.allocs.get(&node).is_some_and(|alloc| !alloc.leases.is_empty() || !alloc.orphans.is_empty())
}

/// The node registered without its part of the lease, so its agent will never report the end of that part.
pub(super) fn is_unlisted(state: &State, lease: &Lease, id: NodeId) -> bool {
    let Some(node) = state.nodes.get(&id).map(|node| &node.value) else { return false };
    node.has_registered()
        && lease
            .parts
            .iter()
            .any(|part| part.node == id && part.epoch != node.epoch && part.state != PartState::Released)
}

/// The part is unlisted and never expires. An attempt of a backup doesn't count: it may have ended so long ago that a
/// healthy node has deleted its records.
fn is_stranded(state: &State, token: Token, node: NodeId) -> bool {
    let Some(lease) = state.leases.get(&token).map(|lease| &lease.value) else { return false };
    lease.ttl_ms == UNLIMITED_LEASE_TTL_MS && !state.is_before_restore(token) && is_unlisted(state, lease, node)
}

/// The node has unlisted parts, and no healthy attempt that fencing would end.
pub(super) fn has_only_unlisted(state: &State, node: NodeId) -> bool {
    state.allocs.get(&node).is_some_and(|alloc| {
        let mut leases = alloc.leases.iter().filter_map(|token| state.leases.get(token));
        !alloc.leases.is_empty() && leases.all(|lease| is_unlisted(state, &lease.value, node))
    })
}

/// In a large cluster a healthy agent stays silent for longer: both its timeout and its delay before the next attempt grow
/// to the maximum jitter. Rounded down to the interval of decisions.
fn jitter_allowance_ms(state: &State) -> u64 {
    (2 * Jitter::max_for_nodes(state.nodes.len() as u32)).as_secs() * 1_000
}

#[cfg(test)]
#[path = "policy_tests.rs"]
mod tests;
