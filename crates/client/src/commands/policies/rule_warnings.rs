//! Warns about rules that are valid, but probably do not do what their author means.

use std::collections::BTreeSet;

use proto::v1;
use vocabulary::rules::{DEFAULT, REQUIRE, UNLESS, WHEN, capped_type, is_cap};
use vocabulary::site::{PRIORITIES, RULES};

use super::object_key::path;

pub(super) fn rules_of(site: &v1::Site) -> &[v1::Rule] {
    site.rules.as_ref().map_or(&[], |list| &list.rules)
}

fn settings<'a>(rule: &'a v1::Rule, table: &'a str) -> impl Iterator<Item = &'a v1::RuleSetting> {
    rule.settings.iter().filter(move |setting| setting.table == table)
}

fn find<'a>(rule: &'a v1::Rule, table: &'a str, key: &str) -> Option<&'a v1::RuleSetting> {
    settings(rule, table).find(|setting| setting.key == key)
}

/// The names that the site's rules list under this key.
pub(super) fn names<'a>(site: &'a v1::Site, key: &'a str) -> impl Iterator<Item = &'a String> {
    rules_of(site).iter().flat_map(|rule| &rule.settings).filter(move |it| it.key == key).flat_map(|it| &it.names)
}

pub(super) fn capped_types(site: &v1::Site) -> BTreeSet<String> {
    let settings = rules_of(site).iter().flat_map(|rule| &rule.settings);
    settings.filter_map(|setting| capped_type(&setting.key)).map(str::to_owned).collect()
}

/// Whether a rule gives the class to jobs, or requires it of them.
pub(super) fn grants_class(site: &v1::Site, class: &str) -> bool {
    let granted = rules_of(site).iter().flat_map(|rule| [DEFAULT, REQUIRE].map(|table| find(rule, table, "class")));
    granted.flatten().any(|setting| setting.names.iter().any(|name| name == class))
}

pub(super) fn collect(site: &v1::Site) -> Vec<String> {
    let rules = rules_of(site);
    let mut warnings = Vec::from_iter(site.priorities.iter().filter_map(|class| about_uncapped_tier(class, rules)));
    for (nth, first) in rules.iter().enumerate() {
        warnings.extend(rules[nth + 1..].iter().filter_map(|second| about_tie(first, second)));
    }
    warnings
}

fn about_uncapped_tier(class: &v1::Priority, rules: &[v1::Rule]) -> Option<String> {
    let lists_class = |setting: &v1::RuleSetting| setting.names.contains(&class.name);
    let caps_class = |rule: &v1::Rule| {
        rule.settings.iter().any(|setting| is_cap(&setting.table) && setting.key != "pending")
            && find(rule, WHEN, "class").is_none_or(lists_class)
            && !find(rule, UNLESS, "class").is_some_and(lists_class)
    };
    if !class.across_tenants || class.value <= 0 || rules.iter().any(caps_class) {
        return None;
    }
    let name = path(PRIORITIES, &class.name);
    Some(format!("{name} goes before other tenants, and no rule caps it: its jobs can take the whole cluster."))
}

/// Two rules that can give one job different defaults, between which only their names decide.
fn about_tie(first: &v1::Rule, second: &v1::Rule) -> Option<String> {
    let rank = |rule| {
        let has = |key| find(rule, WHEN, key).is_some();
        (settings(rule, WHEN).count(), has("partition"), has("tenant"))
    };
    if rank(first) != rank(second) || excludes(first, second) || excludes(second, first) {
        return None;
    }
    let differs = |own: &&v1::RuleSetting| find(second, DEFAULT, &own.key).is_some_and(|other| other != *own);
    let key = &settings(first, DEFAULT).find(differs)?.key;
    let winner = path(RULES, &first.name);
    let loser = path(RULES, &second.name);
    Some(format!("{winner} and {loser} can give one job different defaults for {key}; the first wins by its name."))
}

/// Whether `rule` cannot match a job that states one value for each key and matches `other`.
fn excludes(rule: &v1::Rule, other: &v1::Rule) -> bool {
    let is_apart = |own: &v1::RuleSetting| find(other, WHEN, &own.key).is_some_and(|theirs| !overlap(own, theirs));
    let covers = |own: &v1::RuleSetting| find(other, WHEN, &own.key).is_some_and(|theirs| contains(own, theirs));
    settings(rule, WHEN).any(is_apart) || settings(rule, UNLESS).next().is_some() && settings(rule, UNLESS).all(covers)
}

fn ends(range: v1::NumberRange) -> (u64, u64) {
    (range.least, range.most.unwrap_or(u64::MAX))
}

fn overlap(one: &v1::RuleSetting, other: &v1::RuleSetting) -> bool {
    match one.range.map(ends).zip(other.range.map(ends)) {
        Some(((least, most), (other_least, other_most))) => least <= other_most && other_least <= most,
        None => one.names.iter().any(|name| other.names.contains(name)),
    }
}

fn contains(outer: &v1::RuleSetting, inner: &v1::RuleSetting) -> bool {
    match outer.range.map(ends).zip(inner.range.map(ends)) {
        Some(((least, most), (inner_least, inner_most))) => least <= inner_least && inner_most <= most,
        None => inner.names.iter().all(|name| outer.names.contains(name)),
    }
}
