//! Node fencing: the site's program powers a node off, so that its jobs can start elsewhere before their leases end.

pub mod advice;
pub mod policy;
pub mod quorum;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use statemachine::apply::FENCING_ACTOR;
use statemachine::record::FenceStatus;
use statemachine::{Cmd, Command, NodeId, Outcome, State};
use tokio::task::JoinSet;

use self::policy::{CALL_TIMEOUT_MS, Refusal};
use self::quorum::Quorum;
use super::liveness::HEARTBEAT_TIMEOUT_MS;
use super::{LeaderContext, external_program};
use crate::replica::Replica;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that is off counts as silent after this long, even if its last heartbeat was delayed.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(HEARTBEAT_TIMEOUT_MS + 2_000);
const SURVIVED: &str = "the program reported success, but the node responds and has not rebooted";

#[derive(Clone, Debug)]
pub struct Fencing {
    /// Gets the node's name, and exits with 0 once the node is off.
    pub program: PathBuf,
    /// Silence after which a node is fenced.
    pub after_ms: u64,
}

/// Why the fence program is called.
#[derive(Clone, Copy)]
enum Purpose {
    Fence,
    Test,
}

/// The end of the term drops this future, which kills the programs that still run.
pub(super) async fn run(context: Arc<LeaderContext>, fencing: Fencing) {
    let mut calls = JoinSet::new();
    let mut audited = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        while calls.try_join_next().is_some() {}
        let quorum = probe_replicas(&context.replica).await;
        let state = context.replica.state();
        let decision =
            context.fencing().decide(&state, &context.lease_tracker(), &quorum, fencing.after_ms, context.now_ms());
        for node in decision.fence {
            calls.spawn(fence_node(context.clone(), fencing.program.clone(), state.clone(), node));
        }
        for node in decision.survivors {
            record_status(&context, &state, node, FenceStatus::Survived).await;
            record_failure(&context, &state, node, SURVIVED).await;
        }
        let reasons: BTreeSet<String> = context.fencing().suspended().values().map(Refusal::to_string).collect();
        for reason in reasons.difference(&audited) {
            write_audit_record(&context, "fencing", &format!("suspended for a node: {reason}")).await;
        }
        audited = reasons;
    }
}

/// Fences a drained, empty node for an operator. Dropping the future kills the program.
pub(crate) async fn test(context: &LeaderContext, fencing: &Fencing, node: NodeId) -> Result<(), String> {
    let quorum = probe_replicas(&context.replica).await;
    let state = context.replica.state();
    let admitted = context.fencing().begin_test(&state, &context.lease_tracker(), &quorum, node, context.now_ms());
    admitted.map_err(|refusal| refusal.to_string())?;
    tokio::select! {
        result = call_program(context, &fencing.program, &state, node, Purpose::Test) => result,
        () = context.term_ended() => Err("the leader changed during the test".to_owned()),
    }
}

async fn probe_replicas(replica: &Replica) -> Quorum {
    let members = replica.members();
    let probes = members.iter().map(|member| probe_boot_ids(replica, member.id, &member.peer.peer_addr));
    let boot_ids = join_all(probes).await;
    let ids = members.iter().map(|member| member.id);
    let alive = ids.zip(boot_ids).filter(|(id, _)| replica.is_member_alive(*id)).collect();
    let own = members.iter().find(|member| member.id == replica.id());
    let is_loopback =
        own.is_some_and(|own| own.peer.api_addr.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback()));
    Quorum { leader: replica.id(), is_loopback, voter_sets: replica.voter_sets(), alive }
}

/// The boot IDs of a replica's host; empty if it does not answer in time.
async fn probe_boot_ids(replica: &Replica, id: u64, peer_addr: &str) -> Vec<[u8; 16]> {
    if id == replica.id() {
        return replica.pool().boot_ids().to_vec();
    }
    let Ok(Ok(reply)) = tokio::time::timeout(PROBE_TIMEOUT, replica.pool().identify(id, peer_addr)).await else {
        return Vec::new();
    };
    reply.boot_ids.iter().filter_map(|boot| <[u8; 16]>::try_from(&boot[..]).ok()).collect()
}

/// What a successful call proves, given the state before it. Attempts granted meanwhile are not touched, and the first
/// command is refused if the node has registered again.
pub fn confirmations(before: &State, node: NodeId) -> Vec<Command> {
    let Some(known) = before.nodes.get(&node) else { return Vec::new() };
    let Some(alloc) = before.allocs.get(&node) else { return Vec::new() };
    let silent = Command::NodeSilent { node, epoch: known.value.epoch, tokens: alloc.leases.clone() };
    let tokens = alloc.leases.iter().copied().chain(alloc.orphans.iter().map(|orphan| orphan.token));
    std::iter::once(silent).chain(tokens.map(|token| Command::ConfirmDead { node, token: Some(token) })).collect()
}

async fn fence_node(context: Arc<LeaderContext>, program: PathBuf, before: State, node: NodeId) {
    if call_program(&context, &program, &before, node, Purpose::Fence).await.is_err() {
        return;
    }
    let mut commands = confirmations(&before, node).into_iter();
    let Some(silent) = commands.next() else { return };
    if commit(&context, silent).await {
        // These confirmations release stuck parts and orphans, and are rejected for the rest.
        join_all(commands.map(|command| commit(&context, command))).await;
    }
}

/// Powers the node off if that is still due once its start is in the audit log.
async fn call_program(
    context: &LeaderContext,
    program: &Path,
    before: &State,
    node: NodeId,
    purpose: Purpose,
) -> Result<(), String> {
    let name = before.node_name(node);
    let subject = format!("node {name}");
    if !write_audit_record(context, &subject, "fencing started").await {
        return Err("the leader has no quorum".to_owned());
    }
    let now = context.replica.state();
    let is_due = match purpose {
        Purpose::Fence => context.silent_nodes(&now).contains(&node) || policy::has_only_unlisted(&now, node),
        Purpose::Test => now.allocs.get(&node).is_some_and(|alloc| alloc.leases.is_empty()),
    };
    let result = if is_due && now.node_epoch(name) == before.node_epoch(name) {
        power_off(context, program, before, node).await
    } else {
        Err("the node is in use again, so the program was not run".to_owned())
    };
    match &result {
        Ok(()) => {
            write_audit_record(context, &subject, "fenced").await;
        }
        Err(error) => record_failure(context, before, node, error).await,
    }
    result
}

/// Runs the program, and accepts its success only once the node is silent or has rebooted.
async fn power_off(context: &LeaderContext, program: &Path, before: &State, node: NodeId) -> Result<(), String> {
    let name = before.node_name(node);
    let mut command = tokio::process::Command::new(program);
    command.arg(name);
    external_program::run(command, b"", Duration::from_millis(CALL_TIMEOUT_MS)).await?;
    let deadline = tokio::time::Instant::now() + SILENCE_TIMEOUT;
    while is_still_on(context, before, node) {
        if tokio::time::Instant::now() >= deadline {
            record_status(context, before, node, FenceStatus::Survived).await;
            return Err(SURVIVED.to_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    record_status(context, before, node, FenceStatus::Fenced { epoch: before.node_epoch(name) }).await;
    Ok(())
}

fn is_still_on(context: &LeaderContext, before: &State, node: NodeId) -> bool {
    let now = context.replica.state();
    boot_of(&now, node) == boot_of(before, node) && !context.unusable(&now).contains(&node)
}

fn boot_of(state: &State, node: NodeId) -> Option<[u8; 16]> {
    state.nodes.get(&node).map(|node| node.value.boot_id)
}

async fn record_status(context: &LeaderContext, before: &State, node: NodeId, status: FenceStatus) {
    if let Some(boot_id) = boot_of(before, node) {
        commit(context, Command::RecordFencing { node, boot_id, status }).await;
    }
}

async fn record_failure(context: &LeaderContext, before: &State, node: NodeId, error: &str) {
    let name = before.node_name(node);
    tracing::warn!(node = name, error, "fencing failed");
    if context.replica.state().is_at_latest_level() {
        commit(context, Command::RecordFencingFailure { node }).await;
    }
    write_audit_record(context, &format!("node {name}"), &format!("fencing failed: {error}")).await;
}

async fn write_audit_record(context: &LeaderContext, subject: &str, change: &str) -> bool {
    commit(context, Command::Note { subject: subject.to_owned(), change: change.to_owned() }).await
}

/// Returns whether the command was accepted.
async fn commit(context: &LeaderContext, body: Command) -> bool {
    let cmd = Cmd { request: None, actor: FENCING_ACTOR.to_owned(), body };
    let answer = context.replica.propose_in(cmd, context.leadership.term).await;
    match answer {
        Ok((outcome, _)) => matches!(outcome, Outcome::Done(_)),
        Err(error) => {
            tracing::warn!(%error, "fencing: failed to commit");
            false
        }
    }
}
