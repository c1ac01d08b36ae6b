//! The limits that apply to a user's or a tenant's jobs, each with the usage that it is checked against.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::QueueLimit;
use statemachine::record::{Ceiling, Tenant, to_milli};
use statemachine::{State, TenantId, UserId};

/// The limits of these tenants and of those above them, the most used first. With a `user`, also those per user.
pub(super) fn of(state: &State, tenants: &BTreeSet<TenantId>, user: Option<UserId>) -> Vec<QueueLimit> {
    let chains: BTreeMap<TenantId, &Tenant> = tenants.iter().flat_map(|id| state.tenant_chain(*id)).collect();
    let mut limits = Vec::new();
    for (id, tenant) in chains {
        if let Some(user) = user.filter(|_| tenant.policy.has_user_limits()) {
            limits.extend(per_user(state, (id, tenant), user));
        }
        limits.extend(of_tenant(state, tenant));
    }
    let used_fraction = |limit: &QueueLimit| limit.used as f64 / limit.limit.max(1) as f64;
    limits.sort_by(|one, other| used_fraction(other).total_cmp(&used_fraction(one)));
    limits
}

fn limit(tenant: &Tenant, resource: &str, used: u64, limit: u64) -> QueueLimit {
    QueueLimit { tenant: tenant.name.clone(), resource: resource.to_owned(), used, limit, ..Default::default() }
}

fn per_user(state: &State, (id, tenant): (TenantId, &Tenant), user: UserId) -> impl Iterator<Item = QueueLimit> {
    let held: Vec<u64> = state.leases_of_user(id, user).map(|lease| lease.amounts.all_milli()).collect();
    let policy = &tenant.policy;
    let gpus = policy.limit_gpus_per_user.map(|gpus| limit(tenant, "GPUS", held.iter().sum(), to_milli(gpus).into()));
    let jobs = policy.limit_jobs_per_user.map(|jobs| limit(tenant, "JOBS", held.len() as u64, jobs.into()));
    gpus.into_iter().chain(jobs).map(|limit| QueueLimit { per_user: true, ..limit })
}

fn of_tenant(state: &State, tenant: &Tenant) -> Vec<QueueLimit> {
    let (Ceiling { gpus, by_type, cores, mem_mib }, used) = (&tenant.policy.limit, &tenant.used);
    let mut limits = Vec::new();
    limits.extend(gpus.map(|gpus| limit(tenant, "GPUS", used.all_milli(), to_milli(gpus).into())));
    // A guarantee is a limit for a tenant that may not borrow.
    for gpu_type in by_type.keys().chain(tenant.policy.guaranteed.keys()).collect::<BTreeSet<_>>() {
        if let Some(gpus) = tenant.limit_of(*gpu_type) {
            let of_type = limit(tenant, "GPUS", used.milli_of(*gpu_type).into(), to_milli(gpus).into());
            limits.push(QueueLimit { gpu_type: state.gpu_type_name(*gpu_type).to_owned(), ..of_type });
        }
    }
    limits.extend(cores.map(|cores| limit(tenant, "CORES", used.cores.into(), cores.into())));
    limits.extend(mem_mib.map(|mib| limit(tenant, "MEM_MIB", used.mem_mib, mib)));
    limits
}
