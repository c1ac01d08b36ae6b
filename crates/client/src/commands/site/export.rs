//! Formats a cluster's configuration in the syntax of the site file. Tenants and the policy have tables of their
//! settings. Other requests are destructured exhaustively, so that a new setting cannot be left out.

use api_model::view::{non_empty, spelled};
use proto::v1;
use serde_json::{Map, Value, json};
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, ROLES, RULES, TENANTS};

use crate::commands::policies::{object_key, settings};
use crate::config::{format_key, format_value};
use crate::job_sources::directives::ADDED;

pub(super) struct Object {
    pub section: &'static str,
    pub name: String,
    /// A table, or a license's count or a user's role.
    pub value: Value,
}

impl Object {
    pub fn path(&self) -> String {
        object_key::path(self.section, &self.name)
    }
}

/// In file order.
pub(super) fn objects(site: v1::Site) -> Vec<Object> {
    let v1::Site { policy, job_defaults, tenants, priorities, partitions, licenses, mut roles, rules } = site;
    let mut objects = Vec::new();
    let mut add = |section: &'static str, values: Map<String, Value>| {
        objects.extend(values.into_iter().map(|(name, value)| Object { section, name, value }));
    };
    add(ROLES, roles.remove("").into_iter().map(|role| (String::new(), json!(role))).collect());
    add(POLICY, policy.into_iter().map(|policy| (String::new(), settings::export(&policy))).collect());
    add(DEFAULTS, job_defaults.iter().map(|defaults| (String::new(), defaults_table(&defaults.flags))).collect());
    add(TENANTS, tenants.iter().map(|tenant| (tenant.name.clone(), settings::export(tenant))).collect());
    add(PRIORITIES, priorities.into_iter().map(priority_table).collect());
    add(PARTITIONS, partitions.into_iter().map(partition_table).collect());
    let rules = rules.unwrap_or_default().rules;
    add(RULES, rules.iter().map(|rule| (rule.name.clone(), api_model::view::rule_table(rule).into())).collect());
    add(LICENSES, licenses.into_iter().map(|(name, count)| (name, json!(count))).collect());
    add(ROLES, roles.into_iter().map(|(name, role)| (name, json!(role))).collect());
    objects
}

pub(super) fn to_toml(objects: &[Object]) -> String {
    let line = |key: &str, value: &Value| format!("{} = {}\n", format_key(key), format_value(value));
    let (mut text, mut open_section) = (String::new(), "");
    for object in objects {
        match &object.value {
            Value::Object(table) => {
                text += &format!("\n[{}]\n", object.path());
                text.extend(table.iter().map(|(key, value)| line(key, value)));
            }
            value if object.name.is_empty() => text += &line(&object.path(), value),
            value => {
                if std::mem::replace(&mut open_section, object.section) != object.section {
                    text += &format!("\n[{}]\n", object.section);
                }
                text += &line(&object.name, value);
            }
        }
    }
    text.trim_start().to_owned()
}

pub(super) fn to_json(objects: &[Object]) -> Value {
    let mut document = json!({});
    for object in objects {
        match object.name.as_str() {
            "" => document[object.path()] = object.value.clone(),
            name => document[object.section][name] = object.value.clone(),
        }
    }
    document
}

/// Omits nulls.
fn table(rows: &[(&str, Value)]) -> Value {
    rows.iter().filter(|(_, value)| !value.is_null()).cloned().collect()
}

fn priority_table(class: v1::Priority) -> (String, Value) {
    let v1::Priority { name, value, tenants, preempts, preemptible, across_tenants } = class;
    let rows = [
        ("value", json!(value)),
        ("tenants", json!((!tenants.is_empty()).then_some(tenants))),
        ("preempts", json!(preempts.then_some(true))),
        ("preemptible", json!(preemptible.then_some(true))),
        ("across-tenants", json!(across_tenants.then_some(true))),
    ];
    (name, table(&rows))
}

fn partition_table(partition: v1::Partition) -> (String, Value) {
    let v1::Partition { name, constraint, default_limit_ms, max_limit_ms, is_default, nodes: _, tenants, owners } =
        partition;
    let rows = [
        ("constraint", json!(non_empty(&constraint))),
        ("default-limit", json!(unless_zero(default_limit_ms))),
        ("max-limit", json!(unless_zero(max_limit_ms))),
        ("default", json!(is_default.then_some(true))),
        ("tenants", json!((!tenants.is_empty()).then_some(tenants))),
        ("owners", json!((!owners.is_empty()).then_some(owners))),
    ];
    (name, table(&rows))
}

fn unless_zero(ms: u64) -> Option<String> {
    (ms > 0).then(|| spelled(ms))
}

fn defaults_table(flags: &[String]) -> Value {
    let mut table = json!({});
    for (key, text) in flags.iter().filter_map(|flag| flag.strip_prefix("--")?.split_once('=')) {
        if ADDED.contains(&key) {
            let (name, value) = text.split_once('=').unwrap_or((text, ""));
            table[key][name] = json!(value);
            continue;
        }
        let number = text.parse::<serde_json::Number>().ok().filter(|number| number.to_string() == text);
        let value = number.map_or_else(|| json!(text), Value::Number);
        match &mut table[key] {
            Value::Array(values) => values.push(value),
            slot @ Value::Null => *slot = value,
            slot => *slot = Value::Array(vec![slot.take(), value]),
        }
    }
    table
}
