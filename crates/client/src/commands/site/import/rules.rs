//! Collects the tables of `[rules]`. Everything that applies to the same jobs goes into one rule.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use vocabulary::rules::MAX_RULES;
use vocabulary::site::RULES;

use super::limits::{Bound, Limit, Quantity};
use super::record::Setting;
use super::{names, nodes};

pub(super) type Names<'a> = BTreeSet<&'a str>;

/// The jobs that a rule matches.
#[derive(Clone)]
pub(super) struct Scope {
    /// What the rule is named after.
    title: String,
    when: Value,
    unless: Value,
}

/// A single name needs no list.
pub(super) fn name_or_list(names: &Names) -> Value {
    if names.len() == 1 { json!(names.first()) } else { json!(names) }
}

impl Scope {
    pub fn all() -> Self {
        Self { title: "all".to_owned(), when: Value::Null, unless: Value::Null }
    }

    /// Narrows it to the jobs that have one of these names for `key`.
    pub fn only<'n>(mut self, key: &str, names: impl IntoIterator<Item = &'n str>) -> Self {
        self.when[key] = name_or_list(&names.into_iter().collect());
        self.title = match self.when[key].as_str() {
            Some(name) => format!("{key}-{name}"),
            None => format!("{key}s"),
        };
        self
    }

    pub fn only_gpu_jobs(mut self) -> Self {
        self.when["gpus"] = json!("1..");
        self.title += "-gpus";
        self
    }

    /// As in Slurm, a job that names no type is not one of them.
    fn only_gpu_type(mut self, gpu_type: &str) -> Self {
        self.when["gpu-type"] = json!(gpu_type);
        self.when["given"] = json!(["gpu-type"]);
        self.title += &format!("-{gpu_type}");
        self
    }

    /// Leaves out the jobs that have one of the `exempt` names for `key`, out of the `possible` ones. `None` if no job
    /// remains.
    pub fn except(mut self, key: &str, exempt: &Names, possible: &Names) -> Option<Self> {
        let (exempt, remaining): (Names, Names) = possible.iter().partition(|name| exempt.contains(*name));
        if exempt.is_empty() {
            return Some(self);
        }
        if remaining.is_empty() {
            return None;
        }
        // A job escapes only if all entries of `unless` hold, so a second exception must list what remains.
        if self.unless.is_null() {
            self.unless[key] = name_or_list(&exempt);
        } else {
            self.when[key] = name_or_list(&remaining);
        }
        Some(self)
    }

    /// A tenant's own jobs, without those of its subtenants.
    pub fn of_tenant_alone(tenant: &str, subtenants: &Names) -> Self {
        let mut scope = Self::all().only("tenant", [tenant]);
        if !subtenants.is_empty() {
            scope.unless["tenant"] = name_or_list(subtenants);
        }
        scope
    }
}

struct Rule {
    scope: Scope,
    limits: BTreeMap<Limit, u64>,
    /// Its other keys.
    table: Value,
}

#[derive(Default)]
pub(super) struct Rules(Vec<Rule>);

impl Rules {
    /// Notes on the `origins` that they became `result`, or that there is no room for their rule.
    fn find_or_add(&mut self, scope: &Scope, origins: &[&Setting], result: &str) -> Option<&mut Rule> {
        let found = self.0.iter().position(|rule| rule.scope.when == scope.when && rule.scope.unless == scope.unless);
        let index = found.unwrap_or(self.0.len());
        if index == MAX_RULES {
            for origin in origins {
                origin.lost(format!("A site has at most {MAX_RULES} rules. Merge some, and add one for these."));
            }
            return None;
        }
        if found.is_none() {
            self.0.push(Rule { scope: scope.clone(), limits: BTreeMap::new(), table: json!({}) });
        }
        origins.iter().for_each(|origin| origin.translated(result));
        self.0.get_mut(index)
    }

    pub fn add_limit(&mut self, scope: &Scope, limit: &Limit, amount: u64, origins: &[&Setting]) {
        let mut scope = scope.clone();
        let mut limit = limit.clone();
        if let Quantity::GpusOfType(gpu_type) = &limit.quantity {
            origins.iter().for_each(|origin| nodes::check_gpu_type(gpu_type, origin));
            // Only caps count by type.
            if !limit.bound.is_cap() {
                scope = scope.only_gpu_type(&names::resource_name(gpu_type));
                limit.quantity = Quantity::Gpus;
            }
        }
        let result = format!("{} of a rule{}", limit.bound.key(), limit.quantity.remark());
        let Some(rule) = self.find_or_add(&scope, origins, &result) else { return };
        let stricter = if limit.bound == Bound::Min { u64::max } else { u64::min };
        rule.limits.entry(limit).and_modify(|other| *other = stricter(*other, amount)).or_insert(amount);
    }

    /// Sets a key of the rule's `default` or `require`.
    pub fn add_entry(&mut self, scope: &Scope, table: &str, key: &str, value: Value, origins: &[&Setting]) {
        if let Some(rule) = self.find_or_add(scope, origins, &format!("{table} of a rule")) {
            rule.table[table][key] = value;
        }
    }

    pub fn forbid(&mut self, scope: &Scope, message: &str, origins: &[&Setting]) {
        if let Some(rule) = self.find_or_add(scope, origins, "a rule that admits no job") {
            rule.limits.insert(Limit { bound: Bound::Total, quantity: Quantity::Jobs }, 0);
            rule.table["message"] = json!(message);
        }
    }

    pub fn write(self, site: &mut Value) {
        let mut taken = BTreeSet::new();
        for rule in self.0 {
            let name = names::claim_unique(&names::rule_name(&rule.scope.title), &mut taken);
            site[RULES][name] = rule.into_table();
        }
    }
}

impl Rule {
    fn into_table(self) -> Value {
        let mut table = self.table;
        for (key, condition) in [("when", self.scope.when), ("unless", self.scope.unless)] {
            if !condition.is_null() {
                table[key] = condition;
            }
        }
        for (Limit { bound, quantity }, amount) in &self.limits {
            let range_end = |bound: Bound| {
                let amount = self.limits.get(&Limit { bound, quantity: quantity.clone() });
                amount.map(|amount| quantity.to_text(*amount)).unwrap_or_default()
            };
            let slot = &mut table[bound.key()][quantity.key()];
            if !bound.is_cap() {
                *slot = json!(format!("{}..{}", range_end(Bound::Min), range_end(Bound::Max)));
            } else if let Quantity::GpusOfType(gpu_type) = quantity {
                slot[names::resource_name(gpu_type)] = json!(amount);
            } else {
                *slot = quantity.to_value(*amount);
            }
        }
        table
    }
}
