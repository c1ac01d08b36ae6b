//! Tenants as Slurm's accounts: who may use which, and a user's default.

use std::collections::BTreeSet;

use client::connect::calls::read_mode;
use client::connect::shown_user;
use proto::{Client, v1};
use vocabulary::members::{self, Lists};

use super::job_view::DEFAULT;

pub struct Accounts {
    /// Parents before their children.
    pub tenants: Vec<v1::Tenant>,
    /// Of their past usage.
    pub half_life_ms: u64,
    /// An account without members admits nobody.
    is_closed_by_default: bool,
}

impl Accounts {
    pub async fn load(client: &Client) -> Result<Self, proto::Error> {
        let reply = client.list_tenants(v1::ListTenantsRequest { read: read_mode(false) }).await?;
        Ok(Self {
            tenants: reply.tenants,
            half_life_ms: reply.half_life_ms,
            is_closed_by_default: reply.closed_by_default,
        })
    }

    /// The tenant and those above it, lowest first.
    pub fn chain<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a v1::Tenant> + use<'a> {
        let find = |name: &str| self.tenants.iter().find(|tenant| tenant.name == name);
        std::iter::successors(find(name), move |tenant| find(&tenant.parent))
    }

    /// Slurm ignores the case of an account, and lists it in lower case. An exact match wins.
    pub fn stored_name(&self, name: &str) -> String {
        if self.tenants.iter().any(|tenant| tenant.name == name) { name.to_owned() } else { name.to_lowercase() }
    }

    fn lists(&self) -> impl Iterator<Item = Lists<'_>> + Clone {
        self.tenants.iter().map(|tenant| Lists {
            tenant: &tenant.name,
            members: &tenant.members,
            owners: &tenant.owners,
            default_for: &tenant.default_for,
        })
    }

    pub fn default_of(&self, user: &str) -> &str {
        if let Some(chosen) = self.lists().find(|lists| members::has(lists.default_for, user)) {
            return chosen.tenant;
        }
        match self.chain(DEFAULT).next() {
            Some(default) if self.is_closed_by_default => {
                members::only_tenant_of(user, &default.members, self.lists()).unwrap_or(DEFAULT)
            }
            _ => DEFAULT,
        }
    }

    /// The caller's default account; `None` if no user has one of their own.
    pub async fn default_of_caller(&self, client: &Client) -> Result<Option<&str>, proto::Error> {
        if self.named_users().is_empty() {
            return Ok(None);
        }
        Ok(Some(self.default_of(&shown_user(client).await?)))
    }

    /// Whether the user is a member of the account, or owns it or one above it.
    pub fn admits(&self, account: &str, user: &str) -> bool {
        let Some(tenant) = self.chain(account).next() else { return false };
        if tenant.members.is_empty() && !self.is_closed_by_default {
            return true;
        }
        members::admits(&tenant.members, user, self.lists())
            || self.chain(account).any(|above| members::has(&above.owners, user))
    }

    /// The users that any account names, sorted.
    pub fn named_users(&self) -> Vec<String> {
        let names = self.lists().flat_map(|lists| [lists.owners, lists.members, lists.default_for]).flatten();
        let users: BTreeSet<&String> = names.filter(|name| !members::is_wildcard(name)).collect();
        users.into_iter().cloned().collect()
    }

    /// The lowest value of a limit in the account and those above it.
    pub fn lowest(&self, account: &str, limit: fn(&v1::Tenant) -> Option<u32>) -> Option<u32> {
        self.chain(account).filter_map(limit).min()
    }
}
