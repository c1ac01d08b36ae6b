//! QOS as priority classes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use vocabulary::members::EVERYONE;
use vocabulary::site::{PRIORITIES, TENANTS};

use super::accounts::{Accounts, Association};
use super::cluster::Cluster;
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::{names, values};

const NORMAL: &str = "normal";

/// The lines of each QOS, by its name in lower case. Newer dumps have them too.
pub(super) struct QosTable<'a>(BTreeMap<String, Vec<&'a Record>>);

impl<'a> QosTable<'a> {
    pub fn new(records: &'a [Record]) -> Self {
        let mut table: BTreeMap<String, Vec<&Record>> = BTreeMap::new();
        for record in of_kind(records, Kind::Qos) {
            table.entry(record.name().to_lowercase()).or_default().push(record);
        }
        Self(table)
    }

    pub fn get(&self, name: &str, id: &str) -> Option<&'a Setting> {
        effective(self.0.get(name)?, id)
    }

    /// The QOS that an association may use. A line's list replaces the inherited one, or edits it with `+` and `-`.
    /// Without a dump, nothing restricts them.
    pub fn allowed(&self, layers: &[&Record], has_dump: bool) -> BTreeSet<String> {
        let mut allowed = BTreeSet::from([NORMAL.to_owned()]);
        if !has_dump {
            allowed.extend(self.0.keys().cloned());
        }
        for setting in qos_lists(layers) {
            if setting.items().any(|item| !item.starts_with(['+', '-'])) {
                allowed.clear();
            }
            for item in setting.items().map(str::to_lowercase) {
                match item.strip_prefix('-') {
                    Some(name) => allowed.remove(name),
                    None => allowed.insert(item.trim_start_matches('+').to_owned()),
                };
            }
        }
        allowed
    }
}

fn qos_lists<'a>(layers: &[&'a Record]) -> impl Iterator<Item = &'a Setting> {
    layers.iter().flat_map(|record| &record.settings).filter(|setting| setting.id == "qos")
}

#[derive(Default)]
struct Class {
    name: String,
    value: u64,
    /// The accounts in which someone may use it.
    accounts: BTreeSet<usize>,
    preempts: bool,
    preemptible: bool,
}

/// By the name of the QOS.
type Classes<'a> = BTreeMap<&'a str, Class>;

pub(super) fn translate(accounts: &Accounts, qos: &QosTable, cluster: &Cluster, site: &mut Value) {
    let mut classes = usable_classes(accounts, qos);
    if cluster.preempts_by_qos() {
        preemption(qos, cluster, &mut classes);
    }
    check_access(accounts, qos, &classes);
    // Jobs without a class already count as `normal`.
    if classes.keys().all(|name| *name == NORMAL) {
        return;
    }
    for class in classes.values() {
        let mut table = json!({ "value": class.value });
        if !accounts.associations.iter().all(|it| class.admits(accounts, it.account)) {
            table["tenants"] = json!(accounts.topmost(&class.accounts));
        } else if class.preempts {
            table["tenants"] = json!([EVERYONE]);
        }
        for (key, _) in [("preempts", class.preempts), ("preemptible", class.preemptible)].iter().filter(|it| it.1) {
            table[key] = json!(true);
        }
        site[PRIORITIES][&class.name] = table;
    }
    default_classes(accounts, &classes, site);
}

impl Class {
    fn admits(&self, accounts: &Accounts, account: usize) -> bool {
        accounts.ancestry(account).any(|above| self.accounts.contains(&above))
    }
}

/// Omits a QOS that no account may use, since a class without tenants may be open to all.
fn usable_classes<'a>(accounts: &'a Accounts, qos: &QosTable) -> Classes<'a> {
    let mut classes = Classes::new();
    for association in &accounts.associations {
        for name in &association.qos {
            classes.entry(name).or_default().accounts.insert(association.account);
        }
    }
    let assigned = names::assign(&Vec::from_iter(classes.keys().copied()), names::object_name);
    for (name, class) in &mut classes {
        class.name.clone_from(&assigned[*name]);
        if let Some(setting) = qos.get(name, "priority")
            && let Some(priority) = values::count(setting)
        {
            class.value = priority.min(i32::MAX as u64);
            setting.translated("value of the priority class, which orders jobs within each tenant");
        }
    }
    for (name, records) in &qos.0 {
        for head in records.iter().map(|record| record.head()) {
            match classes.get(name.as_str()) {
                Some(class) => names::note(head, PRIORITIES, name, &class.name),
                None => {
                    head.lost("No account may use this QOS, so it has no class. Add one to [priorities] if needed.")
                }
            }
        }
    }
    classes
}

/// Slurm lists the victims of each QOS. In Ares, a class that preempts takes from every lower preemptible one.
fn preemption(qos: &QosTable, cluster: &Cluster, classes: &mut Classes) {
    let is_off = |name: &str| qos.get(name, "preemptmode").is_some_and(|mode| mode.is(&["off"]));
    let mut lists = Vec::new();
    for name in classes.keys() {
        let Some(setting) = qos.get(name, "preempt") else { continue };
        let victims = setting.items().map(str::to_lowercase);
        let victims: BTreeSet<String> = victims.filter(|it| classes.contains_key(it.as_str()) && !is_off(it)).collect();
        lists.push((*name, setting, victims));
    }
    for (name, class) in classes.iter_mut() {
        class.preempts = lists.iter().any(|(own, _, victims)| own == name && !victims.is_empty());
        class.preemptible = lists.iter().any(|(_, _, victims)| victims.contains(*name));
    }
    for (name, setting, victims) in lists.iter().filter(|(_, _, victims)| !victims.is_empty()) {
        setting.translated("preempts and preemptible of the priority classes");
        for (other, class) in classes.iter().filter(|(_, class)| class.preemptible) {
            match (victims.contains(*other), class.value < classes[name].value) {
                (true, false) => setting.lost(format!("{name} preempts {other} only if you give it a higher value.")),
                (false, true) => setting.lost(format!("{name} now also preempts {other}, whose value is lower.")),
                _ => {}
            }
        }
    }
    if let Some(setting) = cluster.get("preempttype") {
        if qos.0.is_empty() {
            setting.lost("Slurm's database says which QOS preempts which. Import it with --qos.");
        } else {
            setting.translated("preempts and preemptible of the priority classes");
        }
    }
}

/// Notes on each list of QOS whether the classes now admit the same users.
fn check_access(accounts: &Accounts, qos: &QosTable, classes: &Classes) {
    for (name, class) in classes {
        let note = format!(
            "A class is open to whole tenants and their subtenants, so more users can now use {name}. Move those who \
             may use it to a tenant of their own."
        );
        let (allowed, denied): (Vec<_>, Vec<_>) = accounts.associations.iter().partition(|it| it.qos.contains(*name));
        let gained: Vec<_> = denied.into_iter().filter(|it| class.admits(accounts, it.account)).collect();
        let affected: BTreeSet<usize> = gained.iter().flat_map(|it| accounts.ancestry(it.account)).collect();
        let granting = allowed.into_iter().filter(|it| affected.contains(&it.account));
        for setting in granting.chain(gained).filter_map(|it| qos_lists(&it.layers).last()) {
            setting.lost(&note);
        }
    }
    for setting in accounts.associations.iter().flat_map(|it| qos_lists(&it.layers)) {
        setting.translated("tenants of the priority classes");
        let mut names = setting.items().map(|item| item.trim_start_matches(['+', '-']).to_lowercase());
        if names.any(|name| name != NORMAL && !qos.0.contains_key(&name)) {
            setting.lost("The priorities and limits of these QOS are missing. Import them with --qos.");
        }
    }
}

/// Slurm's choice for a job without `--qos`.
fn default_qos(association: &Association) -> String {
    match (effective(&association.layers, "defaultqos"), association.qos.first()) {
        (Some(setting), _) if !setting.value.is_empty() => setting.value.to_lowercase(),
        (_, Some(only)) if association.qos.len() == 1 => only.clone(),
        _ => NORMAL.to_owned(),
    }
}

/// A tenant gets the default of most of its users.
fn default_classes(accounts: &Accounts, classes: &Classes, site: &mut Value) {
    for associations in accounts.associations.chunk_by(|one, other| one.account == other.account) {
        let account = associations[0].account;
        let mut votes: BTreeMap<String, usize> = BTreeMap::new();
        for name in associations.iter().map(default_qos) {
            if classes.get(name.as_str()).is_some_and(|class| class.admits(accounts, account)) {
                *votes.entry(name).or_default() += 1;
            }
        }
        let chosen = votes.iter().max_by_key(|(name, count)| (**count, *name == NORMAL)).map(|(name, _)| name);
        if let Some(name) = chosen {
            site[TENANTS][&accounts.list[account].tenant]["default-priority-class"] =
                json!(classes[name.as_str()].name);
        }
        for association in associations {
            let Some(setting) = effective(&association.layers, "defaultqos") else { continue };
            if chosen == Some(&default_qos(association)) {
                setting.translated("default-priority-class of the tenant");
            } else {
                setting
                    .lost("A tenant has one default class, which it must be allowed to use. Others need SBATCH_QOS.");
            }
        }
    }
}
