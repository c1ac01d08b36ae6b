//! Reads the configuration out of the state. Tenants and the policy are read through their tables in `settings`.

use crate::auth::rbac::{DEFAULT_ROLE_KEY, ROOT};
use crate::command::{SetPolicy, SetPriority, SetTenant, Site};
use crate::id::TenantId;
use crate::record::{IdlePolicy, IdlePolicyChange, Policy, Priority, Tenant};
use crate::settings::Planning;
use crate::settings::table::Pass;
use crate::state::State;

/// Stands for the tenants of a priority class if all were removed, since an empty list could open it to everyone.
const REMOVED_TENANTS: &str = "(removed)";

impl State {
    /// The configuration in canonical form: the policy in full, and of tenants what differs from the defaults.
    pub fn site(&self) -> Site {
        let tenants = self.index.tenant_by_name.values().filter_map(|id| self.tenants.get(id));
        let users = self.people.iter().map(|(name, _)| name.as_str()).filter(|name| *name != ROOT);
        let users = users.chain((!self.people.is_empty()).then_some(DEFAULT_ROLE_KEY));
        let mut policy = self.policy_settings();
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
            rules: (!self.rules.is_empty()).then(|| self.stated_rules().cloned().collect()),
        }
    }

    /// Every setting of the policy.
    pub fn policy_settings(&self) -> SetPolicy {
        let planning = Planning { lease_ms: self.meta.lease_ms(), ..self.meta.settings.planning.clone() };
        complete_policy(self, SetPolicy::default(), planning)
    }

    /// Every setting of a tenant, except those that it inherits.
    pub fn tenant_settings(&self, tenant: &Tenant) -> SetTenant {
        let idle = non_default(idle_policy(self, tenant.policy.idle.clone()));
        let mut set = SetTenant {
            name: tenant.name.clone(),
            parent: tenant.parent.and_then(|id| self.tenants.get(&id)).map(|parent| parent.name.clone()),
            idle: idle.map(|set| Box::new(IdlePolicyChange { reset: false, set })),
            ..SetTenant::default()
        };
        tenant.policy.clone().table(self, &mut set, Pass::Fill);
        set
    }
}

/// Fills the absent fields of `set` from `base`.
pub(super) fn complete_policy(state: &State, mut set: SetPolicy, mut base: Planning) -> SetPolicy {
    base.table(&mut set, Pass::Fill);
    let idle = idle_policy(state, base.idle).updated(set.idle.as_deref());
    SetPolicy {
        idle: Some(Box::new(IdlePolicyChange { reset: true, set: idle })),
        uploads: Some(set.uploads.map_or(base.uploads, |change| base.uploads.updated(change))),
        agents_keep_ms: None,
        ..set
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
    let mut set = state.tenant_settings(tenant);
    Policy::default().table(state, &mut set, Pass::DropEqual);
    // There an omitted list stands for the unlisted users.
    if state.is_closed_by_default() && tenant.name == state.name_of_tenant(TenantId(0)) {
        set.members.get_or_insert_default();
    }
    set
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
