//! A site's rules: as the site file has them, and in words.

use std::collections::BTreeMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value, json};
use vocabulary::rules::{
    DEFAULT, GIVEN, MESSAGE, REQUIRE, TOTAL, TYPES, UNLESS, Unit, WHEN, capped_type, describe_range, unit_of,
};

use super::{non_empty, spelled};

/// A rule that can match the caller's jobs.
#[derive(Serialize, JsonSchema)]
pub struct Rule {
    /// For a tenant's or a partition's settings, its name; empty for the site's defaults.
    pub name: String,
    /// RULE, or the setting that stands for one: TENANT, PARTITION or SITE.
    pub source: String,
    /// Its table in the site file.
    pub settings: Map<String, Value>,
    /// What the caller's jobs share with others under each of its caps.
    pub usage: Vec<CapUsage>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct CapUsage {
    /// per-user, per-tenant or total.
    pub cap: String,
    /// gpus, types.NAME, cores, mem (in MiB), jobs or pending.
    pub key: String,
    /// For per-tenant.
    pub tenant: Option<String>,
    pub used: f64,
    pub limit: u64,
}

/// A value that the job's user left open.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct GivenDefault {
    /// As in a rule's `default`.
    pub key: String,
    pub value: Value,
    /// Such as `rule debug` or `tenant vision`.
    pub source: String,
}

impl Rule {
    pub fn new(binding: &v1::BindingRule) -> Self {
        let rule = binding.rule.clone().unwrap_or_default();
        let usage = |usage: &v1::CapUsage| CapUsage {
            cap: usage.table.clone(),
            key: usage.key.clone(),
            tenant: non_empty(&usage.tenant),
            used: usage.used,
            limit: usage.limit,
        };
        Self {
            source: binding.source.clone(),
            settings: rule_table(&rule),
            usage: binding.usage.iter().map(usage).collect(),
            name: rule.name,
        }
    }
}

impl GivenDefault {
    pub(super) fn new(given: &v1::GivenDefault) -> Self {
        let setting = given.setting.clone().unwrap_or_default();
        Self { value: file_value(&setting), key: setting.key, source: given.source.clone() }
    }
}

/// The rule's table in the site file.
pub fn rule_table(rule: &v1::Rule) -> Map<String, Value> {
    let mut table = Map::new();
    for setting in &rule.settings {
        let inner = table.entry(setting.table.as_str()).or_insert_with(|| json!({}));
        match capped_type(&setting.key) {
            Some(gpu_type) => inner[TYPES][gpu_type] = file_value(setting),
            None => inner[&setting.key] = file_value(setting),
        }
    }
    if !rule.message.is_empty() {
        table.insert(MESSAGE.to_owned(), json!(rule.message));
    }
    table
}

fn unit(setting: &v1::RuleSetting) -> Unit {
    unit_of(&setting.table, &setting.key).unwrap_or(Unit::Count)
}

fn file_value(setting: &v1::RuleSetting) -> Value {
    let Some(v1::NumberRange { least, most }) = setting.range else {
        return match setting.names.as_slice() {
            [only] if setting.key != GIVEN => json!(only),
            names => json!(names),
        };
    };
    let unit = unit(setting);
    let spell = |number: u64| match unit {
        Unit::Milliseconds => spelled(number),
        Unit::Mebibytes if number.is_multiple_of(1_024) => format!("{}GiB", number / 1_024),
        Unit::Mebibytes => format!("{number}MiB"),
        Unit::Names | Unit::Count => number.to_string(),
    };
    match most {
        Some(most) if most == least && unit == Unit::Count => json!(most),
        Some(most) if most == least => json!(spell(most)),
        Some(most) if least == 0 => json!(format!("..{}", spell(most))),
        Some(most) => json!(format!("{}..{}", spell(least), spell(most))),
        None => json!(format!("{}..", spell(least))),
    }
}

/// `time-limit at most 2 h`.
fn describe_setting(setting: &v1::RuleSetting) -> String {
    match setting.range {
        Some(range) => {
            format!("{} {}", setting.key, describe_range(unit(setting), range.least, range.most.unwrap_or(u64::MAX)))
        }
        None if setting.key == GIVEN => format!("a stated {}", setting.names.join(" and ")),
        None => format!("{} {}", setting.key, setting.names.join(" or ")),
    }
}

/// `time-limit 4 h from rule all`, for each default.
pub fn describe_defaults(job: &v1::Job) -> String {
    let describe = |given: &v1::GivenDefault| {
        format!("{} from {}", given.setting.as_ref().map(describe_setting).unwrap_or_default(), given.source)
    };
    job.defaults.iter().map(describe).collect::<Vec<_>>().join("; ")
}

/// `4 GPUs, for its share of the cores or memory`; empty for a job that blocks none.
pub fn describe_charge(job: &v1::Job) -> String {
    if job.charged_gpu_milli == 0 {
        return String::new();
    }
    format!("{} GPUs, for its share of the cores or memory", job.charged_gpu_milli as f64 / 1_000.0)
}

/// `share`, `tenant vision`.
pub fn rule_title(binding: &v1::BindingRule) -> String {
    let name = binding.rule.as_ref().map_or("", |rule| rule.name.as_str());
    match binding.source.as_str() {
        "RULE" => name.to_owned(),
        "SITE" => "site defaults".to_owned(),
        other => format!("{} {name}", other.to_lowercase()),
    }
}

/// The rule in words, as labelled lines.
pub fn rule_lines(binding: &v1::BindingRule) -> Vec<(String, String)> {
    let rule = binding.rule.clone().unwrap_or_default();
    let mut lines = Vec::new();
    for (table, label) in [(WHEN, "for"), (UNLESS, "except"), (DEFAULT, "default"), (REQUIRE, "requires")] {
        let settings: Vec<String> = rule.settings.iter().filter(|it| it.table == table).map(describe_setting).collect();
        // The title of a tenant's or a partition's settings says whom they bind.
        if !settings.is_empty() && (table != WHEN || binding.source == "RULE") {
            lines.push((label.to_owned(), settings.join(", ")));
        }
    }
    let mut by_holder: BTreeMap<(bool, String), Vec<String>> = BTreeMap::new();
    for usage in &binding.usage {
        let label = match usage.table.as_str() {
            TOTAL => "all users".to_owned(),
            _ if usage.tenant.is_empty() => "you".to_owned(),
            _ => format!("tenant {}", usage.tenant),
        };
        by_holder.entry((label != "you", label)).or_default().push(describe_usage(usage));
    }
    lines.extend(by_holder.into_iter().map(|((_, label), usage)| (label, usage.join(", "))));
    if !rule.message.is_empty() {
        lines.push(("note".to_owned(), rule.message));
    }
    lines
}

/// `12 of 16 GPUs`.
fn describe_usage(v1::CapUsage { key, used, limit, .. }: &v1::CapUsage) -> String {
    let what = match key.as_str() {
        "mem" => return format!("{} of {}", vocabulary::text::memory(*used as u64), vocabulary::text::memory(*limit)),
        "gpus" => "GPUs".to_owned(),
        "jobs" => "running jobs".to_owned(),
        "pending" => "waiting jobs".to_owned(),
        other => capped_type(other).map_or(other.to_owned(), |gpu_type| format!("{gpu_type} GPUs")),
    };
    format!("{used} of {limit} {what}")
}
