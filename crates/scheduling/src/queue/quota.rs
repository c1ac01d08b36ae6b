//! What one cycle adds to the usage of tenants, against which their guarantees are judged.

use std::collections::BTreeMap;

use statemachine::tenants::quota::Amounts;
use statemachine::{State, TenantId};

/// The usage that one cycle's placements add, by tenant. It is not in the state yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlannedUsage(BTreeMap<TenantId, Amounts>);

impl PlannedUsage {
    pub fn by_tenant(&self) -> &BTreeMap<TenantId, Amounts> {
        &self.0
    }

    /// Counts a placement for its tenant and those above.
    pub fn add(&mut self, state: &State, tenant: TenantId, takes: &Amounts) {
        for (id, _) in state.tenant_chain(tenant) {
            self.0.entry(id).or_default().add(takes);
        }
    }
}

/// A tenant's usage, including the plan's placements.
pub(crate) fn used(
    planned: &BTreeMap<TenantId, Amounts>,
    id: TenantId,
    tenant: &statemachine::record::Tenant,
) -> Amounts {
    let mut used = tenant.used.clone();
    planned.get(&id).into_iter().for_each(|more| used.add(more));
    used
}

pub(crate) fn has_guarantees(state: &State) -> bool {
    state.tenants.iter().any(|(_, tenant)| !tenant.policy.guaranteed.is_empty())
}
