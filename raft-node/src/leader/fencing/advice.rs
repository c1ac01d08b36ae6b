//! What `ares why` and `ares nodes` say about attempts that may need an operator to end them.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use statemachine::apply::FENCING_ACTOR;
use statemachine::record::{FenceStatus, NodeAdmin, PartState, Phase, RestoreHold};
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use super::policy::{CALL_TIMEOUT_MS, Refusal, is_unlisted};
use super::{FAILED, STARTED};

/// How far back [`recent_failures`] looks. A failed call is repeated for as long as the node is silent.
const RECENT_MS: i64 = 3 * CALL_TIMEOUT_MS as i64;
const RECENT_AUDIT_ENTRIES: u64 = 1_000;

/// `suspended`: why the leader does not fence a node. The fence program's errors are only for operators.
pub fn for_job(
    state: &State,
    id: JobId,
    silent: &BTreeSet<NodeId>,
    suspended: &BTreeMap<NodeId, String>,
) -> Vec<String> {
    let lease = match state.tasks.get(&TaskKey::only(id)).map(|task| &task.value.phase) {
        Some(Phase::Leased { token }) => state.leases.get(token).map(|lease| (*token, &lease.value)),
        _ => None,
    };
    let parts = lease.into_iter().flat_map(|(token, lease)| {
        lease.parts.iter().filter(|part| part.state != PartState::Released).map(move |part| (part.node, Some(token)))
    });
    let has_orphan =
        |node: &&NodeId| state.allocs.get(*node).is_some_and(|it| it.orphans.iter().any(|it| it.job == id));
    let failures = LazyCell::new(|| recent_failures(state));
    let mut notes = Vec::new();
    for (node, token) in parts.chain(silent.iter().filter(has_orphan).map(|node| (*node, None))) {
        let (name, is_silent) = (state.node_name(node), silent.contains(&node));
        let unlisted = token.and_then(|token| unlisted_note(state, node, token));
        let is_out = state.nodes.get(&node).is_some_and(|node| node.value.admin != NodeAdmin::Ready);
        let obstacle = if let Some(reason) = suspended.get(&node).filter(|_| is_silent || unlisted.is_some()) {
            Some(format!("fencing of node {name} is suspended: {reason}"))
        } else if (is_silent || unlisted.is_some())
            && let Some(time) = failures.get(name)
        {
            Some(format!("fencing of node {name} failed at {time} (ares audit shows the error)"))
        } else {
            // Clients warn of the attempts on a node in the state SILENT themselves.
            (is_silent && (is_out || token.is_none())).then(|| format!("{name} is silent, and may still run the job"))
        };
        notes.extend(obstacle.map(|text| match is_silent {
            true => format!("{text}. If the node is off, run ares node confirm-dead {name}"),
            false => text,
        }));
        notes.extend(unlisted);
    }
    // The operator's confirmation covers the nodes that were added since the backup.
    if state.meta.restore_hold != RestoreHold::None {
        return notes;
    }
    if state.may_have_unadopted_attempt(id) && state.awaited_nodes().any(|node| silent.contains(&node)) {
        notes.push(
            "a node that has not reported may know of extended leases. Before you confirm it dead or remove it, make \
             sure that every node added since the backup has reconnected or is off"
                .to_owned(),
        );
    }
    let extension_ms = state.unreported_extension_ms();
    if state.jobs.get(&id).is_some_and(|job| job.value.holds.restore && job.value.spec.lease_ttl_ms < extension_ms) {
        notes.push(format!(
            "leases were extended to {} after the backup, and a node that was added since has not reconnected. Reconnect \
             it, or make sure that it is off and run ares release {id}",
            api_model::view::spelled(extension_ms)
        ));
    }
    notes
}

pub fn for_node(state: &State, id: NodeId, suspended: Option<&String>) -> Vec<String> {
    let survivor = state.nodes.get(&id).filter(|node| node.value.fence_status == FenceStatus::Survived);
    let reason = survivor.map(|node| Refusal::Untrusted(node.value.name.clone()).to_string()).or(suspended.cloned());
    let mut tokens = state.allocs.get(&id).into_iter().flat_map(|alloc| &alloc.leases);
    let unlisted = tokens.find_map(|token| unlisted_note(state, id, *token));
    reason.map(|reason| format!("fencing is suspended: {reason}")).into_iter().chain(unlisted).collect()
}

fn unlisted_note(state: &State, node: NodeId, token: Token) -> Option<String> {
    let lease = state.leases.get(&token).filter(|lease| is_unlisted(state, &lease.value, node))?;
    let (name, job) = (state.node_name(node), lease.value.task.job);
    Some(format!(
        "the agent of {name} cannot confirm that job {job} has stopped: reboot the node, or make sure that none of the \
         job's processes is left and run ares node confirm-dead {name} --token {}",
        token.0
    ))
}

/// The nodes whose latest fencing call failed, by name, with the time of the failure.
fn recent_failures(state: &State) -> BTreeMap<String, String> {
    let since = statemachine::text::utc(state.meta.wall_ms - RECENT_MS);
    let entries = state.audit_entries(state.last_audit_number().saturating_sub(RECENT_AUDIT_ENTRIES), &since);
    let mut failures = BTreeMap::new();
    for (entry, _) in entries.filter(|(entry, _)| entry.user == FENCING_ACTOR && entry.change != STARTED) {
        match vocabulary::compat::audited_node(&entry.subject) {
            Some(node) if entry.change.starts_with(FAILED) => failures.insert(node.to_owned(), entry.time),
            Some(node) => failures.remove(node),
            None => None,
        };
    }
    failures
}
