//! GpuAdmin: drains one GPU, with a reason, or returns it to service as healthy. Running jobs continue. While the GPU
//! is drained, its node's health reports are ignored unless it vanishes. Releasing a missing GPU accepts its loss.
//!
//! Refuses NOT_FOUND (node, GPU). Emits the node.

use std::collections::BTreeSet;

use crate::command::context::{Ctx, DONE, unknown_node};
use crate::command::{Code, Rejection, Reply};
use crate::id::*;
use crate::nodes::fit::MAX_GPUS;
use crate::record::*;
use crate::state::State;
use crate::text::clip;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: NodeId,
    uuid: GpuUuid,
    out: Option<&str>,
    cause: Option<GpuCause>,
) -> Result<Reply, Rejection> {
    let node = &state.nodes.get(&id).ok_or_else(|| unknown_node(id))?.value;
    let is_there = node.gpus.iter().any(|gpu| gpu.uuid == uuid);
    let is_remembered = node.withheld.contains_key(&uuid) || node.missing_gpus.iter().any(|gpu| gpu.uuid == uuid);
    if !is_there && (out.is_some() || !is_remembered) {
        return Err(Rejection::new(Code::NotFound, format!("node {} has no such GPU", node.name)));
    }
    let released = state.storable_cause(GpuCause::Released);
    state.nodes.update(&id, |node| match out {
        Some(reason) => node.value.take_out(uuid, reason, cause),
        None => node.value.take_back(uuid, state.meta.level, released),
    });
    state.show_node(ctx, id);
    DONE
}

impl Node {
    fn take_out(&mut self, uuid: GpuUuid, reason: &str, cause: Option<GpuCause>) {
        if self.withheld.len() >= MAX_GPUS {
            // Most are of GPUs that were replaced long ago.
            let present: BTreeSet<GpuUuid> = self.gpus.iter().map(|gpu| gpu.uuid).collect();
            self.withheld.retain(|known, _| present.contains(known));
            self.withheld_causes.retain(|known, _| present.contains(known));
        }
        self.withheld.insert(uuid, clip(reason));
        match cause {
            Some(cause) => self.withheld_causes.insert(uuid, cause),
            None => self.withheld_causes.remove(&uuid),
        };
        self.withhold();
    }

    fn take_back(&mut self, uuid: GpuUuid, level: u16, released: Option<GpuCause>) {
        self.missing_gpus.retain(|gpu| gpu.uuid != uuid);
        let was_withheld = self.withheld.remove(&uuid).is_some();
        self.withheld_causes.remove(&uuid);
        for gpu in &mut self.gpus {
            if gpu.uuid == uuid && gpu.is_present() && (was_withheld || gpu.is_faulty_at(level)) {
                gpu.health = GpuHealth::Ok;
                gpu.xid = 0;
                RELEASED.clone_into(&mut gpu.reason);
                gpu.recorded_cause = released;
            }
        }
    }
}
