//! Collects from the agents of a restored cluster what ran since the backup.

use statemachine::command::{Command, RegisterNode};
use statemachine::record::History;
use statemachine::{State, Token};
use tonic::Status;

use crate::api::Api;

/// The backup's attempts on the node that its registration does not mention. An agent lists only its recent ones.
pub(super) fn unlisted(state: &State, register: &RegisterNode) -> Vec<u64> {
    let alloc = state.index.node_by_name.get(&register.name).and_then(|node| state.allocs.get(node));
    let is_listed = |token: &Token| {
        register.running.iter().any(|part| part.token == *token)
            || register.finished.iter().any(|part| part.token == *token)
            || register.dead.contains(token)
    };
    let tokens = alloc.into_iter().flat_map(|alloc| &alloc.leases);
    tokens.filter(|token| state.is_before_restore(**token) && !is_listed(token)).map(|token| token.0).collect()
}

impl Api {
    pub(super) async fn commit_history(&self, mut page: History) -> Result<(), Status> {
        let commit = |page: &History| self.commit(None, format!("node {}", page.node), Command::History(page.clone()));
        let is_last = std::mem::take(&mut page.is_last);
        self.replica.with_state(|state| page.parts.retain(|part| state.is_interested_in(part)));
        while !page.parts.is_empty() {
            // A command begins a limited number of array tasks, and skips the parts of the others.
            let is_complete =
                self.replica.with_state(|state| !page.parts.iter().any(|part| state.needs_task_for(part)));
            commit(&page).await?;
            if is_complete {
                page.parts.clear();
            }
        }
        let is_awaited = self.replica.with_state(|state| state.awaited_nodes().any(|node| node == page.node));
        if is_last && is_awaited {
            commit(&History { is_last, ..page }).await?;
        }
        Ok(())
    }
}
