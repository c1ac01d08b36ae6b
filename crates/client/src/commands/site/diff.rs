//! Compares two configurations.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use vocabulary::site::{PARTITIONS, PRIORITIES};

use super::export::Object;
use crate::config::format_value;
use crate::output::{self, Format};

/// A side on which the object does not exist is null.
#[derive(Default)]
pub(super) struct Change {
    section: &'static str,
    before: Value,
    after: Value,
}

/// By the objects' paths.
pub(super) fn changes(before: &[Object], after: &[Object]) -> BTreeMap<String, Change> {
    let mut changes: BTreeMap<String, Change> = BTreeMap::new();
    for object in before {
        changes.entry(object.path()).or_default().before = object.value.clone();
    }
    for object in after {
        let change = changes.entry(object.path()).or_default();
        (change.section, change.after) = (object.section, object.value.clone());
    }
    changes.retain(|_, change| change.before != change.after);
    changes
}

pub(super) fn print(changes: &BTreeMap<String, Change>, format: Format) {
    let documents = changes.iter().map(|(path, it)| json!({ "object": path, "before": it.before, "after": it.after }));
    match format {
        Format::Json => output::json(&documents.collect::<Value>()),
        Format::Jsonl => documents.for_each(output::data_line),
        Format::Name => changes.keys().for_each(output::data_line),
        Format::Table => changes.iter().for_each(|(path, change)| output::data(&change.text(path))),
    }
    for (path, _) in changes.iter().filter(|(_, change)| change.opens_to_all_tenants()) {
        eprintln!("WARNING: without tenants, {path} is open to all tenants.");
    }
}

impl Change {
    /// Only partitions and classes that neither preempt nor go before other tenants need no list.
    fn opens_to_all_tenants(&self) -> bool {
        let Self { section, before, after } = self;
        let goes_first = !after["across-tenants"].is_null() && after["value"].as_i64() > Some(0);
        let is_harmless = after["preempts"].is_null() && !goes_first;
        let needs_no_list = *section == PARTITIONS || (*section == PRIORITIES && is_harmless);
        needs_no_list && after.is_object() && !before["tenants"].is_null() && after["tenants"].is_null()
    }

    pub(super) fn text(&self, path: &str) -> String {
        let Self { before, after, .. } = self;
        if !before.is_object() && !after.is_object() {
            return lines(path, before, after);
        }
        let mark = match (before, after) {
            (Value::Null, _) => '+',
            (_, Value::Null) => '-',
            _ => ' ',
        };
        let keys: BTreeSet<&String> =
            [before, after].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys()).collect();
        let mut text = format!("{mark} [{path}]\n");
        text.extend(keys.into_iter().map(|key| lines(&format!("  {key}"), &before[key], &after[key])));
        text
    }
}

fn lines(key: &str, before: &Value, after: &Value) -> String {
    let sides = [('-', before), ('+', after)].into_iter().filter(|(_, value)| before != after && !value.is_null());
    sides.map(|(mark, value)| format!("{mark} {key} = {}\n", format_value(value))).collect()
}
