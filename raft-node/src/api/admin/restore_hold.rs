//! `ares backup confirm`: ends the hold of a restore.
//!
//! Only the admin can vouch for nodes that the backup lacks. The leader checks the rest: each node of the backup must
//! have reported, or be named as off, so that a node with a wrong server address is not overlooked.
//!
//! Likewise, only the admin knows who has lost access since the backup. The request must have a code that depends on the
//! roles and tokens, so that no script or older client admits them unseen.

use std::collections::BTreeSet;

use proto::{error, reason, v1};
use statemachine::auth::rbac::abbreviate_names;
use statemachine::command::Command;
use statemachine::record::RestoreHold;
use statemachine::{NodeId, State};
use tonic::Status;
use vocabulary::Cause;

use super::change_log::Author;
use crate::api::errors::with_cause;
use crate::api::{Api, requests};
use crate::leader::fencing::confirmations;

impl Api {
    pub(super) async fn end_restore_hold(
        &self,
        author: &Author,
        request: &v1::ConfirmRestoreRequest,
    ) -> Result<(), Status> {
        let (id, context) = (requests::request_id(&request.request_id)?, self.context()?);
        let state = self.replica.state();
        match state.meta.restore_hold {
            RestoreHold::None => {
                return Err(error::refusal(reason::CONFLICT, "no restore awaits a confirmation"));
            }
            RestoreHold::Confirmed => return Ok(()),
            RestoreHold::Unconfirmed => {}
        }
        check_reviewed(&state, &request.review_code)?;
        let off: BTreeSet<NodeId> =
            request.off_nodes.iter().map(|name| self.node_by_name(name)).collect::<Result<_, _>>()?;
        if let Some(node) = off.iter().find(|node| context.links.is_connected(**node)) {
            let what = format!("node {} is not off: its agent is connected", state.node_name(*node));
            return Err(error::refusal(reason::CONFLICT, what));
        }
        check_reported(&state, &off)?;

        for node in off {
            self.confirm_off(author, &state, node).await?;
        }
        self.commit(Some(id), author.actor(), Command::ConfirmRestore).await?;
        author.log("the restore is confirmed: every node is connected or off");
        Ok(())
    }

    /// Ends the node's attempts, and the wait for its history.
    async fn confirm_off(&self, author: &Author, state: &State, node: NodeId) -> Result<(), Status> {
        let stop_awaiting = Command::ConfirmDead { node, token: None };
        for command in confirmations(state, node).into_iter().chain([stop_awaiting]) {
            match self.commit(None, author.actor(), command).await {
                // An earlier command has already ended what this one names.
                Err(refused) if error::Failure::from(refused.clone()).reason == reason::NOT_STUCK.name => {}
                done => drop(done?),
            }
        }
        Ok(())
    }
}

fn check_reviewed(state: &State, given_code: &str) -> Result<(), Status> {
    let review_code = review_code(state);
    if !state.is_secure() || given_code == review_code {
        return Ok(());
    }
    let what = if given_code.is_empty() {
        "the restore is not confirmed yet, since that admits the backup's users and tokens again"
    } else {
        "the restore is not confirmed yet, since the code is not that of the current roles and tokens"
    };
    Err(with_cause(reason::CONFLICT, Cause::AccessUnreviewed { review_code }, what))
}

/// Changes with each restore, and with any role or token.
fn review_code(state: &State) -> String {
    let mut listing = format!("{}\n", state.meta.restore_token);
    listing.extend(state.people.iter().map(|(name, person)| format!("role {name} {}\n", person.role.name())));
    listing.extend(state.access.iter().map(|(_, token)| format!("token {}\n", hex::encode(token.secret))));
    let service_tokens = state.services.iter().flat_map(|(_, service)| service.tokens.values());
    listing.extend(service_tokens.map(|token| format!("service token {}\n", hex::encode(token.secret))));
    hex::encode(&trust::hash(listing.as_bytes())[..4])
}

fn check_reported(state: &State, off: &BTreeSet<NodeId>) -> Result<(), Status> {
    let unreported: Vec<NodeId> = state.awaited_nodes().filter(|node| !off.contains(node)).collect();
    if unreported.is_empty() {
        return Ok(());
    }
    let names = abbreviate_names(unreported.iter().map(|node| state.node_name(*node)));
    let what = format!("these nodes have not reported since the restore: {names}");
    Err(with_cause(reason::CONFLICT, Cause::NodesUnreported { count: unreported.len() }, &what))
}
