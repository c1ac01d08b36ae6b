//! Role-based access control. Replicas authenticate each caller and check the role that an RPC requires; `apply` checks
//! rights over other users' jobs and tokens, so that a role change takes effect at its log entry.

use serde::{Deserialize, Serialize};

use crate::id::{MachineKey, TenantId, UserId};
use crate::record::{AccessToken, Role};
use crate::state::State;

/// The account that can read the CA's key on a replica's machine: always an admin.
pub const ROOT: &str = "root";
/// The key of the record that holds the default role, for users without their own.
pub const DEFAULT_ROLE_KEY: &str = "";
/// The user name that marks a token record as a login node's. Such a record identifies a key instead of a secret, and
/// the node signs passes for its local accounts with that key.
pub const ACCOUNTS: &str = "*";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateToken {
    pub name: String,
    pub user: String,
    /// SHA-256 of the token's secret.
    pub secret: [u8; 32],
    pub role: Role,
    pub lasts_ms: u64,
}

/// Lists the first few names, followed by a count of the rest.
pub fn abbreviate_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    const MAX_LISTED_NAMES: usize = 4;
    let names: Vec<&str> = names.collect();
    let listed = names.iter().take(MAX_LISTED_NAMES).copied().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

impl State {
    /// Whether this is a secure cluster's state: such a cluster is founded with an admin, and its machines have keys.
    pub fn is_secure(&self) -> bool {
        !self.people.is_empty() || !self.index.node_by_key.is_empty()
    }

    /// Converts the state to an open cluster's, to continue without the CA key. An open cluster does not authenticate
    /// names, so no earlier role may remain in effect.
    pub fn open(&mut self) {
        (self.people, self.access, self.removed_machines) = Default::default();
        (self.index.access, self.index.removed_replicas) = Default::default();
        self.meta.invitations.clear();
        self.kept_service_names = Default::default();
        for (name, _) in self.services.clone().iter() {
            self.services.update(name, |service| service.tokens.clear());
        }
        for (_, id) in std::mem::take(&mut self.index.node_by_key) {
            self.nodes.update(&id, |node| node.value.key = MachineKey::NONE);
        }
    }

    /// The role of an authenticated user.
    pub fn role_of(&self, name: &str) -> Role {
        if name == ROOT {
            return Role::Admin;
        }
        let known = self.people.get(&name.to_owned()).or_else(|| self.people.get(&DEFAULT_ROLE_KEY.to_owned()));
        known.map_or(Role::User, |person| person.role)
    }

    /// Whether the author of a command has this role. In an open cluster names are not proven, and none has a role.
    /// If a user's command depends on this, [`State::restrict_to`] must check it too.
    pub(crate) fn is_at_least(&self, role: Role, name: &str) -> bool {
        !self.people.is_empty() && self.role_of(name) >= role
    }

    /// The owners of the tenant and of those above it. From level 6 a removed tenant has none, since its list can no
    /// longer be changed.
    pub fn owners_of(&self, tenant: TenantId) -> impl Iterator<Item = &str> {
        let present = self.tenant_chain(tenant).filter(|(_, tenant)| !tenant.removed || self.meta.level < 6);
        present.flat_map(|(_, tenant)| tenant.policy.owners.iter().map(String::as_str))
    }

    /// The job's user, and the owners of its tenant and of those above it.
    pub fn owners_of_job(&self, user: UserId, tenant: TenantId) -> impl Iterator<Item = &str> {
        let user = self.user_name(user);
        std::iter::once(user).chain(self.owners_of(tenant).filter(move |owner| *owner != user))
    }

    /// An admin for users to contact; root only if there is no other.
    pub fn an_admin(&self) -> &str {
        // `ares` is the package's service account, which founds clusters but is not a person.
        let is_contact = |name: &str| ![DEFAULT_ROLE_KEY, ROOT, "ares"].contains(&name);
        let mut admins = self.people.iter().filter(|(_, person)| person.role == Role::Admin);
        admins.find(|(name, _)| is_contact(name)).map_or(ROOT, |(name, _)| name.as_str())
    }

    /// Whether the author of a command may change all jobs of the tenant.
    pub(crate) fn manages(&self, name: &str, tenant: TenantId) -> bool {
        let is_owner = || self.owners_of(tenant).any(|owner| owner == name);
        !self.people.is_empty() && (self.role_of(name) >= Role::Operator || is_owner())
    }

    /// The name and record of the token with this hash, even if it has expired.
    pub fn token_of(&self, secret: &[u8; 32]) -> Option<(&str, &AccessToken)> {
        let name = self.index.access.get(secret)?;
        Some((name, self.access.get(name)?))
    }
}
