//! Caps on waiting jobs, which refuse further submissions. A job waits while it has neither ended nor a lease, and an
//! array counts as one.

use super::caps::{CapAccount, CapKey, CapSource, Holder};
use crate::command::{Code, Rejection};
use crate::id::{TenantId, UserId};
use crate::state::State;

impl State {
    /// Refuses one more waiting job of `user`. `former` describes a job that moves: its accounts count it already.
    pub(crate) fn check_pending(&self, user: &str, key: CapKey, former: Option<CapKey>) -> Result<(), Rejection> {
        for (account, limit) in self.pending_caps(key) {
            if former.is_some_and(|former| self.has_counted(former, account)) {
                continue;
            }
            let pending = self.pending_in(account);
            if pending >= limit {
                return Err(Rejection::new(Code::QuotaPending, self.pending_text(user, account, pending, limit)));
            }
        }
        Ok(())
    }

    /// The accounts that limit how many such jobs may wait, with their limits.
    pub fn pending_caps(&self, key: CapKey) -> Vec<(CapAccount, u64)> {
        let mut caps = Vec::new();
        for (id, tenant) in self.tenant_chain(key.tenant) {
            let source = CapSource::Tenant(id);
            if id != key.tenant && self.meta.level < 6 {
                break;
            }
            caps.extend(tenant.policy.pending_limit().map(|limit| (CapAccount { source, holder: Holder::All }, limit)));
            if id == key.tenant || self.covers_subtree(id) {
                let account = CapAccount { source, holder: Holder::User(key.user) };
                caps.extend(self.max_pending_per_user(tenant).map(|limit| (account, limit)));
            }
        }
        caps.extend(self.rule_caps(key).filter_map(|(account, cap)| Some((account, cap.pending?))));
        caps
    }

    pub fn pending_in(&self, account: CapAccount) -> u64 {
        let CapSource::Tenant(top) = account.source else {
            let live = self.index.cap_jobs.get(&account).copied().unwrap_or(0);
            return u64::from(live).saturating_sub(self.index.cap_usage.get(&account).map_or(0, |held| held.jobs));
        };
        match account.holder {
            Holder::User(user) if !self.covers_subtree(top) => self.pending_of(top, user),
            Holder::User(user) => self.subtree(top).into_iter().map(|id| self.pending_of(id, user)).sum(),
            Holder::Tenant(_) | Holder::All => {
                let counted = if self.meta.level >= 6 { self.subtree(top) } else { vec![top] };
                let records = counted.iter().filter_map(|id| self.tenants.get(id));
                records.map(|tenant| tenant.live_jobs.saturating_sub(tenant.leases)).sum()
            }
        }
    }

    /// The waiting jobs of a user in this very tenant.
    pub fn pending_of(&self, tenant: TenantId, user: UserId) -> u64 {
        let live = self.index.live.get(&(tenant, user)).copied().unwrap_or(0);
        live.saturating_sub(self.index.user_loads.get(&(tenant, user)).map_or(0, |load| load.jobs)).into()
    }

    /// Whether the tenant's limit per user counts its descendants' jobs. The built-in limit only guards the table of
    /// jobs, and does not.
    fn covers_subtree(&self, id: TenantId) -> bool {
        self.meta.level >= 6
            && self.tenants.get(&id).is_some_and(|tenant| tenant.policy.pending_limit_per_user().is_some())
    }

    fn has_counted(&self, key: CapKey, account: CapAccount) -> bool {
        match (account.source, account.holder) {
            (CapSource::Tenant(id), Holder::User(_)) if id != key.tenant && !self.covers_subtree(id) => false,
            _ => self.counts_in(key, account),
        }
    }

    fn pending_text(&self, user: &str, account: CapAccount, pending: u64, limit: u64) -> String {
        let source = self.describe_source(account.source);
        let text = match (account.source, account.holder) {
            (CapSource::Tenant(_), Holder::User(_)) => {
                format!("{user} has {pending} jobs that wait in {source}, the limit of each of its users is {limit}")
            }
            (CapSource::Tenant(_), _) => format!("{source} has {pending} jobs that wait, its limit is {limit}"),
            (CapSource::Rule(_), Holder::User(_)) => {
                format!("{source} allows {limit} waiting jobs per user, and {user} has {pending}")
            }
            (CapSource::Rule(_), Holder::Tenant(id)) => {
                let tenant = self.name_of_tenant(id);
                format!("{source} allows {limit} waiting jobs per tenant, and {tenant} has {pending}")
            }
            (CapSource::Rule(_), Holder::All) => format!("{source} allows {limit} waiting jobs, and has {pending}"),
        };
        self.with_message(text, account.source)
    }
}
