//! Replaces the names that Ares does not accept.

use std::collections::{BTreeMap, BTreeSet};

use super::record::Setting;

const MAX_NAME_BYTES: usize = 64;
/// Leaves room for a suffix that makes a name unique.
const MAX_STEM_BYTES: usize = 56;

/// For a tenant, priority class or partition.
pub(super) fn object_name(name: &str) -> String {
    let replace = |c: char| if c.is_ascii_alphanumeric() || "._-@".contains(c) { c } else { '-' };
    let length = if name.len() > MAX_NAME_BYTES { MAX_STEM_BYTES } else { MAX_NAME_BYTES };
    if name.is_empty() { "unnamed".to_owned() } else { name.chars().map(replace).take(length).collect() }
}

/// For a license, device or GPU type.
pub(super) fn resource_name(name: &str) -> String {
    object_name(name).to_ascii_lowercase().replace('@', "-")
}

pub(super) fn rule_name(title: &str) -> String {
    object_name(title).replace('@', "-")
}

/// A leading sign would edit a list of users instead of replacing it.
pub(super) fn is_user_name(name: &str) -> bool {
    let is_plain = name.chars().all(|c| !c.is_control() && !c.is_whitespace() && c != ',');
    is_plain && name.len() <= MAX_NAME_BYTES && !name.starts_with(['+', '-', '@'])
}

/// A distinct name in Ares for each name in Slurm. Those that Ares accepts are kept.
pub(super) fn assign(names: &[&str], convert: fn(&str) -> String) -> BTreeMap<String, String> {
    let mut taken: BTreeSet<String> =
        names.iter().filter(|name| convert(name) == **name).map(|&it| it.into()).collect();
    let mut assigned = BTreeMap::new();
    for &name in names {
        if assigned.contains_key(name) {
            continue;
        }
        let converted = convert(name);
        let unique = if converted == name { converted } else { claim_unique(&converted, &mut taken) };
        assigned.insert(name.to_owned(), unique);
    }
    assigned
}

/// The name, with a number if it is taken.
pub(super) fn claim_unique(name: &str, taken: &mut BTreeSet<String>) -> String {
    let mut candidate = name.to_owned();
    let mut number = 1;
    while !taken.insert(candidate.clone()) {
        number += 1;
        candidate = format!("{name:.MAX_STEM_BYTES$}-{number}");
    }
    candidate
}

/// Notes that `setting` defines an object in `section`, and whether its name changed.
pub(super) fn note(setting: &Setting, section: &str, slurm_name: &str, name: &str) {
    if slurm_name == name {
        setting.translated(format!("[{section}]"));
    } else {
        setting.lost(format!("Ares does not accept the name {slurm_name:?}. Scripts must use {name} instead."));
    }
}
