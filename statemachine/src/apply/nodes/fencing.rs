//! RecordFencing: stores what the fence program claimed, so that later leaders can check it too. It changes no key.
//!
//! Refuses NOT_FOUND.

use crate::command::context::{DONE, unknown_node};
use crate::command::{Rejection, Reply};
use crate::id::NodeId;
use crate::record::FenceStatus;
use crate::state::State;

pub(crate) fn apply(state: &mut State, id: NodeId, boot_id: [u8; 16], status: FenceStatus) -> Result<Reply, Rejection> {
    let has_rebooted = state.nodes.get(&id).ok_or_else(|| unknown_node(id))?.value.boot_id != boot_id;
    state.nodes.update(&id, |node| node.value.fence_status = if has_rebooted { status.after_reboot() } else { status });
    DONE
}
