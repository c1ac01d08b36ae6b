//! The operator's reservations as one plan sees them: windows in cluster time on whole nodes. A job that names a
//! reservation starts only there and then. For other jobs the nodes are taken during the window.
//! `statemachine::nodes::reservation` has the rules.

use statemachine::command::PlacementPart;
use statemachine::nodes::fit;
use statemachine::record::{Node, Reservation};
use statemachine::spec::JobSpec;
use statemachine::{NodeId, State};

use crate::explain::reason::Reason;

/// One reservation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window<'a> {
    pub record: &'a Reservation,
    /// Cluster times. A window that has begun starts now.
    pub from_ms: u64,
    pub until_ms: u64,
}

/// Sorted by id.
pub(crate) fn from_state(state: &State) -> Vec<Window<'_>> {
    let windows = state.reservations.iter().map(|(_, record)| {
        let (from_ms, until_ms) = state.window_ms(record);
        Window { record, from_ms, until_ms }
    });
    windows.collect()
}

/// A part that covers all of a node's resources.
pub(crate) fn whole(id: NodeId, node: &Node) -> PlacementPart {
    let slots = node.gpus.len().min(fit::MAX_GPUS);
    PlacementPart {
        node: id,
        epoch: node.epoch,
        gpu_order: (0..slots).filter_map(|slot| u8::try_from(slot).ok()).collect(),
        cores_by_numa: node.cores_by_numa.clone(),
        mem_mib: node.mem_mib,
        devices: node.devices.clone(),
        share: None,
    }
}

/// The pending reason if the job's own reservation has not begun or no longer exists.
pub(crate) fn pending_reason(state: &State, spec: &JobSpec) -> Option<Reason> {
    let name = spec.reservation();
    if name.is_empty() {
        return None;
    }
    let Some((_, window)) = state.reservation(name) else {
        return Some(Reason::ReservationGone { name: name.to_owned() });
    };
    let (from_ms, _) = state.window_ms(window);
    let in_ms = from_ms.saturating_sub(state.meta.clock_ms);
    window.begun.is_none().then(|| Reason::ReservationAhead { name: name.to_owned(), in_ms })
}
