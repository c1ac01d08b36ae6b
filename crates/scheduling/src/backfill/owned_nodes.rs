//! Keeps guests' planned starts off the nodes whose owners wait. An owner can preempt a guest's job but not its planned
//! start, so its own GPUs would idle for the guest.

use std::collections::BTreeSet;

use statemachine::nodes::ownership::Tenure;
use statemachine::{NodeId, State, TenantId};

use crate::queue::fair_share::waiting_tenants;

/// The nodes on which the tenant is a guest, and whose owners have pending jobs.
pub(super) fn nodes_awaited_by_owners(state: &State, guest: TenantId) -> BTreeSet<NodeId> {
    if !state.has_owned_partitions() {
        return BTreeSet::new();
    }
    let owners: Vec<TenantId> = waiting_tenants(state).filter(|tenant| state.owns_any_partition(*tenant)).collect();
    let is_awaited = |node: &NodeId| {
        owners.iter().any(|owner| state.tenure(*owner, *node) == Tenure::Owner)
            && state.tenure(guest, *node) == Tenure::Guest
    };
    state.nodes.iter().map(|(id, _)| *id).filter(is_awaited).collect()
}
