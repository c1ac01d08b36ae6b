//! The limits of accounts and users, as limits of tenants and as rules.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use vocabulary::site::TENANTS;

use super::accounts::{Account, Accounts, Association};
use super::cluster::Cluster;
use super::limits::{self, Bound, Limit, Limits, Quantity};
use super::qos_limits::QosLimits;
use super::record::{Setting, effective};
use super::rules::{Names, Rules, Scope};
use super::{names, nodes, values};
use crate::commands::policies::warnings::without_size;

const MAX_BUDGET_HOURS: u64 = 1_000_000_000;

struct AccountLimits<'a> {
    accounts: &'a Accounts<'a>,
    qos: &'a QosLimits<'a>,
    /// For each association.
    limits: Vec<Limits<'a>>,
    /// For each account, its associations and those of its subtenants.
    subtrees: Vec<Vec<usize>>,
}

pub(super) fn translate(accounts: &Accounts, qos: &QosLimits, cluster: &Cluster, rules: &mut Rules, site: &mut Value) {
    for account in &accounts.list[1..] {
        budget(account, cluster, &mut site[TENANTS][&account.tenant]);
    }
    let mut subtrees = vec![Vec::new(); accounts.list.len()];
    for (index, association) in accounts.associations.iter().enumerate() {
        accounts.ancestry(association.account).for_each(|above| subtrees[above].push(index));
    }
    let limits = accounts.associations.iter().map(limits_of_association).collect();
    let all = AccountLimits { accounts, qos, limits, subtrees };
    all.limit_groups(rules, site);
    for limit in all.limits.iter().flat_map(Limits::keys).collect::<BTreeSet<_>>() {
        all.limit_users(limit, rules);
    }
}

/// A user inherits every limit except those on a group's total.
fn limits_of_association<'a>(association: &Association<'a>) -> Limits<'a> {
    let mut limits = limits::read(&association.layers);
    limits.retain(|limit, _| limit.bound != Bound::Total);
    limits.extend(limits::read(association.user.as_slice()));
    limits
}

/// A budget renews each month, so a limit for another period is left to the operator.
fn budget(account: &Account, cluster: &Cluster, table: &mut Value) {
    let Some(setting) = effective(&account.records, "grptresmins/gres/gpu") else { return };
    let Some(minutes) = values::large_count(setting) else { return };
    let hours = minutes.div_ceil(60).min(MAX_BUDGET_HOURS);
    if cluster.get("priorityusageresetperiod").is_some_and(|period| period.is(&["monthly"])) {
        table["budget"] = json!(hours);
        setting.translated("budget of the tenant, in GPU hours per month");
    } else {
        setting.lost(format!(
            "Slurm did not reset these {hours} GPU hours monthly. Set the tenant's budget to a month's part of them."
        ));
    }
}

/// Returns whether tenants have a key for this total.
fn set_tenant_limit(quantity: &Quantity, amount: u64, setting: &Setting, table: &mut Value) -> bool {
    let key = match quantity {
        Quantity::Gpus => "limit-gpus",
        // Only a rule can cap one size of a type.
        Quantity::GpusOfType(name) if without_size(&names::resource_name(name)) != names::resource_name(name) => {
            return false;
        }
        Quantity::GpusOfType(_) => "limit-types",
        Quantity::Cores => "limit-cores",
        Quantity::Mem => "limit-mem",
        Quantity::Pending => "max-pending",
        _ => return false,
    };
    if let Quantity::GpusOfType(gpu_type) = quantity {
        table[key][names::resource_name(gpu_type)] = json!(amount);
        nodes::check_gpu_type(gpu_type, setting);
    } else {
        table[key] = quantity.to_value(amount);
    }
    setting.translated(format!("{key} of the tenant{}", quantity.remark()));
    true
}

impl<'a> AccountLimits<'a> {
    fn usable_qos(&self, associations: &[usize]) -> Names<'a> {
        associations.iter().flat_map(|index| &self.accounts.associations[*index].qos).map(String::as_str).collect()
    }

    fn scope_of_tenants(&self, accounts: &[usize]) -> Scope {
        Scope::all().only("tenant", accounts.iter().map(|index| self.accounts.list[*index].tenant.as_str()))
    }

    fn associations_within(&self, accounts: &[usize]) -> Vec<usize> {
        accounts.iter().flat_map(|account| &self.subtrees[*account]).copied().collect()
    }

    /// The totals of accounts. A tenant's own keys have no exceptions, so one that a QOS overrides needs a rule.
    fn limit_groups(&self, rules: &mut Rules, site: &mut Value) {
        let mut leaves: BTreeMap<(Limit, u64), Vec<(usize, &Setting)>> = BTreeMap::new();
        for (index, account) in self.accounts.list.iter().enumerate() {
            let is_root = index == 0;
            let associations =
                if is_root { Vec::from_iter(0..self.limits.len()) } else { self.subtrees[index].clone() };
            let usable = self.usable_qos(&associations);
            for (limit, (amount, setting)) in limits::read(&account.records) {
                if limit.bound != Bound::Total {
                    continue;
                }
                if !is_root
                    && !self.qos.may_override(&limit, &usable)
                    && set_tenant_limit(&limit.quantity, amount, setting, &mut site[TENANTS][&account.tenant])
                {
                    continue;
                }
                if !is_root && account.children.is_empty() {
                    leaves.entry((limit, amount)).or_default().push((index, setting));
                    continue;
                }
                let scope = if is_root { Scope::all() } else { self.scope_of_tenants(&[index]) };
                if let Some(scope) = self.qos.narrow(scope, &limit, &usable, None) {
                    rules.add_limit(&scope, &limit, amount, &[setting]);
                }
            }
        }
        // A site can have more accounts than rules. `per-tenant` serves all that have no subtenants to count.
        for ((limit, amount), members) in leaves {
            let (tenants, settings): (Vec<usize>, Vec<&Setting>) = members.into_iter().unzip();
            let usable = self.usable_qos(&self.associations_within(&tenants));
            if let Some(scope) = self.qos.narrow(self.scope_of_tenants(&tenants), &limit, &usable, None) {
                rules.add_limit(&scope, &limit.with_bound(Bound::PerTenant), amount, &settings);
            }
        }
    }

    fn amount_of(&self, association: usize, limit: &Limit) -> Option<u64> {
        self.limits[association].get(limit).map(|(amount, _)| *amount)
    }

    fn is_uniform(&self, associations: &[usize], limit: &Limit) -> bool {
        associations.windows(2).all(|pair| self.amount_of(pair[0], limit) == self.amount_of(pair[1], limit))
    }

    /// The largest subtrees in which all users have the same amount share a rule.
    fn limit_users(&self, limit: &Limit, rules: &mut Rules) {
        let everyone = Vec::from_iter(0..self.limits.len());
        if self.is_uniform(&everyone, limit) {
            return self.add_rule(Scope::all(), limit, &everyone, None, rules);
        }
        let list = &self.accounts.list;
        let is_uniform: Vec<bool> = self.subtrees.iter().map(|subtree| self.is_uniform(subtree, limit)).collect();
        let mut by_amount: BTreeMap<Option<u64>, Vec<usize>> = BTreeMap::new();
        for (index, account) in list.iter().enumerate() {
            if is_uniform[index] && account.parent.is_none_or(|parent| !is_uniform[parent]) {
                let amount = self.subtrees[index].first().and_then(|first| self.amount_of(*first, limit));
                by_amount.entry(amount).or_default().push(index);
            }
        }
        for tenants in by_amount.values() {
            self.add_rule(self.scope_of_tenants(tenants), limit, &self.associations_within(tenants), None, rules);
        }
        for account in (0..list.len()).filter(|account| !is_uniform[*account]) {
            self.limit_own_users(account, limit, rules);
        }
    }

    /// One rule for the users who only inherit the limit, and one for each amount among the others.
    fn limit_own_users(&self, account: usize, limit: &Limit, rules: &mut Rules) {
        let all = &self.accounts.associations;
        let own: Vec<usize> = self.subtrees[account].iter().copied().filter(|it| all[*it].account == account).collect();
        let users_of = |indexes: &[usize]| -> Names { indexes.iter().filter_map(|it| all[*it].user_name()).collect() };
        let sets_limit = |index: &usize| limits::read(all[*index].user.as_slice()).contains_key(limit);
        let special = users_of(&Vec::from_iter(own.iter().copied().filter(sets_limit)));
        let mut inheriting = Vec::new();
        let mut groups: BTreeMap<(Option<u64>, Option<&str>), Vec<usize>> = BTreeMap::new();
        for &index in &own {
            if all[index].user_name().is_some_and(|name| special.contains(name)) {
                groups.entry((self.amount_of(index, limit), all[index].partition())).or_default().push(index);
            } else if !sets_limit(&index) {
                inheriting.push(index);
            }
        }
        let scope = self.accounts.scope_of_own_jobs(account);
        if let Some(scope) = scope.clone().except("user", &special, &users_of(&own)) {
            self.add_rule(scope, limit, &inheriting, None, rules);
        }
        for ((_, partition), members) in groups {
            self.add_rule(scope.clone().only("user", users_of(&members)), limit, &members, partition, rules);
        }
    }

    /// The associations all have the same amount, or none.
    fn add_rule(&self, scope: Scope, limit: &Limit, members: &[usize], partition: Option<&str>, rules: &mut Rules) {
        let Some(amount) = members.first().and_then(|first| self.amount_of(*first, limit)) else { return };
        let Some(scope) = self.qos.narrow(scope, limit, &self.usable_qos(members), partition) else { return };
        let settings: Vec<&Setting> = members.iter().map(|index| self.limits[*index][limit].1).collect();
        // The group of a user's line is that user.
        let limit = if limit.bound == Bound::Total { limit.with_bound(Bound::PerUser) } else { limit.clone() };
        rules.add_limit(&scope, &limit, amount, &settings);
        if limit.bound != Bound::PerUser {
            return;
        }
        let mut first_accounts = BTreeMap::new();
        for (index, setting) in members.iter().zip(settings) {
            let association = &self.accounts.associations[*index];
            if let Some(user) = association.user_name()
                && *first_accounts.entry(user).or_insert(association.account) != association.account
            {
                setting.lost(
                    "Slurm allowed a user this much in each account. The rule counts the user's jobs in all its \
                     tenants together. To count them apart, copy it for each tenant.",
                );
            }
        }
    }
}
