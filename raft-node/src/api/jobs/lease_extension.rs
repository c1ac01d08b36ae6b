//! Extends the leases of running attempts.
//!
//! Released clients abandon a request after 5 s and repeat it. The repetition must finish in time, so nothing here waits
//! for a node that is known to be silent.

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
    pub(crate) async fn extend_all_leases(&self, author: Author, ttl_ms: u64) -> Result<v1::ExtendLeasesReply, Status> {
        let (context, state) = (self.context()?, self.replica.state());
        if !state.meta.allows_lease(ttl_ms) {
            return Err(error::invalid_fields(&[("lease".into(), "must be 10 s to 24 h, or unlimited".into())]));
        }
        let mut silent_nodes = context.silent_nodes(&state);
        let grows = |lease: &Lease| lease.ttl_ms < ttl_ms && state.is_extendable(lease);
        let (can_announce, mut witness) = (state.meta.level >= 4, None);
        if can_announce && state.leases.iter().any(|(_, lease)| grows(&lease.value)) {
            // Agents learn of the extension before it takes effect, so that they can report it after a restore.
            self.commit(None, author.actor(), Command::ExtendLeases { tokens: Vec::new(), ttl_ms }).await?;
            let responding = state.nodes.iter().map(|(id, _)| *id).filter(|id| !silent_nodes.contains(id)).collect();
            silent_nodes.extend(await_heartbeats(&context, responding).await);
            let oldest =
                state.nodes.iter().find(|(id, node)| !silent_nodes.contains(id) && !node.value.has_old_agent());
            witness = await_witness(&context, &state, ttl_ms, oldest.map(|(id, _)| *id)).await;
        }
        let ignores =
            |id: &NodeId| silent_nodes.contains(id) || state.nodes.get(id).is_none_or(|it| it.value.has_old_agent());
        let (mut tokens, mut skipped) = (Vec::new(), BTreeSet::new());
        for (token, lease) in state.leases.iter().filter(|(_, lease)| state.is_extendable(&lease.value)) {
            let missing = state.missing_witness(&lease.value, witness);
            let nodes = lease.value.parts.iter().map(|part| part.node);
            let needed = missing.filter(|_| can_announce);
            let mut ignoring = nodes.filter(|node| missing.is_some() || ignores(node)).chain(needed).peekable();
            match lease.value.ttl_ms >= ttl_ms || ignoring.peek().is_none() {
                true => tokens.push(*token),
                false => skipped.extend(ignoring.map(|node| state.node_name(node).to_owned())),
            }
        }
        for tokens in tokens.chunks(MAX_LEASES_PER_COMMAND) {
            self.commit(None, author.actor(), Command::ExtendLeases { tokens: tokens.to_vec(), ttl_ms }).await?;
        }
        let change = format!("{} extended to at least {}", tokens.len(), view::spelled(ttl_ms));
        author.log(&format!("leases: {change}"));
        self.record(author.actor(), "leases", change);
        // Deadlines move with the next heartbeat, and the operator may stop the replicas as soon as this returns.
        let nodes_of =
            |token: &Token| state.leases.get(token).into_iter().flat_map(|it| &it.value.parts).map(|part| part.node);
        let (mut silent, responding): (BTreeSet<_>, _) =
            tokens.iter().flat_map(nodes_of).partition(|node| silent_nodes.contains(node));
        silent.extend(await_heartbeats(&context, responding).await);
        tokens.retain(|token| nodes_of(token).all(|node| !silent.contains(&node)));
        skipped.extend(silent.into_iter().map(|node| state.node_name(node).to_owned()));
        Ok(v1::ExtendLeasesReply { attempts: tokens.len() as u64, skipped_nodes: skipped.into_iter().collect() })
    }
}

/// Returns the oldest node that has stored the extension, once it covers all leases that `best` would, or after one
/// interval.
async fn await_witness(context: &LeaderContext, state: &State, ttl_ms: u64, best: Option<NodeId>) -> Option<NodeId> {
    let (began_ms, wanted) = (context.now_ms(), LeaseExtension { ttl_ms, next_node: state.meta.next_node });
    loop {
        let witness = crate::mutex::locked(&context.stored_extensions)
            .iter()
            .find(|(_, it)| it.covers(wanted))
            .map(|(id, _)| *id);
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
