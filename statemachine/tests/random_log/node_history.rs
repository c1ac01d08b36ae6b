//! No change of a node goes without an audit record.

use statemachine::record::{GpuHealth, Node};
use statemachine::{GpuUuid, State};

/// What an operator would notice about a node.
fn facts(node: &Node) -> impl PartialEq + std::fmt::Debug {
    let mut gpus: Vec<(GpuUuid, GpuHealth)> =
        node.gpus.iter().filter(|gpu| gpu.is_present()).map(|gpu| (gpu.uuid, gpu.health)).collect();
    gpus.sort();
    let reason = node.admin.reason().map(str::to_owned);
    (node.boot_id, node.version.clone(), reason, gpus, node.devices.counts(), node.history.is_silent)
}

/// Compares the states before and after one entry.
pub fn check(before: &State, after: &State) {
    // A restore has one record for the whole cluster.
    if before.meta.generation != after.meta.generation {
        return;
    }
    let records: Vec<_> = after.audit_entries(before.last_audit_number(), "").map(|(entry, _)| entry).collect();
    for (id, new) in after.nodes.iter() {
        let (Some(old), new) = (before.nodes.get(id).map(|node| &node.value), &new.value) else { continue };
        let is_recorded = records.iter().any(|entry| entry.node_names().any(|name| name == new.name));
        if !is_recorded && old.history.unrecorded == new.history.unrecorded {
            assert_eq!(facts(old), facts(new), "{} changed without a record", new.name);
        }
    }
}
