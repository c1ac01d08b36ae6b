//! Who may call and manage a service in a secure cluster.

use crate::auth::redaction::Reader;
use crate::record::{Role, Service};
use crate::state::State;
use crate::tenants::members_at_level_6;

impl State {
    /// Operators get no access by their role: a call spends the owner's quota.
    pub fn may_call(&self, service: &Service, Reader { name, role }: Reader<'_>) -> bool {
        let is_member = || {
            let Some(tenant) = self.index.tenant_by_name.get(&service.settings.allowed_tenant) else { return false };
            if self.meta.level < 7 {
                return members_at_level_6::check_lists(self, name, *tenant).is_ok();
            }
            self.is_member(name, *tenant) || self.subtree(*tenant).into_iter().any(|id| self.members_admit(name, id))
        };
        role.min(self.role_of(name)) >= Role::User && (name == service.owner || is_member())
    }

    /// `secret` is the hash of the token's secret.
    pub fn accepts_service_token(&self, service: &Service, secret: &[u8; 32], now_ms: u64) -> bool {
        service.tokens.values().any(|token| token.secret == *secret && now_ms < token.ends_ms)
            && !self.is_suspended(service)
    }

    /// Whether the user may see all of the service, remove it and revoke its tokens.
    pub fn manages_service(&self, service: &Service, reader: Reader<'_>) -> bool {
        let tenant = self.index.tenant_by_name.get(&service.template.tenant).copied();
        reader.name == service.owner || !self.people.is_empty() && self.oversees(reader, tenant)
    }

    /// The owner has lost the role that submitting jobs requires.
    pub fn is_suspended(&self, service: &Service) -> bool {
        self.role_of(&service.owner) < Role::User
    }
}
