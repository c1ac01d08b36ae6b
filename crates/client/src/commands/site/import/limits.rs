//! The limits of accounts, users and QOS, as limits of tenants.

use std::collections::BTreeMap;

use api_model::view::spelled;
use serde_json::{Value, json};
use vocabulary::site::TENANTS;

use super::accounts::{Account, Accounts, Association};
use super::cluster::Cluster;
use super::priorities::QosTable;
use super::record::{Setting, effective};
use super::{names, nodes, values};
use crate::values::spelled_mib;

const MAX_BUDGET_HOURS: u64 = 1_000_000_000;
const UNLIMITED: u64 = u64::MAX;

/// A limit on each user or job. In Slurm, that of the job's QOS overrides the user's, which overrides the account's.
/// A user's group limit applies in addition.
struct UserLimit {
    key: &'static str,
    of_qos: &'static str,
    /// The group limit. Only on a user's line; on an account's, it limits the sum over all users.
    of_user: Option<&'static str>,
    inherited: Option<&'static str>,
    read: fn(&Setting) -> Option<u64>,
    format: fn(u64) -> Value,
}

const USER_LIMITS: [UserLimit; 4] = [
    UserLimit {
        key: "limit-gpus-per-user",
        of_qos: "maxtrespu/gres/gpu",
        of_user: Some("grptres/gres/gpu"),
        inherited: None,
        read: values::count,
        format: Value::from,
    },
    UserLimit {
        key: "limit-jobs-per-user",
        of_qos: "maxjobspu",
        of_user: Some("grpjobs"),
        inherited: Some("maxjobs"),
        read: positive_count,
        format: Value::from,
    },
    UserLimit {
        key: "max-pending-per-user",
        of_qos: "maxsubmitpu",
        of_user: Some("grpsubmit"),
        inherited: Some("maxsubmit"),
        read: positive_count,
        format: Value::from,
    },
    UserLimit {
        key: "max-limit",
        of_qos: "maxwall",
        of_user: None,
        inherited: Some("maxwall"),
        read: |setting| values::above_zero(setting, values::time_ms(setting)),
        format: |ms| json!(spelled(ms)),
    },
];

fn positive_count(setting: &Setting) -> Option<u64> {
    values::above_zero(setting, values::count(setting))
}

pub(super) fn translate(accounts: &Accounts, qos: &QosTable, cluster: &Cluster, site: &mut Value) {
    for account in &accounts.list[1..] {
        let table = &mut site[TENANTS][&account.tenant];
        group_limits(account, table);
        budget(account, cluster, table);
    }
    for limit in &USER_LIMITS {
        limit.translate(accounts, qos, site);
    }
}

fn group_limits(account: &Account, table: &mut Value) {
    for setting in account.records.iter().flat_map(|record| &record.settings) {
        if let Some(gpu_type) = setting.id.strip_prefix("grptres/gres/gpu:") {
            if let Some(count) = values::count(setting) {
                table["limit-types"][names::resource_name(gpu_type)] = json!(count);
                setting.translated("limit-types of the tenant");
                nodes::check_gpu_type(gpu_type, setting);
            }
            continue;
        }
        let (key, value) = match setting.id.as_str() {
            "grptres/gres/gpu" => ("limit-gpus", values::count(setting).map(Value::from)),
            "grptres/cpu" => ("limit-cores", values::count(setting).map(Value::from)),
            "grptres/mem" => ("limit-mem", values::memory_mib(setting).map(spelled_mib).map(Value::from)),
            "grpsubmit" => ("max-pending", positive_count(setting).map(Value::from)),
            _ => continue,
        };
        if let Some(value) = value {
            table[key] = value;
            setting.translated(describe(key));
        }
    }
}

fn describe(key: &str) -> String {
    let remark = if key.starts_with("max-pending") { ", which does not count running jobs" } else { "" };
    format!("{key} of the tenant{remark}")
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

impl UserLimit {
    /// A tenant has one value for all its users, classes and subtenants. It gets the highest, so that every job that
    /// Slurm ran still runs, and the lower ones are reported.
    fn translate(&self, accounts: &Accounts, qos: &QosTable, site: &mut Value) {
        let mut highest = vec![0; accounts.list.len()];
        let mut applied = Vec::new();
        for association in &accounts.associations {
            for setting in self.settings(association, qos) {
                let value = setting.and_then(self.read);
                for above in accounts.ancestry(association.account) {
                    highest[above] = highest[above].max(value.unwrap_or(UNLIMITED));
                }
                applied.extend(setting.zip(value).map(|(setting, value)| (association.account, setting, value)));
            }
        }
        self.report_multiplied(accounts, qos);
        for (account, value) in accounts.list.iter().zip(&highest).filter(|(_, value)| **value != UNLIMITED) {
            site[TENANTS][&account.tenant][self.key] = (self.format)(*value);
        }
        for (account, setting, value) in applied {
            if value == highest[account] {
                setting.translated(describe(self.key));
            } else {
                setting.lost(format!(
                    "A tenant has one {} for all its users, priority classes and subtenants. It got the highest, or \
                     none if one of them had none. Lower it, or move these jobs to a tenant of their own.",
                    self.key
                ));
            }
        }
    }

    /// A QOS counts a user's jobs in all accounts together, but each top-level tenant counts only its own.
    fn report_multiplied(&self, accounts: &Accounts, qos: &QosTable) {
        let mut first_tree: BTreeMap<(&str, &str), Option<usize>> = BTreeMap::new();
        for association in accounts.associations.iter().filter(|_| self.of_user.is_some()) {
            let Some(user) = association.user else { continue };
            let tree = accounts.ancestry(association.account).last();
            for name in &association.qos {
                let spans_trees = *first_tree.entry((user.name(), name)).or_insert(tree) != tree;
                if let Some(setting) = qos.get(name, self.of_qos).filter(|it| spans_trees && (self.read)(it).is_some())
                {
                    setting.lost(format!(
                        "A user of several top-level tenants gets this much in each. For one total, give those tenants \
                         a common parent with this {}.",
                        self.key
                    ));
                }
            }
        }
    }

    /// The setting that limits the association's jobs, for each QOS that it may use. Never empty.
    fn settings<'a>(&self, association: &Association<'a>, qos: &QosTable<'a>) -> Vec<Option<&'a Setting>> {
        let of_user = self.of_user.and_then(|id| association.user?.get(id));
        let inherited = self.inherited.and_then(|id| effective(&association.layers, id));
        if association.qos.is_empty() {
            return vec![self.lower(inherited, of_user)];
        }
        association.qos.iter().map(|name| self.lower(qos.get(name, self.of_qos).or(inherited), of_user)).collect()
    }

    /// Slurm enforces both, so only the lower one has an effect.
    fn lower<'a>(&self, one: Option<&'a Setting>, other: Option<&'a Setting>) -> Option<&'a Setting> {
        let (Some(one), Some(other)) = (one, other) else { return one.or(other) };
        let value = |setting: &Setting| (self.read)(setting).unwrap_or(UNLIMITED);
        let (lower, higher) = if value(one) <= value(other) { (one, other) } else { (other, one) };
        if value(higher) != UNLIMITED {
            higher.translated(format!("{}, where no lower limit applies", describe(self.key)));
        }
        Some(lower)
    }
}
