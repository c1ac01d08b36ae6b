//! Extends the leases of running attempts.

use std::collections::BTreeSet;
use std::time::Duration;

use proto::{error, v1};
use statemachine::{Command, NodeId};
use tonic::Status;

use super::Api;
use super::operate::Author;
use crate::leader::keeper::HEARTBEAT_MS;
use crate::machines::has_old_agent;

const _: () = assert!(proto::lease::UNLIMITED_MS == statemachine::settings::UNLIMITED_LEASE_MS);

const LEASES_PER_COMMAND: usize = 4_096;

impl Api {
    pub(super) async fn extend_all_leases(&self, author: Author, ttl_ms: u64) -> Result<v1::ExtendLeasesReply, Status> {
        let (context, state) = (self.context()?, self.replica.state());
        if !state.meta.allows_lease(ttl_ms) {
            return Err(error::invalid_fields(&[("lease".into(), "must be 10 s to 24 h, or unlimited".into())]));
        }
        let unheard = context.unheard(&state);
        let ignores =
            |id: &NodeId| unheard.contains(id) || state.nodes.get(id).is_none_or(|it| has_old_agent(&it.value));
        let (mut tokens, mut skipped) = (Vec::new(), BTreeSet::new());
        for (token, lease) in state.leases.iter().filter(|(_, lease)| state.is_extendable(&lease.value)) {
            let mut ignoring = lease.value.parts.iter().map(|part| part.node).filter(ignores).peekable();
            match lease.value.ttl_ms >= ttl_ms || ignoring.peek().is_none() {
                true => tokens.push(*token),
                false => skipped.extend(ignoring.map(|node| state.node_name(node).to_owned())),
            }
        }
        for tokens in tokens.chunks(LEASES_PER_COMMAND) {
            self.commit(None, author.actor(), Command::ExtendLeases { tokens: tokens.to_vec(), ttl_ms }).await?;
        }
        let change = format!("{} extended to {}", tokens.len(), proto::json::spelled(ttl_ms));
        author.log(&format!("leases: {change}"));
        self.record(author.actor(), "leases", change);
        // Deadlines move with the next heartbeat, and the operator may stop the replicas as soon as this returns.
        tokio::time::sleep(Duration::from_millis(HEARTBEAT_MS)).await;
        Ok(v1::ExtendLeasesReply { attempts: tokens.len() as u64, skipped_nodes: skipped.into_iter().collect() })
    }
}
