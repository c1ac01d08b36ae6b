//! Who may use a tenant, a priority class or a reservation. In a secure cluster, what is not granted is refused.

use vocabulary::members::{self, EVERYONE, Lists, UNLISTED};

use crate::id::{TenantId, UserId};
use crate::record::{Priority, Tenant};
use crate::state::State;

impl TenantId {
    /// In the list of a priority class or a reservation: every tenant.
    pub const ALL: Self = Self(u32::MAX);
}

impl State {
    /// Whether an empty list admits nobody. An open cluster proves no name, so there it admits everyone.
    pub fn is_closed_by_default(&self) -> bool {
        self.meta.level >= 7 && !self.people.is_empty()
    }

    pub(crate) fn member_lists(&self) -> impl Iterator<Item = Lists<'_>> + Clone {
        let tenants = self.tenants.iter().map(|(_, tenant)| tenant);
        tenants.filter(|tenant| !tenant.removed).map(|Tenant { name, policy, .. }| Lists {
            tenant: name,
            members: &policy.members,
            owners: &policy.owners,
            default_for: &policy.default_for,
        })
    }

    /// Whether the user is a member of this very tenant, or owns it or one above it.
    pub(crate) fn is_member(&self, user: &str, id: TenantId) -> bool {
        self.members_admit(user, id) || self.owners_of(id).any(|owner| owner == user)
    }

    pub(crate) fn members_admit(&self, user: &str, id: TenantId) -> bool {
        self.tenants.get(&id).is_some_and(|tenant| members::admits(&tenant.policy.members, user, self.member_lists()))
    }

    pub(crate) fn takes_unlisted_users(&self, id: TenantId) -> bool {
        self.meta.level >= 7 && self.tenants.get(&id).is_some_and(|it| members::has(&it.policy.members, UNLISTED))
    }

    /// The tenant of a job that names none; `None` for the default tenant.
    pub fn default_tenant_of(&self, user: &str) -> Option<&str> {
        let mut live = self.tenants.iter().map(|(_, tenant)| tenant).filter(|tenant| !tenant.removed);
        if let Some(chosen) = live.find(|tenant| members::has(&tenant.policy.default_for, user)) {
            return Some(&chosen.name);
        }
        if !self.is_closed_by_default() {
            return None;
        }
        members::only_tenant_of(user, &self.tenants.get(&TenantId(0))?.policy.members, self.member_lists())
    }

    /// The tenants that the user may submit to, or has jobs in.
    pub fn tenants_of_user(&self, user: &str) -> Vec<TenantId> {
        let id = self.index.user_by_name.get(user).copied();
        let has_jobs = |tenant: TenantId| id.is_some_and(|id| self.index.live.contains_key(&(tenant, id)));
        let may_submit = |tenant: TenantId| crate::apply::cluster::tenant::check_member(self, user, tenant).is_ok();
        self.index.tenant_by_name.values().copied().filter(|tenant| may_submit(*tenant) || has_jobs(*tenant)).collect()
    }

    /// The name of an entry in the list of a class or a reservation.
    pub fn listed_tenant_name(&self, id: TenantId) -> Option<&str> {
        if id == TenantId::ALL {
            return Some(EVERYONE);
        }
        self.tenants.get(&id).map(|tenant| tenant.name.as_str())
    }

    /// Whether the list has the tenant or one above it. `None` is a top-level tenant that does not exist yet.
    fn lists_tenant(&self, list: &[TenantId], tenant: Option<TenantId>) -> bool {
        let mut chain = tenant.into_iter().flat_map(|id| self.tenant_chain(id));
        list.contains(&TenantId::ALL) || chain.any(|(id, _)| list.contains(&id))
    }

    /// A class needs no list unless it harms other tenants: by preempting their jobs, or by going before them.
    pub(crate) fn class_admits(&self, class: &Priority, tenant: Option<TenantId>) -> bool {
        if class.tenants.is_empty() {
            let goes_first = class.across_tenants && class.value > 0;
            return !((class.preempts || goes_first) && self.is_closed_by_default());
        }
        self.lists_tenant(&class.tenants, tenant)
    }

    pub(crate) fn reservation_admits(
        &self,
        tenants: &[TenantId],
        users: &[UserId],
        user: &str,
        tenant: TenantId,
    ) -> bool {
        if tenants.is_empty() && users.is_empty() {
            return !self.is_closed_by_default();
        }
        let is_meant = |name: &str| name == user || (name == EVERYONE && self.meta.level >= 7);
        self.lists_tenant(tenants, Some(tenant)) || users.iter().any(|id| is_meant(self.user_name(*id)))
    }
}
