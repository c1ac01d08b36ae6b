//! Extends the leases of running attempts, so that they survive a planned outage of the replicas.
//!
//! It extends each lease whose nodes all respond, and waits until they have heard of it. The reply counts only their
//! attempts, and names the other nodes.
//!
//! Clients abandon a request after 5 s and repeat it. The repetition must finish in time, so nothing here
//! waits for a node that is known to be silent.

use std::collections::BTreeSet;
use std::time::Duration;

use api_model::view;
use proto::{error, v1};
use statemachine::record::Lease;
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
        let grows = |lease: &Lease| lease.ttl_ms < ttl_ms && state.is_extendable(lease);
        if state.leases.iter().any(|(_, lease)| grows(&lease.value)) {
            let responding = state.nodes.iter().map(|(id, _)| *id).filter(|id| !silent_nodes.contains(id)).collect();
            silent_nodes.extend(await_heartbeats(&context, responding).await);
        }

        let (mut tokens, mut skipped) = select_leases(&state, ttl_ms, &silent_nodes);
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

/// The leases that can be extended or are long enough already, and the nodes that block the others.
fn select_leases(state: &State, ttl_ms: u64, silent_nodes: &BTreeSet<NodeId>) -> (Vec<Token>, BTreeSet<NodeId>) {
    let (mut tokens, mut skipped) = (Vec::new(), BTreeSet::new());
    for (token, lease) in state.leases.iter().filter(|(_, lease)| state.is_extendable(&lease.value)) {
        let mut blocking = nodes_of(state, *token);
        blocking.retain(|id| silent_nodes.contains(id) || !state.nodes.contains(id));
        if lease.value.ttl_ms >= ttl_ms || blocking.is_empty() {
            tokens.push(*token);
        } else {
            skipped.extend(blocking);
        }
    }
    (tokens, skipped)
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
