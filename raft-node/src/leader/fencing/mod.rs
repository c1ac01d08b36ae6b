//! Node fencing: the site's program powers a silent node off, so that its jobs can start elsewhere before their leases end.

pub mod policy;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use statemachine::apply::FENCING_ACTOR;
use statemachine::{Cmd, Command, NodeId, Outcome, State};
use tokio::task::JoinSet;

use self::policy::{CALL_TIMEOUT_MS, Policy};
use super::{LeaderContext, external_program};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The audit log's texts for the start and the failure of a call.
const STARTED: &str = "fencing started";
const FAILED: &str = "fencing failed";
/// How far back [`recent_failures`] looks. A failed call is repeated for as long as the node is silent.
const RECENT_MS: i64 = 3 * CALL_TIMEOUT_MS as i64;
const RECENT_AUDIT_ENTRIES: u64 = 1_000;

#[derive(Clone, Debug)]
pub struct Fencing {
    /// Gets the node's name, and exits with 0 once the node is off.
    pub program: PathBuf,
    /// Silence after which a node is fenced.
    pub after_ms: u64,
}

/// The end of the term drops this future, which kills the programs that still run.
pub(super) async fn run(context: Arc<LeaderContext>, fencing: Fencing) {
    let (mut policy, mut calls, mut was_suspended) = (Policy::default(), JoinSet::new(), false);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        while calls.try_join_next().is_some() {}
        let state = context.replica.state();
        let decision = policy.decide(&state, &context.lease_tracker(), fencing.after_ms, context.now_ms());
        for node in decision.fence {
            calls.spawn(fence(context.clone(), fencing.program.clone(), state.clone(), node));
        }
        if !std::mem::replace(&mut was_suspended, decision.is_suspended) && decision.is_suspended {
            audit(&context, "fencing", "suspended: too many nodes are silent or were fenced recently").await;
        }
    }
}

/// What a successful call proves, given the state before it. Attempts granted meanwhile are not touched, and the first
/// command is refused if the node has registered again.
pub fn confirmations(before: &State, node: NodeId) -> Vec<Command> {
    let Some((known, alloc)) = before.nodes.get(&node).zip(before.allocs.get(&node)) else { return Vec::new() };
    let silent = Command::NodeSilent { node, epoch: known.value.epoch, tokens: alloc.leases.clone() };
    let tokens = alloc.leases.iter().copied().chain(alloc.orphans.iter().map(|orphan| orphan.token));
    std::iter::once(silent).chain(tokens.map(|token| Command::ConfirmDead { node, token: Some(token) })).collect()
}

/// The nodes whose latest fencing call failed, by name, with the time of the failure.
pub fn recent_failures(state: &State) -> BTreeMap<String, String> {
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

async fn fence(context: Arc<LeaderContext>, program: PathBuf, before: State, node: NodeId) {
    let name = before.node_name(node);
    let subject = format!("node {name}");
    // Only a leader with a quorum can commit this.
    if !audit(&context, &subject, STARTED).await {
        return;
    }
    let mut command = tokio::process::Command::new(program);
    command.arg(name);
    let now = context.replica.state();
    let result = if !context.silent_nodes(&now).contains(&node) || now.node_epoch(name) != before.node_epoch(name) {
        Err("the node responds again, so the program was not run".to_owned())
    } else if name.starts_with('-') {
        Err("the program would read the node's name as an option".to_owned())
    } else {
        external_program::run(command, b"", Duration::from_millis(CALL_TIMEOUT_MS)).await
    };
    if let Err(error) = &result {
        tracing::warn!(node = name, error, "fencing failed");
    }
    let change = result.as_ref().map_or_else(|error| format!("{FAILED}: {error}"), |()| "fenced".to_owned());
    audit(&context, &subject, &change).await;
    let mut commands = confirmations(&before, node).into_iter();
    if result.is_ok()
        && let Some(silent) = commands.next()
        && commit(&context, silent).await
    {
        // For stuck parts and orphans; the others are refused.
        futures::future::join_all(commands.map(|command| commit(&context, command))).await;
    }
}

async fn audit(context: &LeaderContext, subject: &str, change: &str) -> bool {
    commit(context, Command::Note { subject: subject.to_owned(), change: change.to_owned() }).await
}

async fn commit(context: &LeaderContext, body: Command) -> bool {
    let cmd = Cmd { request: None, actor: FENCING_ACTOR.to_owned(), body };
    let answer = context.replica.propose_in(cmd, context.leadership.term).await;
    matches!(answer.inspect_err(|error| tracing::warn!(%error, "fencing: failed to commit")), Ok((Outcome::Done(_), _)))
}
