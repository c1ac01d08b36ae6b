//! RecordFencing: stores what the fence program claimed, so that later leaders can check it too.
//! RecordFencingFailure: stores that a call failed, until one succeeds.
//!
//! Both refuse NOT_FOUND.

use crate::command::context::{DONE, unknown_node};
use crate::command::{Rejection, Reply};
use crate::id::NodeId;
use crate::record::FenceStatus;
use crate::state::State;

pub(crate) fn apply(state: &mut State, id: NodeId, boot_id: [u8; 16], status: FenceStatus) -> Result<Reply, Rejection> {
    let node = &state.nodes.get(&id).ok_or_else(|| unknown_node(id))?.value;
    let has_rebooted = node.boot_id != boot_id;
    // Its leases close next, and the outage is evidence for their verdicts.
    if matches!(status, FenceStatus::Fenced { epoch } if epoch == node.epoch) {
        super::reachability::apply(state, &[id], &[])?;
        state.note_death(id);
    }
    state.nodes.update(&id, |node| {
        node.value.fence_status = if has_rebooted { status.after_reboot() } else { status };
        if matches!(status, FenceStatus::Fenced { .. }) {
            node.value.fence_failed_wall_ms = None;
        }
    });
    DONE
}

pub(crate) fn record_failure(state: &mut State, id: NodeId) -> Result<Reply, Rejection> {
    let wall_ms = state.meta.wall_ms;
    state.nodes.update(&id, |node| node.value.fence_failed_wall_ms = Some(wall_ms)).ok_or_else(|| unknown_node(id))?;
    DONE
}
