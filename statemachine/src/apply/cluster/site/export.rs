//! Reads the configuration out of the state. Records are destructured exhaustively, so that a new setting cannot be
//! left out.

use std::collections::BTreeMap;

use crate::auth::rbac::{DEFAULT_ROLE_KEY, ROOT};
use crate::command::{SetPolicy, SetPriority, SetTenant, Site};
use crate::id::{GpuTypeId, TenantId};
use crate::record::{Ceiling, IdlePolicy, IdlePolicyChange, Policy, Priority, Tenant};
use crate::settings::Planning;
use crate::state::State;

/// Stands for the tenants of a priority class if all were removed, since an empty list could open it to everyone.
const REMOVED_TENANTS: &str = "(removed)";

impl State {
    /// The configuration in canonical form: the policy in full, and of tenants what differs from the defaults.
    pub fn site(&self) -> Site {
        let planning = Planning { lease_ms: self.meta.lease_ms(), ..self.meta.settings.planning.clone() };
        let tenants = self.index.tenant_by_name.values().filter_map(|id| self.tenants.get(id));
        let users = self.people.iter().map(|(name, _)| name.as_str()).filter(|name| *name != ROOT);
        let users = users.chain((!self.people.is_empty()).then_some(DEFAULT_ROLE_KEY));
        let mut policy = complete_policy(self, SetPolicy::default(), planning);
        if !self.is_closed_by_default() {
            // Written out, these would lift the limits that a secure cluster gets with the latest level.
            policy.max_priority = policy.max_priority.filter(Option::is_some);
            policy.preempt_grace_ms = policy.preempt_grace_ms.and_then(non_default);
        }
        Site {
            policy: Some(policy),
            job_defaults: Some(self.meta.job_defaults.clone()),
            tenants: tenants.map(|record| tenant(self, record)).collect(),
            priorities: self.priorities.iter().map(|(name, class)| priority(self, name, class)).collect(),
            partitions: self.meta.partitions.clone(),
            licenses: self.meta.licenses.iter().map(|(name, license)| (name.clone(), license.count)).collect(),
            roles: users.map(|name| (name.to_owned(), self.role_of(name))).collect(),
        }
    }
}

/// Fills the absent fields of `set` from `base`.
pub(super) fn complete_policy(state: &State, set: SetPolicy, base: Planning) -> SetPolicy {
    let Planning {
        order,
        reservations,
        aged_after_ms,
        min_run_ms,
        preemptions,
        claim_ms,
        preempt_grace_ms,
        turn_gpu_ms,
        turn_run_ms,
        turn_wait_ms,
        idle,
        default_class,
        max_priority,
        lease_ms,
        stall,
        trace_collector,
        uploads,
        checkpoints,
        gpu_sharing,
        keep_files_ms,
        agents_keep_ms: _,
    } = base;
    let idle = idle_policy(state, idle).updated(set.idle.as_deref());
    SetPolicy {
        order: set.order.or(Some(order)),
        reservations: set.reservations.or(Some(reservations)),
        aged_after_ms: set.aged_after_ms.or(Some(aged_after_ms)),
        min_run_ms: set.min_run_ms.or(Some(min_run_ms)),
        preemptions: set.preemptions.or(Some(preemptions)),
        claim_ms: set.claim_ms.or(Some(claim_ms)),
        preempt_grace_ms: set.preempt_grace_ms.or(Some(preempt_grace_ms)),
        turn_gpu_ms: set.turn_gpu_ms.or(Some(turn_gpu_ms)),
        turn_run_ms: set.turn_run_ms.or(Some(turn_run_ms)),
        turn_wait_ms: set.turn_wait_ms.or(Some(turn_wait_ms)),
        default_class: set.default_class.or(Some(default_class)),
        max_priority: set.max_priority.or(Some(max_priority)),
        lease_ms: set.lease_ms.or(Some(lease_ms)),
        trace_collector: set.trace_collector.or(Some(trace_collector)),
        gpu_sharing: set.gpu_sharing.or(Some(gpu_sharing)),
        idle: Some(Box::new(IdlePolicyChange { reset: true, set: idle })),
        stall_timeout_ms: set.stall_timeout_ms.or(Some(stall.limits.timeout_ms)),
        stall_startup_ms: set.stall_startup_ms.or(Some(stall.limits.startup_ms)),
        uploads: Some(set.uploads.map_or(uploads, |change| uploads.updated(change))),
        checkpoint_size_mib: set.checkpoint_size_mib.or(Some(checkpoints.max_mib)),
        checkpoint_quota_mib: set.checkpoint_quota_mib.or(Some(checkpoints.quota_mib)),
        keep_files_ms: set.keep_files_ms.or(non_default(keep_files_ms)),
        agents_keep_ms: None,
    }
}

/// Drops the exemptions of classes that were removed.
fn idle_policy(state: &State, mut idle: IdlePolicy) -> IdlePolicy {
    if let Some(classes) = &mut idle.exempt_classes {
        classes.retain(|class| state.priorities.contains(class));
    }
    idle
}

fn non_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn tenant(state: &State, tenant: &Tenant) -> SetTenant {
    let Policy {
        weight,
        guaranteed,
        limit: Ceiling { gpus, by_type, cores, mem_mib },
        may_borrow,
        default_limit_ms,
        max_limit_ms,
        max_pending,
        idle,
        max_pending_per_user,
        default_class,
        owners,
        members,
        promise,
        budget_gpu_ms,
        default_for,
        limit_gpus_per_user,
        limit_jobs_per_user,
        direct_members,
        first_shared_job,
    } = tenant.policy.clone();
    let by_name = |counts: BTreeMap<GpuTypeId, u32>| -> BTreeMap<String, u32> {
        counts.into_iter().map(|(id, count)| (state.gpu_type_name(id).to_owned(), count)).collect()
    };
    let default = Policy::default();
    // There an omitted list stands for the unlisted users.
    let is_secure_default = state.is_closed_by_default() && tenant.name == state.name_of_tenant(TenantId(0));
    SetTenant {
        name: tenant.name.clone(),
        create: false,
        parent: tenant.parent.and_then(|id| state.tenants.get(&id)).map(|parent| parent.name.clone()),
        weight: (weight != default.weight).then_some(weight),
        guaranteed: non_default(by_name(guaranteed)),
        limit_by_type: non_default(by_name(by_type)),
        limit_gpus: gpus.map(Some),
        limit_cores: cores.map(Some),
        limit_mem_mib: mem_mib.map(Some),
        may_borrow: (may_borrow != default.may_borrow).then_some(may_borrow),
        default_limit_ms: non_default(default_limit_ms),
        max_limit_ms: non_default(max_limit_ms),
        max_pending: non_default(max_pending),
        idle: non_default(idle_policy(state, idle)).map(|set| Box::new(IdlePolicyChange { reset: false, set })),
        max_pending_per_user,
        default_class: non_default(default_class),
        owners: non_default(owners),
        members: if is_secure_default { Some(members) } else { non_default(members) },
        start_within_ms: non_default(promise.within_ms),
        start_share_ppm: non_default(promise.share_ppm),
        budget_gpu_ms: budget_gpu_ms.map(Some),
        default_for: non_default(default_for),
        limit_gpus_per_user: limit_gpus_per_user.map(Some),
        limit_jobs_per_user: limit_jobs_per_user.map(Some),
        direct_members: direct_members.map(Some),
        members_read: first_shared_job.map(|_| true),
    }
}

fn priority(state: &State, name: &str, class: &Priority) -> SetPriority {
    let Priority { value, tenants: ids, preempts, preemptible, across_tenants } = class.clone();
    let live = ids.iter().filter(|id| state.tenants.get(id).is_none_or(|tenant| !tenant.removed));
    let mut tenants: Vec<String> = live.filter_map(|id| state.listed_tenant_name(*id)).map(str::to_owned).collect();
    if tenants.is_empty() && !ids.is_empty() {
        tenants.push(REMOVED_TENANTS.to_owned());
    }
    SetPriority { name: name.to_owned(), create: false, value, tenants, preempts, preemptible, across_tenants }
}
