//! Which running jobs are within their tenant's guarantee, and which borrow.
//!
//! A tenant's leases count against its guarantee in the order in which they were granted. One that does not fit into
//! the rest borrows, with all its GPUs, and leaves that rest to younger ones. So the leases that do not borrow never
//! hold more than the guarantee, and a tenant within its guarantee has none that borrows.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::{GpuTypeId, TenantId, Token};
use crate::state::State;

/// Which leases without a verdict fit the guarantees of their tenants and ancestors.
#[derive(Clone, Debug, Default)]
pub struct Borrowed {
    /// Each lease with the guarantees that it does not fit into.
    beyond: BTreeSet<(Token, TenantId, GpuTypeId)>,
    /// The leases that fit into one.
    covered: BTreeSet<Token>,
}

impl Borrowed {
    /// Computes borrowing as if the leases in `leaving` had ended.
    pub fn without(state: &State, leaving: &BTreeSet<Token>) -> Self {
        let mut found = Self::default();
        let mut left: BTreeMap<(TenantId, GpuTypeId), u32> = BTreeMap::new();
        for (token, lease) in state.leases.iter() {
            let stays = lease.value.verdict.is_none() && !leaving.contains(token);
            let Some(job) = state.jobs.get(&lease.value.task.job).filter(|_| stays) else { continue };
            for (id, tenant) in state.tenant_chain(job.value.tenant) {
                for (gpu_type, count) in &lease.value.amounts.gpu_milli {
                    let Some(guaranteed) = tenant.policy.guaranteed_milli(*gpu_type) else { continue };
                    let left = left.entry((id, *gpu_type)).or_insert(guaranteed);
                    if let Some(rest) = left.checked_sub(*count) {
                        *left = rest;
                        found.covered.insert(*token);
                    } else {
                        found.beyond.insert((*token, id, *gpu_type));
                    }
                }
            }
        }
        found
    }

    /// The lease does not fit into this tenant's guarantee of this type.
    pub fn has(&self, token: Token, tenant: TenantId, gpu_type: GpuTypeId) -> bool {
        self.beyond.contains(&(token, tenant, gpu_type))
    }

    /// The lease takes a part of some guarantee.
    pub fn is_covered(&self, token: Token) -> bool {
        self.covered.contains(&token)
    }

    /// The name of the lowest tenant whose guarantee the lease is within, of those that a job of `rival` does not
    /// belong to.
    pub fn guarantor<'a>(&self, state: &'a State, token: Token, rival: TenantId) -> Option<&'a str> {
        let lease = &state.leases.get(&token).filter(|_| self.is_covered(token))?.value;
        let is_shared = |id: TenantId| state.tenant_chain(rival).any(|(above, _)| above == id);
        let chain = state.tenant_chain(state.jobs.get(&lease.task.job)?.value.tenant);
        chain.take_while(|(id, _)| !is_shared(*id)).find_map(|(id, tenant)| {
            let covers = |of: &GpuTypeId| tenant.policy.guaranteed.contains_key(of) && !self.has(token, id, *of);
            lease.amounts.gpu_milli.keys().any(covers).then_some(tenant.name.as_str())
        })
    }
}
