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
/// The audit log's texts for the start and the failure of a call.
const STARTED: &str = "fencing started";
const FAILED: &str = "fencing failed";
const SURVIVED: &str = "the program reported success, but the node responds and has not rebooted";

#[derive(Clone, Debug)]
pub struct Fencing {
    /// Gets the node's name, and exits with 0 once the node is off.
    pub program: PathBuf,
    /// Silence after which a node is fenced.
    pub after_ms: u64,
}

/// The end of the term drops this future, which kills the programs that still run.
pub(super) async fn run(context: Arc<LeaderContext>, fencing: Fencing) {
    let (mut calls, mut audited) = (JoinSet::new(), BTreeSet::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        while calls.try_join_next().is_some() {}
        let quorum = probe_replicas(&context.replica).await;
        let state = context.replica.state();
        let decision =
            context.fencing().decide(&state, &context.lease_tracker(), &quorum, fencing.after_ms, context.now_ms());
        for node in decision.fence {
            calls.spawn(fence(context.clone(), fencing.program.clone(), state.clone(), node));
        }
        for node in decision.survivors {
            record(&context, &state, node, FenceStatus::Survived).await;
            audit_failure(&context, state.node_name(node), SURVIVED).await;
        }
        let reasons: BTreeSet<String> = context.fencing().suspended().values().map(Refusal::to_string).collect();
        for reason in reasons.difference(&audited) {
            audit(&context, "fencing", &format!("suspended for a node: {reason}")).await;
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
    let is_unchanged = |now: &State| now.allocs.get(&node).is_some_and(|alloc| alloc.leases.is_empty());
    tokio::select! {
        result = call(context, &fencing.program, &state, node, is_unchanged) => result,
        () = context.term_ended() => Err("the leader changed during the test".to_owned()),
    }
}

async fn probe_replicas(replica: &Replica) -> Quorum {
    let probes = replica.members().into_iter().map(|member| async move {
        if member.id == replica.id() {
            return (member.id, replica.pool().boot_ids().to_vec());
        }
        let reply =
            tokio::time::timeout(PROBE_TIMEOUT, replica.pool().identify(member.id, &member.peer.peer_addr)).await;
        let boots = reply.ok().and_then(Result::ok).map(|reply| reply.boot_ids).unwrap_or_default();
        (member.id, boots.iter().filter_map(|boot| <[u8; 16]>::try_from(&boot[..]).ok()).collect())
    });
    let alive = join_all(probes).await.into_iter().filter(|(id, _)| replica.is_member_alive(*id)).collect();
    let own = replica.members().into_iter().find(|member| member.id == replica.id());
    let is_loopback =
        own.is_some_and(|own| own.peer.api_addr.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback()));
    Quorum { leader: replica.id(), is_loopback, voter_sets: replica.voter_sets(), alive }
}

/// What a successful call proves, given the state before it. Attempts granted meanwhile are not touched, and the first
/// command is refused if the node has registered again.
pub fn confirmations(before: &State, node: NodeId) -> Vec<Command> {
    let Some((known, alloc)) = before.nodes.get(&node).zip(before.allocs.get(&node)) else { return Vec::new() };
    let silent = Command::NodeSilent { node, epoch: known.value.epoch, tokens: alloc.leases.clone() };
    let tokens = alloc.leases.iter().copied().chain(alloc.orphans.iter().map(|orphan| orphan.token));
    std::iter::once(silent).chain(tokens.map(|token| Command::ConfirmDead { node, token: Some(token) })).collect()
}

async fn fence(context: Arc<LeaderContext>, program: PathBuf, before: State, node: NodeId) {
    let is_due = |now: &State| context.silent_nodes(now).contains(&node) || policy::has_only_unlisted(now, node);
    let mut commands = confirmations(&before, node).into_iter();
    if call(&context, &program, &before, node, is_due).await.is_ok()
        && let Some(silent) = commands.next()
        && commit(&context, silent).await
    {
        // These confirmations release stuck parts and orphans, and are rejected for the rest.
        join_all(commands.map(|command| commit(&context, command))).await;
    }
}

/// Powers the node off if that is still due once its start is in the audit log.
async fn call(
    context: &LeaderContext,
    program: &Path,
    before: &State,
    node: NodeId,
    is_due: impl Fn(&State) -> bool,
) -> Result<(), String> {
    let name = before.node_name(node);
    let subject = format!("node {name}");
    if !audit(context, &subject, STARTED).await {
        return Err("the leader has no quorum".to_owned());
    }
    let now = context.replica.state();
    let result = if is_due(&now) && now.node_epoch(name) == before.node_epoch(name) {
        power_off(context, program, before, node).await
    } else {
        Err("the node is in use again, so the program was not run".to_owned())
    };
    match &result {
        Ok(()) => _ = audit(context, &subject, "fenced").await,
        Err(error) => audit_failure(context, name, error).await,
    }
    result
}

/// Runs the program, and accepts its success only once the node is silent or has rebooted.
async fn power_off(context: &LeaderContext, program: &Path, before: &State, node: NodeId) -> Result<(), String> {
    let name = before.node_name(node);
    let mut command = tokio::process::Command::new(program);
    command.arg(name);
    external_program::run(command, b"", Duration::from_millis(CALL_TIMEOUT_MS)).await?;
    let is_on = || {
        let now = context.replica.state();
        boot_of(&now, node) == boot_of(before, node) && !context.unusable(&now).contains(&node)
    };
    let deadline = tokio::time::Instant::now() + SILENCE_TIMEOUT;
    while is_on() {
        if tokio::time::Instant::now() >= deadline {
            record(context, before, node, FenceStatus::Survived).await;
            return Err(SURVIVED.to_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    record(context, before, node, FenceStatus::Fenced { epoch: before.node_epoch(name) }).await;
    Ok(())
}

fn boot_of(state: &State, node: NodeId) -> Option<[u8; 16]> {
    state.nodes.get(&node).map(|node| node.value.boot_id)
}

async fn record(context: &LeaderContext, before: &State, node: NodeId, status: FenceStatus) {
    if let Some(boot_id) = boot_of(before, node).filter(|_| before.meta.level >= 4) {
        commit(context, Command::RecordFencing { node, boot_id, status }).await;
    }
}

async fn audit_failure(context: &LeaderContext, name: &str, error: &str) {
    tracing::warn!(node = name, error, "fencing failed");
    audit(context, &format!("node {name}"), &format!("{FAILED}: {error}")).await;
}

async fn audit(context: &LeaderContext, subject: &str, change: &str) -> bool {
    commit(context, Command::Note { subject: subject.to_owned(), change: change.to_owned() }).await
}

async fn commit(context: &LeaderContext, body: Command) -> bool {
    let cmd = Cmd { request: None, actor: FENCING_ACTOR.to_owned(), body };
    let answer = context.replica.propose_in(cmd, context.leadership.term).await;
    matches!(answer.inspect_err(|error| tracing::warn!(%error, "fencing: failed to commit")), Ok((Outcome::Done(_), _)))
}
