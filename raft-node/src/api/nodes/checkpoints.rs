//! Serves `Agents.SyncCheckpoints` and `Agents.SyncJobCheckpoints`.

use proto::{error, reason, v1};
use statemachine::{NodeId, Token};
use tonic::{Request, Status};

use crate::api::{Api, old_releases};
use crate::auth::node_certificates::CallingMachine;
use crate::files::drains;
use crate::files::versions::scope::Scope;
use crate::files::versions::{placement, sync};

impl Api {
    pub(super) async fn sync_node_checkpoints(
        &self,
        request: Request<v1::SyncCheckpointsRequest>,
    ) -> Result<v1::SyncCheckpointsReply, Status> {
        let context = self.context()?;
        let (machine, request) = (CallingMachine::from_request(&request), request.into_inner());
        // The reply tells the agent what to delete, so a deposed leader must not answer.
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let unknown = || error::refusal(reason::NOT_FOUND, "this node has not registered");
        let node = *state.index.node_by_name.get(&request.node).ok_or_else(unknown)?;
        machine.check(&state, node)?;
        state.nodes.get(&node).filter(|it| it.value.machine_id == request.machine_id[..]).ok_or_else(unknown)?;
        // An agent that is too old for this field would delete the copies that the reply omits. The node's version does
        // not tell, since an upgraded agent reports its copies before it registers.
        if request.last_removal.is_none() {
            return Err(old_releases::agent_refusal());
        }
        // Such a report is not recorded, so it gets no answer even if a later state would allow one.
        let scope = Scope::of(&request);
        if scope.is_too_narrow(&state, node, &request) {
            return Ok(v1::SyncCheckpointsReply::default());
        }
        for command in sync::commands(&state, node, &request) {
            self.commit(None, format!("node {node}"), command).await?;
        }
        if let Some(page) = &request.results {
            self.move_results(node, page).await?;
        }
        if request.lacks_space
            && !scope.is_partial()
            && let Some(command) = placement::release_due(&self.state_now(), node)
        {
            self.commit(None, format!("node {node}"), command).await?;
        }
        // The leader's loop would do this too, but a job may be waiting for the copy.
        let state = self.state_now();
        if let Some(command) = placement::due(&state, scope.sets_on(&state, node).into_iter()) {
            self.commit(None, format!("node {node}"), command).await?;
        }
        let state = self.state_now();
        let source = |tree, holder| self.tree_source(&state, tree, holder, node).ok();
        let inventory = {
            let mut shared = context.inventory();
            shared.inputs.record(&state, node, request.inputs.as_ref());
            shared.record_removals(node, Token(request.completed_removal));
            // Signing the reply's permits takes too long to hold the lock.
            shared.clone()
        };
        let mut reply = sync::reply(&state, &inventory, node, &request, source);
        context.inventory().inputs.complete_reply(&state, node, &request, &mut reply);
        Ok(reply)
    }

    /// Orders the versions that a page of a drained node's results lacks. If that fails, the node is asked for it again.
    async fn move_results(&self, node: NodeId, page: &v1::ResultsPage) -> Result<(), Status> {
        let state = self.state_now();
        let image = self.replica.image();
        let listed = page.clone();
        let found = tokio::task::spawn_blocking(move || drains::orders(&state, image.as_deref(), node, &listed)).await;
        let Ok(Some(orders)) = found else { return Ok(()) };
        let commits = orders.into_iter().map(|order| self.commit(None, format!("node {node}"), order));
        if futures::future::join_all(commits).await.iter().all(Result::is_ok) {
            let state = self.state_now();
            self.context()?.inventory().drains.record(&state, node, page);
        }
        Ok(())
    }
}
