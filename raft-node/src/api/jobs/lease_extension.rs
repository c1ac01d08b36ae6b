//! Extends the leases of running attempts, so that they survive a planned outage of the replicas.
//!
//! An extension has three steps:
//!
//! 1. Announce it, and wait for a *witness*: a node that could tell a restored cluster of it.
//!    `statemachine::apply::restore::extensions` explains why.
//! 2. Extend each lease that has a witness, and whose nodes will all apply the new TTL.
//! 3. Wait until those nodes have heard of it. The reply counts only their attempts, and names the other nodes.
//!
//! Clients abandon a request after 5 s and repeat it. The repetition must finish in time, so nothing here
//! waits for a node that is known to be silent.

use std::collections::BTreeSet;
use std::time::Duration;

use api_model::view;
use proto::{error, v1};
use statemachine::record::{Lease, LeaseExtension};
use statemachine::{Command, NodeId, State, Token};
use tonic::Status;

use crate::api::Api;
use crate::api::admin::change_log::Author;
use crate::leader::LeaderContext;
use crate::leader::liveness::{HEARTBEAT_INTERVAL_MS, HEARTBEAT_TIMEOUT_MS};

const _: () = assert!(proto::lease::UNLIMITED_MS == statemachine::settings::UNLIMITED_LEASE_TTL_MS);

const MAX_LEASES_PER_COMMAND: usize = 4_096;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Api {
    /// Extends the leases of running attempts to at least `ttl_ms`.
    pub(crate) async fn extend_all_leases(&self, author: Author, ttl_ms: u64) -> Result<v1::ExtendLeasesReply, Status> {
        let (context, state) = (self.context()?, self.replica.state());
        if !state.meta.allows_lease(ttl_ms) {
            return Err(error::invalid_fields(&[("lease".into(), "must be 10 s to 24 h, or unlimited".into())]));
        }
        let mut silent_nodes = context.silent_nodes(&state);
        let mut witness = None;
        let grows = |lease: &Lease| lease.ttl_ms < ttl_ms && state.is_extendable(lease);
        if state.leases.iter().any(|(_, lease)| grows(&lease.value)) {
            // Agents learn of the extension before it takes effect, so that they can report it after a restore.
            self.commit(None, author.actor(), Command::ExtendLeases { tokens: Vec::new(), ttl_ms }).await?;
            let responding = state.nodes.iter().map(|(id, _)| *id).filter(|id| !silent_nodes.contains(id)).collect();
            silent_nodes.extend(await_heartbeats(&context, responding).await);
            let best = best_witness(&state, &silent_nodes);
            witness = await_witness(&context, &state, ttl_ms, best).await;
        }

        let (mut tokens, mut skipped) = select_leases(&state, ttl_ms, witness, &silent_nodes);
        for tokens in tokens.chunks(MAX_LEASES_PER_COMMAND) {
            self.commit(None, author.actor(), Command::ExtendLeases { tokens: tokens.to_vec(), ttl_ms }).await?;
        }
        let change = format!("{} extended to at least {}", tokens.len(), view::spelled(ttl_ms));
        author.log(&format!("leases: {change}"));
        self.record(author.actor(), "leases", change);

        // Deadlines move with the next heartbeat, and the operator may stop the replicas as soon as this returns.
        let (mut silent, responding): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            tokens.iter().flat_map(|token| nodes_of(&state, *token)).partition(|node| silent_nodes.contains(node));
        silent.extend(await_heartbeats(&context, responding).await);
        tokens.retain(|token| nodes_of(&state, *token).iter().all(|node| !silent.contains(node)));
        skipped.extend(silent);
        let names: BTreeSet<String> = skipped.into_iter().map(|node| state.node_name(node).to_owned()).collect();
        Ok(v1::ExtendLeasesReply { attempts: tokens.len() as u64, skipped_nodes: names.into_iter().collect() })
    }
}

fn nodes_of(state: &State, token: Token) -> Vec<NodeId> {
    let Some(lease) = state.leases.get(&token) else { return Vec::new() };
    lease.value.parts.iter().map(|part| part.node).collect()
}

/// The oldest node that can store an announcement. No other is in more backups.
fn best_witness(state: &State, silent_nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
    state.nodes.iter().map(|(id, _)| *id).find(|id| !silent_nodes.contains(id))
}

/// The leases that can be extended or are long enough already, and the nodes that block the others.
fn select_leases(
    state: &State,
    ttl_ms: u64,
    witness: Option<NodeId>,
    silent_nodes: &BTreeSet<NodeId>,
) -> (Vec<Token>, BTreeSet<NodeId>) {
    let (mut tokens, mut skipped) = (Vec::new(), BTreeSet::new());
    for (token, lease) in state.leases.iter().filter(|(_, lease)| state.is_extendable(&lease.value)) {
        let blocking = blocking_nodes(state, &lease.value, witness, silent_nodes);
        if lease.value.ttl_ms >= ttl_ms || blocking.is_empty() {
            tokens.push(*token);
        } else {
            skipped.extend(blocking);
        }
    }
    (tokens, skipped)
}

/// The nodes to name if the lease can't be extended; empty if it can.
fn blocking_nodes(
    state: &State,
    lease: &Lease,
    witness: Option<NodeId>,
    silent_nodes: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = lease.parts.iter().map(|part| part.node).collect();
    match state.missing_witness(lease, witness) {
        // With a witness, only nodes that would ignore the new TTL stand in the way.
        None => nodes.retain(|id| silent_nodes.contains(id) || !state.nodes.contains(id)),
        // Without one, all of the lease's nodes are named, and the node that could be its witness.
        Some(missing) => nodes.push(missing),
    }
    nodes
}

/// The oldest node that has confirmed that it has stored the extension.
fn oldest_witness(context: &LeaderContext, wanted: LeaseExtension) -> Option<NodeId> {
    let stored = crate::mutex::locked(&context.stored_extensions);
    stored.iter().find(|(_, extension)| extension.covers(wanted)).map(|(id, _)| *id)
}

/// Returns the oldest node that has stored the extension, once it covers all leases that `best` would, or after one
/// interval.
async fn await_witness(context: &LeaderContext, state: &State, ttl_ms: u64, best: Option<NodeId>) -> Option<NodeId> {
    let (began_ms, wanted) = (context.now_ms(), LeaseExtension { ttl_ms, next_node: state.meta.next_node });
    loop {
        let witness = oldest_witness(context, wanted);
        let covers = |node, lease: &Lease| state.missing_witness(lease, node).is_none();
        let suffices = state.leases.iter().all(|(_, it)| covers(witness, &it.value) || !covers(best, &it.value));
        if suffices || context.now_ms() - began_ms >= HEARTBEAT_INTERVAL_MS {
            return witness;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the nodes that send no heartbeat within two intervals, or before their heartbeat timeout.
async fn await_heartbeats(context: &LeaderContext, mut nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let began_ms = context.now_ms();
    let may_respond = |node: &NodeId| {
        context.lease_tracker().heard_ms_ago(*node, context.now_ms()).is_none_or(|ago| ago < HEARTBEAT_TIMEOUT_MS)
    };
    while nodes.iter().any(may_respond) && context.now_ms() - began_ms < 2 * HEARTBEAT_INTERVAL_MS {
        let now_ms = context.now_ms();
        nodes.retain(|node| {
            context.lease_tracker().heard_ms_ago(*node, now_ms).is_none_or(|ago| ago >= now_ms - began_ms)
        });
        // After the last heartbeat, this lets its response reach the agent.
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    nodes
}
