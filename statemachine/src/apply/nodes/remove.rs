//! RemoveNode: removes a node permanently. If a node of that name registers while history may still refer to the old
//! one, it starts out of service; in a secure cluster it is refused until it joins again.
//!
//! Refuses NOT_FOUND, CONFLICT (a job has not ended there), LIMIT. Emits the end of the node's keys.

use crate::command::context::{Ctx, DONE, unknown_node};
use crate::command::{Code, Rejection, Reply};
use crate::event::Change;
use crate::id::*;
use crate::record::*;
use crate::state::State;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, id: NodeId) -> Result<Reply, Rejection> {
    let node = state.nodes.get(&id).ok_or_else(|| unknown_node(id))?.value.clone();
    let has_orphans = state.allocs.get(&id).is_some_and(|alloc| !alloc.orphans.is_empty());
    // Also leases whose part here was released while another node's was not.
    let lease = state.leases.iter().find(|(_, lease)| lease.value.parts.iter().any(|part| part.node == id));
    if has_orphans || lease.is_some() {
        let job = lease.map_or_else(String::new, |(_, lease)| format!(" {}", lease.value.task.job));
        let detail = format!("job{job} has not ended on {}: wait for it, or cancel it", node.name);
        return Err(Rejection::new(Code::Conflict, detail));
    }
    if node.key != MachineKey::NONE {
        state.check_removals()?;
        state.remove_machine(node.key, RemovedMachine { name: node.name.clone(), is_replica: false });
    }

    let kept = state.claims.iter().filter(|(_, claim)| claim.parts.iter().any(|part| part.node == id));
    let kept_for: Vec<TaskKey> = kept.map(|(task, _)| *task).collect();
    state.give_up_claims(kept_for);
    leave_reservations(state, id);
    // Removes the node's timer.
    state.set_admin(id, NodeAdmin::Ready);
    state.forget_lacks(id);
    state.stop_awaiting(id);
    state.nodes.remove(&id);
    state.allocs.remove(&id);
    state.index.node_by_name.remove(&node.name);
    state.index.nodes_of_machine.remove(&(node.machine_id, id));
    forget_class(state, node.class);
    let gpus = forget_gpus(state, id, &node.gpus);

    state.names.insert(NameKey::Node(id), node.name.clone());
    state.index.removed_nodes.insert((node.name.clone(), id));
    state.note_use(NameKey::Node(id));
    ctx.emit(Change::NodeGone { node: id, name: node.name, gpus });
    DONE
}

/// Removes a class that no node has any more. Each failed link or renamed network card makes a new class, so the
/// limit on classes would be reached otherwise.
pub(super) fn forget_class(state: &mut State, id: ClassId) {
    if state.meta.level < 2 || state.nodes.iter().any(|(_, node)| node.value.class == id) {
        return;
    }
    if let Some(class) = state.classes.remove(&id) {
        state.index.class_by_facts.remove(&*class);
    }
}

/// Forgets the fences of GPUs that are in no other node, and returns these GPUs.
fn forget_gpus(state: &mut State, id: NodeId, gpus: &[Gpu]) -> Vec<GpuUuid> {
    let mut gone = Vec::new();
    for gpu in gpus {
        state.note_use(NameKey::GpuType(gpu.gpu_type));
        if state.index.gpus.get(&gpu.uuid) == Some(&id) {
            state.index.gpus.remove(&gpu.uuid);
        }
        if state.index.gpus.contains_key(&gpu.uuid) || (state.meta.level >= 7 && is_leased(state, gpu.uuid)) {
            continue;
        }
        if state.gpu_tokens.remove(&gpu.uuid).is_some() {
            gone.push(gpu.uuid);
        }
    }
    gone
}

/// The node that a GPU has left may still have a lease on it.
fn is_leased(state: &State, uuid: GpuUuid) -> bool {
    let mut parts = state.leases.iter().flat_map(|(_, lease)| &lease.value.parts);
    parts.any(|part| part.gpu_order.iter().any(|slot| state.gpu_uuid(part.node, *slot) == Some(uuid)))
}

/// Takes the node out of its reservations; a reservation without nodes ends.
fn leave_reservations(state: &mut State, id: NodeId) {
    let windows: Vec<ReservationId> = state.reserved_on(id).map(|(window, _)| window).collect();
    for of in windows {
        let Some(mut window) = state.reservations.remove(&of).map(|window| (*window).clone()) else { continue };
        state.index.leave_reservation(of, &window);
        window.nodes.remove(&id);
        if !window.nodes.is_empty() {
            state.index.enter_reservation(of, &window);
            state.reservations.insert(of, window);
        }
        state.meta.policy = state.meta.policy.saturating_add(1);
    }
}

impl State {
    /// A node of this name was removed, and history may still name it.
    pub(super) fn was_removed(&self, name: &str) -> bool {
        let first = (name.to_owned(), NodeId(0));
        self.index.removed_nodes.range(first..).next().is_some_and(|(removed, _)| removed == name)
    }
}
