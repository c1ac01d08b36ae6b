//! Refuses agents and partners that are older than the previous release.
//!
//! A refused agent counts as silent: its node gets no work, and its jobs run until their leases end. An agent that is
//! upgraded before then takes them over.

use std::time::Duration;

use proto::{Client, error, reason, v1};
use statemachine::{NodeId, State};
use tonic::Status;
use vocabulary::release::{PREVIOUS, is_unserved};

/// Short, because a partner's own call may be waiting for the answer.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// What an operator must do about a node whose agent registered with this version, if anything.
pub(super) fn agent_remedy(version: &str) -> Option<String> {
    is_unserved(version)
        .then(|| format!("its agent, ares {version}, is too old: install {PREVIOUS} or later there, and restart it"))
}

/// Old agents log this reason and try again. LEVEL_TOO_OLD would make one that has just started exit, and so stop
/// serving its jobs' output.
pub(super) fn agent_refusal() -> Status {
    let what = format!(
        "this agent is too old for the cluster: install ares {PREVIOUS} or later and restart the agent before its \
         jobs' leases end"
    );
    error::refusal(reason::CONFLICT, what)
}

/// The answer to a heartbeat of an old agent that registered before the replicas were upgraded. It sends the agent to
/// a registration, whose refusal it logs.
pub(super) fn heartbeat_refusal(state: &State, node: NodeId) -> Option<v1::Reregister> {
    let reason = agent_remedy(&state.nodes.get(&node)?.value.version)?;
    Some(v1::Reregister { reason, superseded: false })
}

/// Asks another cluster for its version, which its summary does not state. `None` if it does not answer.
pub(super) async fn partner_version(client: &Client) -> Option<String> {
    let answer = tokio::time::timeout(VERSION_TIMEOUT, client.status(v1::StatusRequest {})).await;
    Some(answer.ok()?.ok()?.version)
}

/// The refusal is worded for the operators of both clusters.
pub(super) fn check_partner(version: Option<&str>) -> Result<(), Status> {
    match version {
        Some(version) if is_unserved(version) => {
            let what = format!(
                "the cluster with ares {version} is too old for its partner: upgrade it to {PREVIOUS} or later"
            );
            Err(error::refusal(reason::CONFLICT, what))
        }
        _ => Ok(()),
    }
}
