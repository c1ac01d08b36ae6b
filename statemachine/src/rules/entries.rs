//! A rule as a flat list of keys and values, which is how the protocol carries it and the audit log shows it.

use std::fmt;

use vocabulary::rules::{self as keys, Unit};

use crate::record::*;

/// One key of one of a rule's tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub table: String,
    pub key: String,
    pub value: Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Names(Vec<String>),
    /// Outside a condition, both ends are equal.
    Number(Bounds),
}

const ATTRIBUTES: [(Attribute, &str); 6] = [
    (Attribute::User, "user"),
    (Attribute::Tenant, "tenant"),
    (Attribute::Partition, "partition"),
    (Attribute::Class, "class"),
    (Attribute::GpuType, "gpu-type"),
    (Attribute::Kind, "kind"),
];

const QUANTITIES: [(Quantity, &str); 9] = [
    (Quantity::Gpus, "gpus"),
    (Quantity::Nodes, "nodes"),
    (Quantity::Cores, "cores"),
    (Quantity::Mem, "mem"),
    (Quantity::CoresPerGpu, "cores-per-gpu"),
    (Quantity::MemPerGpu, "mem-per-gpu"),
    (Quantity::TimeLimit, "time-limit"),
    (Quantity::GpuTime, "gpu-time"),
    (Quantity::Tasks, "tasks"),
];

pub(super) const FIELDS: [(Field, &str); 6] = [
    (Field::Partition, "partition"),
    (Field::Class, "class"),
    (Field::GpuType, "gpu-type"),
    (Field::TimeLimit, "time-limit"),
    (Field::Cores, "cores"),
    (Field::Mem, "mem"),
];

const SCOPES: [(Scope, &str); 3] =
    [(Scope::PerUser, keys::PER_USER), (Scope::PerTenant, keys::PER_TENANT), (Scope::Total, keys::TOTAL)];

fn key_of<T: PartialEq>(table: &[(T, &'static str)], item: &T) -> &'static str {
    table.iter().find(|(known, _)| known == item).map_or("", |(_, key)| key)
}

pub(super) fn item_of<T: Copy>(table: &[(T, &str)], key: &str) -> Option<T> {
    table.iter().find(|(_, known)| *known == key).map(|(item, _)| *item)
}

impl Scope {
    pub fn key(self) -> &'static str {
        key_of(&SCOPES, &self)
    }
}

impl Criterion {
    pub fn key(&self) -> &'static str {
        match self {
            Self::OneOf(attribute, _) => key_of(&ATTRIBUTES, attribute),
            Self::Within(quantity, _) => key_of(&QUANTITIES, quantity),
            Self::Given(_) => keys::GIVEN,
        }
    }

    pub fn value(&self) -> Value {
        match self {
            Self::OneOf(_, names) | Self::Given(names) => Value::Names(names.clone()),
            Self::Within(_, bounds) => Value::Number(*bounds),
        }
    }

    fn parse(key: &str, value: Value) -> Option<Self> {
        match value {
            Value::Names(names) if key == keys::GIVEN => Some(Self::Given(names)),
            Value::Names(names) => Some(Self::OneOf(item_of(&ATTRIBUTES, key)?, names)),
            Value::Number(bounds) => Some(Self::Within(item_of(&QUANTITIES, key)?, bounds)),
        }
    }
}

impl DefaultValue {
    pub fn setting(&self) -> Setting {
        let number = |value: &u64| Value::Number(Bounds::exactly(*value));
        let (key, value) = match self {
            Self::Partition(name) => ("partition", Value::Names(vec![name.clone()])),
            Self::Class(name) => ("class", Value::Names(vec![name.clone()])),
            Self::GpuTypes(names) => ("gpu-type", Value::Names(names.clone())),
            Self::TimeLimitMs(ms) => ("time-limit", number(ms)),
            Self::CoresPerRank(cores) => ("cores", number(cores)),
            Self::CoresPerGpu(cores) => ("cores-per-gpu", number(cores)),
            Self::MemMibPerRank(mib) => ("mem", number(mib)),
            Self::MemMibPerCore(mib) => ("mem-per-core", number(mib)),
            Self::MemMibPerGpu(mib) => ("mem-per-gpu", number(mib)),
        };
        Setting { table: keys::DEFAULT.to_owned(), key: key.to_owned(), value }
    }

    fn parse(key: &str, value: Value) -> Option<Self> {
        match (key, value) {
            ("partition", Value::Names(names)) => Some(Self::Partition(only(names)?)),
            ("class", Value::Names(names)) => Some(Self::Class(only(names)?)),
            ("gpu-type", Value::Names(names)) => Some(Self::GpuTypes(names)),
            ("time-limit", value) => value.exact().map(Self::TimeLimitMs),
            ("cores", value) => value.exact().map(Self::CoresPerRank),
            ("cores-per-gpu", value) => value.exact().map(Self::CoresPerGpu),
            ("mem", value) => value.exact().map(Self::MemMibPerRank),
            ("mem-per-core", value) => value.exact().map(Self::MemMibPerCore),
            ("mem-per-gpu", value) => value.exact().map(Self::MemMibPerGpu),
            _ => None,
        }
    }
}

fn only(names: Vec<String>) -> Option<String> {
    let [name] = names.try_into().ok()?;
    Some(name)
}

impl Value {
    fn exact(&self) -> Option<u64> {
        match self {
            Self::Number(Bounds { least, most }) if least == most => Some(*least),
            _ => None,
        }
    }

    /// `a or b`, `at most 24`, `1 d to 7 d`.
    pub(super) fn describe(&self, unit: Unit) -> String {
        match self {
            Self::Names(names) => names.join(" or "),
            Self::Number(bounds) => keys::describe_range(unit, bounds.least, bounds.most),
        }
    }
}

impl Cap {
    /// The keys that have a limit.
    pub fn limits(&self) -> Vec<(String, u64)> {
        let Self { gpus, types, cores, mem_mib, jobs, pending } = self;
        let mut limits = Vec::new();
        limits.extend(gpus.map(|gpus| ("gpus".to_owned(), gpus)));
        limits.extend(types.iter().map(|(name, gpus)| (format!("{}.{name}", keys::TYPES), *gpus)));
        let others = [("cores", cores), ("mem", mem_mib), ("jobs", jobs), ("pending", pending)];
        limits.extend(others.into_iter().filter_map(|(key, limit)| Some((key.to_owned(), (*limit)?))));
        limits
    }

    fn set(&mut self, key: &str, limit: u64) -> Option<()> {
        match key {
            "gpus" => self.gpus = Some(limit),
            "cores" => self.cores = Some(limit),
            "mem" => self.mem_mib = Some(limit),
            "jobs" => self.jobs = Some(limit),
            "pending" => self.pending = Some(limit),
            _ => drop(self.types.insert(keys::capped_type(key)?.to_owned(), limit)),
        }
        Some(())
    }
}

impl Rule {
    pub fn settings(&self) -> Vec<Setting> {
        let of_condition = |table: &str, condition: &Condition| -> Vec<Setting> {
            let setting = |entry: &Criterion| Setting {
                table: table.to_owned(),
                key: entry.key().to_owned(),
                value: entry.value(),
            };
            condition.iter().map(setting).collect()
        };
        let mut settings = of_condition(keys::WHEN, &self.when);
        settings.extend(of_condition(keys::UNLESS, &self.unless));
        settings.extend(self.defaults.iter().map(DefaultValue::setting));
        settings.extend(of_condition(keys::REQUIRE, &self.require));
        for (scope, cap) in &self.caps {
            for (key, limit) in cap.limits() {
                let value = Value::Number(Bounds::exactly(limit));
                settings.push(Setting { table: scope.key().to_owned(), key, value });
            }
        }
        settings
    }

    /// The inverse of [`Rule::settings`], in any order. `apply` checks the values.
    pub fn from_settings(name: String, message: String, settings: Vec<Setting>) -> Result<Self, String> {
        let mut rule = Self { name, message, ..Self::default() };
        let mut seen = std::collections::BTreeSet::new();
        for Setting { table, key, value } in settings {
            let path = crate::text::clip(&format!("{table}.{key}"));
            if !seen.insert(path.clone()) {
                return Err(format!("{path} is set twice"));
            }
            if rule.set(&table, &key, value).is_none() {
                return Err(format!("{path} is no key of a rule, or cannot have this value"));
            }
        }
        for condition in [&mut rule.when, &mut rule.unless, &mut rule.require] {
            condition.sort_unstable();
        }
        rule.defaults.sort_unstable();
        Ok(rule)
    }

    fn set(&mut self, table: &str, key: &str, value: Value) -> Option<()> {
        match table {
            keys::WHEN => self.when.push(Criterion::parse(key, value)?),
            keys::UNLESS => self.unless.push(Criterion::parse(key, value)?),
            keys::REQUIRE => self.require.push(Criterion::parse(key, value)?),
            keys::DEFAULT => self.defaults.push(DefaultValue::parse(key, value)?),
            _ => self.caps.entry(item_of(&SCOPES, table)?).or_default().set(key, value.exact()?)?,
        }
        Some(())
    }

    pub(super) fn with_message(&self, text: String) -> String {
        if self.message.is_empty() { text } else { format!("{text}. {}", self.message) }
    }
}

/// `when class debug; require time-limit at most 30 min`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Setting { table, key, value }: Setting| {
            let unit = keys::unit_of(&table, &key).unwrap_or(Unit::Count);
            format!("{table} {key} {}", value.describe(unit))
        };
        let mut parts: Vec<String> = self.settings().into_iter().map(describe).collect();
        if !self.message.is_empty() {
            parts.push(format!("{} {:?}", keys::MESSAGE, self.message));
        }
        f.write_str(&parts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_stores_every_key_that_a_site_file_accepts() {
        let mut settings = Vec::new();
        for table in keys::TABLES {
            for (key, unit) in keys::keys_of(table) {
                let key = if *key == keys::TYPES { "types.h100" } else { key };
                let value = match unit {
                    Unit::Names => Value::Names(vec!["a".to_owned()]),
                    _ => Value::Number(Bounds::exactly(settings.len() as u64)),
                };
                settings.push(Setting { table: table.to_owned(), key: key.to_owned(), value });
            }
        }
        let reversed = settings.iter().rev().cloned().collect();
        assert_eq!(Rule::from_settings(String::new(), String::new(), reversed).unwrap().settings(), settings);
    }
}
