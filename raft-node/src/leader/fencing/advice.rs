//! What `ares why` and `ares nodes` say about attempts that may need an operator to end them.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::record::{FenceStatus, NodeAdmin, PartState, Phase};
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use super::policy::{CALL_TIMEOUT_MS, Refusal, is_unlisted};

/// How far back [`recent_failure_time`] looks. A failed call is repeated for as long as the node is silent.
const RECENT_MS: i64 = 3 * CALL_TIMEOUT_MS as i64;

/// `suspended`: why the leader does not fence a node. The fence program's errors are only for operators.
pub fn for_job(
    state: &State,
    id: JobId,
    silent: &BTreeSet<NodeId>,
    suspended: &BTreeMap<NodeId, String>,
) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(task) = state.tasks.get(&TaskKey::only(id))
        && let Phase::Leased { token } = task.value.phase
        && let Some(lease) = state.leases.get(&token)
    {
        for part in lease.value.parts.iter().filter(|part| part.state != PartState::Released) {
            notes.extend(part_notes(state, part.node, token, silent.contains(&part.node), suspended));
        }
    }
    for node in silent {
        if state.allocs.get(node).is_some_and(|alloc| alloc.orphans.iter().any(|orphan| orphan.job == id)) {
            notes.push(silence_note(state, *node, fencing_obstacle(state, *node, suspended)));
        }
    }
    notes
}

fn part_notes(
    state: &State,
    node: NodeId,
    token: Token,
    is_silent: bool,
    suspended: &BTreeMap<NodeId, String>,
) -> Vec<String> {
    let mut notes = Vec::new();
    let unlisted = unlisted_note(state, node, token);
    let obstacle = fencing_obstacle(state, node, suspended);
    if is_silent {
        // Clients warn of the attempts on a node in the state SILENT themselves.
        let is_out = state.nodes.get(&node).is_some_and(|node| node.value.admin != NodeAdmin::Ready);
        if is_out || obstacle.is_some() {
            notes.push(silence_note(state, node, obstacle));
        }
    } else if unlisted.is_some() {
        notes.extend(obstacle);
    }
    notes.extend(unlisted);
    notes
}

/// Why fencing has not ended the node's attempts, if there is a reason.
fn fencing_obstacle(state: &State, node: NodeId, suspended: &BTreeMap<NodeId, String>) -> Option<String> {
    let name = state.node_name(node);
    if let Some(reason) = suspended.get(&node) {
        return Some(format!("fencing of node {name} is suspended: {reason}"));
    }
    let time = recent_failure_time(state, node)?;
    Some(format!("fencing of node {name} failed at {time} (ares audit shows the error)"))
}

fn silence_note(state: &State, node: NodeId, obstacle: Option<String>) -> String {
    let name = state.node_name(node);
    let situation = obstacle.unwrap_or_else(|| format!("{name} is silent, and may still run the job"));
    format!("{situation}. If the node is off, run ares node confirm-dead {name}")
}

pub fn for_node(state: &State, id: NodeId, suspended: Option<&String>) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(node) = state.nodes.get(&id)
        && node.value.fence_status == FenceStatus::Survived
    {
        notes.push(format!("fencing is suspended: {}", Refusal::Untrusted(node.value.name.clone())));
    } else if let Some(reason) = suspended {
        notes.push(format!("fencing is suspended: {reason}"));
    }
    if let Some(alloc) = state.allocs.get(&id) {
        notes.extend(alloc.leases.iter().find_map(|token| unlisted_note(state, id, *token)));
    }
    notes
}

fn unlisted_note(state: &State, node: NodeId, token: Token) -> Option<String> {
    let lease = &state.leases.get(&token)?.value;
    if !is_unlisted(state, lease, node) {
        return None;
    }
    let name = state.node_name(node);
    let job = lease.task.job;
    Some(format!(
        "the agent of {name} cannot confirm that job {job} has stopped: reboot the node, or make sure that none of the \
         job's processes is left and run ares node confirm-dead {name} --token {}",
        token.0
    ))
}

/// The time at which the node's latest fencing call failed, if that is recent.
fn recent_failure_time(state: &State, node: NodeId) -> Option<String> {
    let failed_ms = state.nodes.get(&node)?.value.fence_failed_wall_ms?;
    if failed_ms < state.meta.wall_ms - RECENT_MS {
        return None;
    }
    Some(statemachine::text::utc(failed_ms))
}
