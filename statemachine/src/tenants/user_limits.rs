//! Limits on each user's GPUs and running jobs within a tenant and its descendants.
//!
//! `apply` checks a grant against the user's open leases. The planner also counts claims and planned starts.

use std::collections::BTreeMap;

use super::quota::{QuotaHit, Resource};
use crate::id::*;
use crate::record::{Job, Lease, Policy, Tenant, to_milli};
use crate::state::State;

/// What one user holds. Each task of an array and each instance of a service is one job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UserUsage {
    pub gpu_milli: u64,
    pub jobs: u64,
}

impl UserUsage {
    pub fn of_job(gpu_milli: u64) -> Self {
        Self { gpu_milli, jobs: 1 }
    }

    pub fn plus(self, other: Self) -> Self {
        Self { gpu_milli: self.gpu_milli.saturating_add(other.gpu_milli), jobs: self.jobs.saturating_add(other.jobs) }
    }

    pub fn minus(self, other: Self) -> Self {
        Self { gpu_milli: self.gpu_milli.saturating_sub(other.gpu_milli), jobs: self.jobs.saturating_sub(other.jobs) }
    }
}

impl Policy {
    pub fn has_user_limits(&self) -> bool {
        self.limit_gpus_per_user.is_some() || self.limit_jobs_per_user.is_some()
    }
}

impl Tenant {
    /// The limit per user that one more job with these GPUs would exceed.
    pub fn user_hit(&self, (id, user): (TenantId, UserId), used: UserUsage, gpu_milli: u64) -> Option<QuotaHit> {
        let over = |what, used: u64, asks: u64, limit: Option<u32>| {
            let limit = u64::from(limit?);
            (asks > 0 && used.saturating_add(asks) > limit).then_some(QuotaHit { tenant: id, what, used, asks, limit })
        };
        let gpu_limit = self.policy.limit_gpus_per_user.map(to_milli);
        over(Resource::UserGpus(user), used.gpu_milli, gpu_milli, gpu_limit)
            .or_else(|| over(Resource::UserJobs(user), used.jobs, 1, self.policy.limit_jobs_per_user))
    }
}

impl State {
    /// The tenant and those above it that limit each user.
    pub fn user_limiting_tenants(&self, tenant: TenantId) -> impl Iterator<Item = (TenantId, &Tenant)> {
        self.tenant_chain(tenant).filter(|(_, above)| above.policy.has_user_limits())
    }

    /// Whether `tenant` is `top` or one of its descendants.
    pub fn is_within(&self, tenant: TenantId, top: TenantId) -> bool {
        self.tenant_chain(tenant).any(|(id, _)| id == top)
    }

    /// The tenant and its descendants.
    pub fn subtree(&self, top: TenantId) -> Vec<TenantId> {
        self.index.tenant_by_name.values().copied().filter(|id| self.is_within(*id, top)).collect()
    }

    /// The user's open leases in the tenant and its descendants.
    pub fn leases_of_user(&self, top: TenantId, user: UserId) -> impl Iterator<Item = &Lease> {
        let from_first = self.index.user_leases.range((user, TenantId(0), Token(0))..);
        from_first
            .take_while(move |(holder, ..)| *holder == user)
            .filter(move |(_, tenant, _)| self.is_within(*tenant, top))
            .filter_map(|(.., token)| self.leases.get(token))
            .map(|lease| &lease.value)
    }
}

/// The usage of users during one plan: their open leases when first asked for, plus the plan's grants.
#[derive(Debug, Default)]
pub struct GrantedByUser(BTreeMap<(TenantId, UserId), UserUsage>);

impl GrantedByUser {
    /// The limit per user that starting the job with these GPUs would exceed.
    pub fn hit(&mut self, state: &State, job: &Job, gpu_milli: u64) -> Option<QuotaHit> {
        state.user_limiting_tenants(job.tenant).find_map(|(id, tenant)| {
            let used = *self.usage(state, id, job.user);
            tenant.user_hit((id, job.user), used, gpu_milli)
        })
    }

    /// Counts a grant that the state does not have yet.
    pub fn add(&mut self, state: &State, job: &Job, gpu_milli: u64) {
        for (id, _) in state.user_limiting_tenants(job.tenant) {
            let used = self.usage(state, id, job.user);
            *used = used.plus(UserUsage::of_job(gpu_milli));
        }
    }

    fn usage(&mut self, state: &State, tenant: TenantId, user: UserId) -> &mut UserUsage {
        self.0.entry((tenant, user)).or_insert_with(|| {
            let held = state.leases_of_user(tenant, user).map(|lease| UserUsage::of_job(lease.amounts.all_milli()));
            held.fold(UserUsage::default(), UserUsage::plus)
        })
    }
}
