//! The GPUs that a node is missing after a registration, from feature level 6 on. One stays missing until it returns, a
//! new one replaces it, or an operator releases it.

use crate::command::RegisterNode;
use crate::id::GpuUuid;
use crate::nodes::fit::MAX_GPUS;
use crate::record::{Gpu, MissingGpu, Node};
use crate::state::State;

/// `gpus`: the node's new slots.
pub(super) fn after_registration(state: &State, old: &Node, register: &RegisterNode, gpus: &[Gpu]) -> Vec<MissingGpu> {
    if state.meta.level < 6 {
        return Vec::new();
    }
    let is_registered = |uuid: GpuUuid| register.gpus.iter().any(|gpu| gpu.uuid == uuid);
    let was_known = |uuid: GpuUuid| {
        old.gpus.iter().any(|gpu| gpu.uuid == uuid) || old.missing_gpus.iter().any(|gpu| gpu.uuid == uuid)
    };
    let added: Vec<&Gpu> = gpus.iter().filter(|gpu| !was_known(gpu.uuid)).collect();
    let mut missing: Vec<MissingGpu> =
        old.missing_gpus.iter().filter(|gpu| !is_registered(gpu.uuid)).cloned().collect();

    // Partitioning a GPU changes UUIDs and their number, so new slices account for all that vanishes with them.
    if !added.iter().any(|gpu| gpu.gpu_type.is_slice()) {
        let vanished = old.gpus.iter().filter(|gpu| !gpu.has_left() && !is_registered(gpu.uuid));
        missing.extend(vanished.map(|gpu| MissingGpu {
            uuid: gpu.uuid,
            gpu_type: state.gpu_type_name(gpu.gpu_type).to_owned(),
            is_slice: gpu.gpu_type.is_slice(),
            since_wall_ms: state.meta.wall_ms,
        }));
    }
    if !added.is_empty() && missing.iter().any(|gpu| gpu.is_slice) {
        missing.retain(|gpu| !gpu.is_slice);
    } else {
        let replacements = added.iter().filter(|gpu| !gpu.gpu_type.is_slice()).count();
        missing.truncate(missing.len().saturating_sub(replacements));
    }
    missing.truncate(MAX_GPUS);
    missing
}
