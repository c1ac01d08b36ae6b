//! Tenants as Slurm's accounts: who may use which, and a user's default.

use client::connect::calls::read_mode;
use client::connect::shown_user;
use proto::{Client, v1};

use super::job_view::DEFAULT;

pub struct Accounts {
    /// Parents before their children.
    pub tenants: Vec<v1::Tenant>,
    /// Of their past usage.
    pub half_life_ms: u64,
}

impl Accounts {
    pub async fn load(client: &Client) -> Result<Self, proto::Error> {
        let reply = client.list_tenants(v1::ListTenantsRequest { read: read_mode(false) }).await?;
        Ok(Self { tenants: reply.tenants, half_life_ms: reply.half_life_ms })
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

    pub fn default_of(&self, user: &str) -> &str {
        let own = self.tenants.iter().find(|tenant| tenant.default_for.iter().any(|name| name == user));
        own.map_or(DEFAULT, |tenant| &tenant.name)
    }

    /// The caller's default account; `None` if no user has one of their own.
    pub async fn default_of_caller(&self, client: &Client) -> Result<Option<&str>, proto::Error> {
        if self.tenants.iter().all(|tenant| tenant.default_for.is_empty()) {
            return Ok(None);
        }
        Ok(Some(self.default_of(&shown_user(client).await?)))
    }

    /// Whether the member lists of the account and those above it admit the user. Owners need not be members.
    pub fn admits(&self, account: &str, user: &str) -> bool {
        let lists = |names: &[String]| names.iter().any(|name| name == user);
        let direct_members = self.chain(account).next().and_then(|tenant| tenant.direct_members.as_ref());
        self.chain(account).any(|tenant| lists(&tenant.owners))
            || direct_members.is_none_or(|list| lists(&list.names))
                && self.chain(account).all(|tenant| tenant.members.is_empty() || lists(&tenant.members))
    }

    /// The users that any account names, sorted.
    pub fn named_users(&self) -> Vec<String> {
        let lists = self.tenants.iter().flat_map(|tenant| [&tenant.owners, &tenant.members, &tenant.default_for]);
        let direct = self.tenants.iter().filter_map(|tenant| Some(&tenant.direct_members.as_ref()?.names));
        let users: std::collections::BTreeSet<&String> = lists.chain(direct).flatten().collect();
        users.into_iter().cloned().collect()
    }

    /// The longest time limit that the account and those above it allow; `u64::MAX` if they allow any.
    pub fn max_limit_ms(&self, account: &str) -> u64 {
        self.chain(account).map(|tenant| tenant.max_limit_ms).filter(|ms| *ms > 0).min().unwrap_or(u64::MAX)
    }

    /// The lowest value of a limit in the account and those above it.
    pub fn lowest(&self, account: &str, limit: fn(&v1::Tenant) -> Option<u32>) -> Option<u32> {
        self.chain(account).filter_map(limit).min()
    }
}
