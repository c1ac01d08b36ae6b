//! Accounts as tenants, and their users as members, owners and holders of roles.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use vocabulary::members::UNLISTED;
use vocabulary::site::{ROLES, TENANTS};

use super::accounts::{Account, Accounts, DEFAULT_TENANT, ROOT};
use super::cluster::Cluster;
use super::record::{Record, effective};
use super::{names, values};

const MAX_WEIGHT: u64 = 1_000_000;
const MAX_MEMBERS: usize = 1_024;
const MAX_OWNERS: usize = 64;
/// `Fairshare=parent`, as written and as dumped.
const PARENT_SHARE: [&str; 2] = ["parent", "2147483647"];

pub(super) fn translate(accounts: &Accounts, cluster: &Cluster, site: &mut Value) {
    for account in &accounts.list[1..] {
        let mut table = json!({});
        if let Some(parent) = account.parent {
            table["parent"] = json!(accounts.list[parent].tenant);
        }
        if let Some(weight) = weight(account) {
            table["weight"] = json!(weight);
        }
        site[TENANTS][&account.tenant] = table;
        account.records.iter().for_each(|it| names::note(it.head(), TENANTS, &account.name, &account.tenant));
    }
    if accounts.list[0].tenant != DEFAULT_TENANT {
        site[TENANTS][&accounts.list[0].tenant] = json!({});
    }
    if accounts.first_record().is_some() {
        members(accounts, cluster, site);
        default_tenants(accounts, site);
        owners(accounts, site);
        roles(accounts, site);
    }
}

fn weight(account: &Account) -> Option<u64> {
    let setting = effective(&account.records, "fairshare")?;
    if setting.is(&PARENT_SHARE) {
        setting.lost("A tenant always has a share of its own. It has weight 1 among its siblings.");
        return None;
    }
    let shares = values::count(setting)?;
    match shares {
        1..=MAX_WEIGHT => setting.translated("weight of the tenant"),
        _ => setting.lost(format!("A weight is 1 to {MAX_WEIGHT}, so it has the nearest one.")),
    }
    Some(shares.clamp(1, MAX_WEIGHT))
}

/// The lines of the users whose names Ares accepts.
fn users<'a>(accounts: &Accounts<'a>) -> Vec<(usize, &'a Record)> {
    let all = accounts.associations.iter().filter_map(|it| Some((it.account, it.user?)));
    all.filter(|(_, user)| names::is_user_name(user.name())).collect()
}

fn members(accounts: &Accounts, cluster: &Cluster, site: &mut Value) {
    for user in accounts.list.iter().flat_map(|account| &account.users).filter(|it| !names::is_user_name(it.name())) {
        for setting in &user.settings {
            setting.lost("Ares does not accept this user name. Add the user under the name of their Linux account.");
        }
    }
    let mut lists = vec![BTreeSet::new(); accounts.list.len()];
    for (account, user) in users(accounts) {
        user.head().translated("members of the tenant");
        lists[account].insert(user.name());
    }
    for (index, (account, mut members)) in accounts.list.iter().zip(lists).enumerate() {
        let lost = |note: &str| account.records.iter().for_each(|record| record.head().lost(note));
        if index == 0 && !cluster.enforces_associations() {
            members.insert(UNLISTED);
        }
        if members.len() > MAX_MEMBERS {
            lost(&format!(
                "A tenant has at most {MAX_MEMBERS} members, so it has none. Split it, or admit all with *."
            ));
            members.clear();
        }
        site[TENANTS][&account.tenant]["members"] = json!(members);
    }
}

fn default_tenants(accounts: &Accounts, site: &mut Value) {
    let mut defaults = BTreeMap::new();
    for (_, user) in users(accounts) {
        let Some(setting) = user.get("defaultaccount") else { continue };
        match accounts.find(&setting.value) {
            Some(account) if *defaults.entry(user.name()).or_insert(account) == account => {
                setting.translated("default-for of the tenant");
            }
            Some(_) => setting.lost("Another line gives the user another default account, which was kept."),
            None => setting.lost("The dump has no such account. Add the user to default-for of a tenant."),
        }
    }
    let mut lists: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (user, account) in defaults {
        lists.entry(&accounts.list[account].tenant).or_default().push(user);
    }
    lists.remove(DEFAULT_TENANT);
    for (tenant, users) in lists {
        site[TENANTS][tenant]["default-for"] = json!(users);
    }
}

fn owners(accounts: &Accounts, site: &mut Value) {
    let mut lists: BTreeMap<usize, BTreeSet<&str>> = BTreeMap::new();
    for (_, user) in users(accounts) {
        let Some(setting) = user.get("coordinator") else { continue };
        for name in setting.items() {
            let Some(account) = accounts.find(name).filter(|account| *account > 0) else {
                setting.lost(format!("{name} is not a tenant. An operator in [roles] manages the jobs of all."));
                continue;
            };
            let owners = lists.entry(account).or_default();
            if owners.len() < MAX_OWNERS || owners.contains(user.name()) {
                owners.insert(user.name());
                setting.translated("owners of the tenant, who manage and read its jobs but cannot change its limits");
            } else {
                setting.lost(format!("A tenant has at most {MAX_OWNERS} owners. Replace one."));
            }
        }
    }
    for (account, owners) in lists {
        site[TENANTS][&accounts.list[account].tenant]["owners"] = json!(owners);
    }
}

fn roles(accounts: &Accounts, site: &mut Value) {
    for (_, user) in users(accounts) {
        let Some(setting) = user.get("adminlevel") else { continue };
        if user.name() == ROOT {
            setting.irrelevant("Root on a replica's host is always an admin.");
        } else if setting.is(&["administrator", "admin", "superuser", "operator"]) {
            site[ROLES][user.name()] = json!(if setting.is(&["operator"]) { "operator" } else { "admin" });
            setting.translated("[roles], which needs a secure cluster");
        }
    }
}
