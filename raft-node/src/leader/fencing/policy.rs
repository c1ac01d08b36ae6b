//! Decides which nodes to fence. Pure: the caller passes the time and runs the program.

use std::collections::{BTreeMap, BTreeSet};

use proto::client::Jitter;
use statemachine::record::{FenceStatus, Lease, Node, NodeAdmin, Part, PartState};
use statemachine::settings::UNLIMITED_LEASE_TTL_MS;
use statemachine::{NodeId, State, Token};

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
        let silence_ms = |node: &NodeId| lease_tracker.heard_ms_ago(*node, now_ms);
        // An idle node holds up no job. After a restore, an agent may just not know the new address.
        let is_busy = |node: &NodeId| {
            has_attempts(state, *node) && state.nodes.get(node).is_some_and(|node| node.value.has_registered())
        };
        let is_recent =
            |node: &NodeId| silence_ms(node).is_some_and(|ms| ms < WINDOW_MS) && !self.last_call_ms.contains_key(node);
        let failed = silent_nodes.iter().filter(|node| is_busy(node) || is_recent(node)).count();
        let limit = (state.nodes.len() / LIMIT_DIVISOR).max(MIN_LIMIT);
        let is_isolated = failed > limit.min(state.nodes.len() - silent_nodes.len());
        if now_ms - std::mem::replace(&mut self.last_round_ms, now_ms) > HEARTBEAT_TIMEOUT_MS || is_isolated {
            self.trusted_since_ms = now_ms;
        }
        let stranded = state.allocs.iter().filter(|(node, alloc)| {
            !silent_nodes.contains(node) && alloc.leases.iter().any(|token| is_stranded(state, *token, **node))
        });
        self.stranded_since_ms =
            stranded.map(|(node, _)| (*node, self.stranded_since_ms.get(node).copied().unwrap_or(now_ms))).collect();
        let silent = silent_nodes.iter().filter(|node| is_busy(node) && silence_ms(node).unwrap_or(now_ms) >= after_ms);
        let stranded = self.stranded_since_ms.iter().filter(|(_, since_ms)| now_ms - **since_ms >= after_ms);
        let due: Vec<NodeId> = silent.chain(stranded.map(|(node, _)| node)).copied().collect();

        let mut decision = Decision { fence: Vec::new(), survivors: survivors(state, lease_tracker, quorum, now_ms) };
        let recorded = state.nodes.iter().find(|(_, node)| node.value.fence_status == FenceStatus::Survived);
        let survivor = recorded.map(|(id, _)| id).or(decision.survivors.first()).copied();
        self.suspended.clear();
        for node in due {
            let last_ms = self.last_call_ms.get(&node).copied();
            let allowed = match survivor {
                Some(survivor) => Err(Refusal::Untrusted(state.node_name(survivor).to_owned())),
                None if is_isolated => Err(Refusal::MassSilence),
                None if last_ms.is_none() && self.last_call_ms.len() >= limit => Err(Refusal::RateLimit),
                None if !silent_nodes.contains(&node) && !has_only_unlisted(state, node) => Err(Refusal::InUse),
                None => self.check_call(state, quorum, node, now_ms),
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
        let responding = state.nodes.get(&id).filter(|_| !lease_tracker.unusable(state, now_ms).contains(&id));
        let node = &responding.ok_or(Refusal::AlreadySilent)?.value;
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
    let should_be_off = |node: &Node| match node.fence_status {
        FenceStatus::Fenced { epoch } => epoch == node.epoch || !quorum.is_single_host(state),
        FenceStatus::Unfenced | FenceStatus::Survived => false,
    };
    state
        .nodes
        .iter()
        .filter(|(id, node)| should_be_off(&node.value) && !silent_nodes.contains(id))
        .map(|(id, _)| *id)
        .collect()
}

fn has_attempts(state: &State, node: NodeId) -> bool {
    state.allocs.get(&node).is_some_and(|alloc| !alloc.leases.is_empty() || !alloc.orphans.is_empty())
}

/// The node registered without its part of the lease, so its agent will never report the end of that part.
pub(super) fn is_unlisted(state: &State, lease: &Lease, id: NodeId) -> bool {
    state.nodes.get(&id).is_some_and(|node| {
        let is_stale = |part: &Part| part.epoch != node.value.epoch && part.state != PartState::Released;
        node.value.has_registered() && lease.parts.iter().any(|part| part.node == id && is_stale(part))
    })
}

/// The part is unlisted and never expires. An attempt of a backup doesn't count: it may have ended so long ago that a
/// healthy node has deleted its records.
fn is_stranded(state: &State, token: Token, node: NodeId) -> bool {
    let unlimited = state.leases.get(&token).filter(|lease| lease.value.ttl_ms == UNLIMITED_LEASE_TTL_MS);
    unlimited.is_some_and(|lease| !state.is_before_restore(token) && is_unlisted(state, &lease.value, node))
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
