//! State that follows a renamed node, from feature level 2 on: its drain, reservations, drained and missing GPUs and,
//! until it reboots, GPU faults. This is part of registration, so that no job is placed in between.

use crate::apply::restore;
use crate::command::RegisterNode;
use crate::id::NodeId;
use crate::record::{MissingGpu, Node, NodeAdmin};
use crate::state::State;

/// The previous record of a node that registers under a new name. `known` is the node that has the new name.
pub(crate) fn former(state: &State, register: &RegisterNode, known: Option<NodeId>) -> Option<Node> {
    if state.meta.level < 2
        || known.and_then(|id| state.nodes.get(&id)).is_some_and(|node| !node.value.admin.is_renamed())
    {
        return None;
    }
    let own = state.nodes_of_machine(register.machine_id).map(|(_, node)| node).filter(|node| node.key == register.key);
    own.max_by_key(|node| node.registered_clock_ms).filter(|node| node.name != register.name).cloned()
}

pub(super) fn carry_over(state: &mut State, id: NodeId, former: &Node) {
    let admin = restore::heard(former.admin.clone());
    // The agent reports problems that it detects itself again, so those are not carried over.
    if admin != NodeAdmin::Ready && !admin.is_unfit() && !admin.is_revoked() {
        state.set_admin(id, admin);
        state.nodes.update(&id, |node| node.value.history.service.clone_from(&former.history.service));
    }
    if let Some(old) = state.index.node_by_name.get(&former.name).copied() {
        take_reservations(state, old, id);
    }
    state.nodes.update(&id, |node| {
        let node = &mut node.value;
        node.withheld.clear();
        node.withheld_causes.clear();
        let is_absent = |missing: &&MissingGpu| node.gpus.iter().all(|gpu| gpu.uuid != missing.uuid);
        node.missing_gpus = former.missing_gpus.iter().filter(is_absent).cloned().collect();
        for (slot, gpu) in node.gpus.iter_mut().enumerate().filter(|(_, gpu)| gpu.is_present()) {
            // The UUIDs of simulated GPUs follow the machine's name.
            let by_slot = former.gpus.get(slot).filter(|_| former.simulated);
            let Some(old) = former.gpus.iter().find(|old| old.uuid == gpu.uuid).or(by_slot) else { continue };
            if let Some(reason) = former.withheld.get(&old.uuid) {
                node.withheld.insert(gpu.uuid, reason.clone());
                if let Some(cause) = former.withheld_causes.get(&old.uuid) {
                    node.withheld_causes.insert(gpu.uuid, *cause);
                }
            } else if old.is_faulty_at(state.meta.level) && former.boot_id == node.boot_id {
                gpu.health = old.health;
                gpu.xid = old.xid;
                gpu.recorded_cause = old.recorded_cause;
                gpu.reason.clone_from(&old.reason);
            }
        }
        node.withhold();
    });
}

/// If another node had the new name, its existing jobs and reservations take precedence.
fn take_reservations(state: &mut State, old: NodeId, new: NodeId) {
    if state.allocs.get(&new).is_some_and(|alloc| !alloc.leases.is_empty()) {
        return;
    }
    let windows: Vec<_> = state.reserved_on(old).map(|(id, window)| (id, window.clone())).collect();
    for (id, window) in windows {
        let mut moved = window.clone();
        moved.nodes.remove(&old);
        moved.nodes.insert(new);
        if state.reserved_on(new).all(|(_, other)| !other.overlaps(&moved)) {
            state.index.leave_reservation(id, &window);
            state.index.enter_reservation(id, &moved);
            state.reservations.insert(id, moved);
            state.meta.policy = state.meta.policy.saturating_add(1);
        }
    }
}
