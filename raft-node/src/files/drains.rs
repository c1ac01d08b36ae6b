//! Moves the last copies of ended jobs' results off a drained node.
//!
//! Only the node knows which results it has, so it lists them, page by page. The leader orders a version of those that
//! have none, and the usual placement then copies it elsewhere. A new leader begins again, and finds little to do.

use proto::v1;
use statemachine::collections::table::Table;
use statemachine::record::OutCause;
use statemachine::storage::StateImage;
use statemachine::{Command, JobId, NodeId, State, Token};
use vocabulary::removal::EVERYTHING;

use super::captures::Results;
use super::versions::placement::is_in_service;

/// The next page waits until the node has fewer captures to do.
const MAX_PENDING_CAPTURES: usize = 64;
/// A node reports all its copies in one request, which holds about three times as many.
const MAX_SETS_ON_NODE: usize = 20_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The results up to this token have their orders.
    After(u64),
    Complete,
}

/// How far each drained node has listed its results. A persistent map, because each sync takes a copy.
#[derive(Clone, Default)]
pub struct Drains(Table<NodeId, Progress>);

pub fn is_out_by_operator(state: &State, id: NodeId) -> bool {
    state.nodes.get(&id).is_some_and(|node| node.value.admin.cause() == Some(OutCause::Operator))
}

/// Whether an operator has drained the node, and its jobs have ended.
pub fn is_drained(state: &State, id: NodeId) -> bool {
    // A gang's files on this node become results only when its other nodes have ended too.
    let has_part = || state.leases.iter().any(|(_, lease)| lease.value.parts.iter().any(|part| part.node == id));
    is_out_by_operator(state, id) && state.allocs.get(&id).is_none_or(|alloc| alloc.leases.is_empty()) && !has_part()
}

/// Whether the node's results could be moved.
pub fn can_move_results(state: &State, id: NodeId) -> bool {
    let is_other = |other: NodeId| other != id && is_in_service(state, other) && state.serves_checkpoints(other);
    state.captures_on_demand(&[id]) && state.nodes.iter().any(|(other, _)| is_other(*other))
}

impl Drains {
    /// Forgets the nodes that are back in service, and returns those that should list results now.
    pub fn plan(&mut self, state: &State) -> Vec<NodeId> {
        let resumed: Vec<NodeId> = self.0.iter().map(|(id, _)| *id).filter(|id| !is_drained(state, *id)).collect();
        for node in resumed {
            self.0.remove(&node);
        }
        let ids = state.nodes.iter().map(|(id, _)| *id);
        ids.filter(|id| self.next_page(state, *id).is_some()).collect()
    }

    /// For `SyncCheckpointsReply.results_after`.
    pub fn next_page(&self, state: &State, node: NodeId) -> Option<u64> {
        if !is_drained(state, node) || !state.serves_checkpoints(node) {
            return None;
        }
        let Progress::After(token) = self.0.get(&node).copied().unwrap_or(Progress::After(0)) else { return None };
        let pending = state.checkpoints_on(node).filter(|(_, set)| set.pending_exit().is_some()).count();
        let has_room = pending < MAX_PENDING_CAPTURES && state.checkpoints_on(node).count() < MAX_SETS_ON_NODE;
        (has_room && can_move_results(state, node)).then_some(token)
    }

    /// Call this once the page's [`orders`] are committed.
    pub fn record(&mut self, state: &State, node: NodeId, page: &v1::ResultsPage) {
        let expected = self.0.get(&node).copied().unwrap_or(Progress::After(0));
        if is_drained(state, node) && expected == Progress::After(page.after) {
            self.0.insert(node, page.attempts.last().map_or(Progress::Complete, |last| Progress::After(last.token)));
        }
    }

    /// Whether all results on the node have a version, as far as they can.
    pub fn is_complete(&self, node: NodeId) -> bool {
        self.0.get(&node) == Some(&Progress::Complete)
    }
}

/// The commands for the results on a page. Blocks on the history. `None` if that cannot be read.
pub fn orders(state: &State, image: Option<&StateImage>, node: NodeId, page: &v1::ResultsPage) -> Option<Vec<Command>> {
    let mut commands = Vec::new();
    for listed in &page.attempts {
        let id = JobId(listed.job_id);
        let token = Token(listed.token);
        // A job that names its persistent directory has said that the rest is scratch.
        let has_version =
            state.checkpoints.get(&id).is_some_and(|set| state.final_version(id, token, &set.persist).is_some());
        if has_version || state.may_still_run(id) {
            continue;
        }
        let Some(results) = Results::find(state, image, id)? else { continue };
        let is_own_job = results.job.origin().is_none() && results.job.service().is_none();
        if is_own_job && results.origin.token == token && results.origin.nodes.contains(&node) {
            commands.extend(results.order(state, EVERYTHING));
        }
    }
    Some(commands)
}
