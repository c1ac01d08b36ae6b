//! The caps on a user's or a tenant's jobs, each with the usage that it is checked against.

use std::collections::BTreeSet;

use proto::v1::QueueLimit;
use statemachine::State;
use statemachine::rules::caps::{Asks, CapAccount, CapKey, CapSource, Holder, Resource};

/// The caps on such jobs, the most used first. Those per user are included only `with_user_caps`.
pub(super) fn of(state: &State, jobs: &BTreeSet<CapKey>, with_user_caps: bool) -> Vec<QueueLimit> {
    let mut accounts: BTreeSet<CapAccount> = jobs.iter().flat_map(|key| state.accounts_of(*key)).collect();
    accounts.retain(|account| with_user_caps || account.is_shared());
    let mut limits: Vec<QueueLimit> = accounts.into_iter().flat_map(|account| of_account(state, account)).collect();
    let used_fraction = |limit: &QueueLimit| limit.used as f64 / limit.limit.max(1) as f64;
    limits.sort_by(|one, other| used_fraction(other).total_cmp(&used_fraction(one)));
    limits
}

fn of_account(state: &State, account: CapAccount) -> Vec<QueueLimit> {
    let mut common = QueueLimit { per_user: !account.is_shared(), ..QueueLimit::default() };
    if let CapSource::Rule(position) = account.source {
        common.rule = state.rules.get(&position).map(|rule| rule.name.clone()).unwrap_or_default();
    }
    if let (CapSource::Tenant(id), _) | (_, Holder::Tenant(id)) = (account.source, account.holder) {
        common.tenant = state.tenants.get(&id).map(|tenant| tenant.name.clone()).unwrap_or_default();
    }
    let held = state.held_in(account);
    let describe = |(what, limit): (Resource, u64)| {
        let (resource, gpu_type) = match what {
            Resource::Gpus => ("GPUS", ""),
            Resource::GpusOf(gpu_type) => ("GPUS", state.gpu_type_name(gpu_type)),
            Resource::Cores => ("CORES", ""),
            Resource::MemMib => ("MEM_MIB", ""),
            Resource::Jobs => ("JOBS", ""),
        };
        let used = held.amount_of(what);
        QueueLimit { resource: resource.to_owned(), gpu_type: gpu_type.to_owned(), used, limit, ..common.clone() }
    };
    state.limits_of(account).by_resource.into_iter().map(describe).collect()
}
