//! QOS as priority classes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use vocabulary::members::EVERYONE;
use vocabulary::site::{PRIORITIES, TENANTS};

use super::accounts::{Accounts, Association};
use super::cluster::{Cluster, Factor};
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::rules::{Names, Rules, Scope};
use super::{names, values};

const NORMAL: &str = "normal";
/// The flags that the import follows. Ares always refuses what DenyOnLimit does.
const KNOWN_FLAGS: [&str; 5] =
    ["denyonlimit", "overpartqos", "partitiontimelimit", "partitionmaxnodes", "partitionminnodes"];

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

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &[&'a Record])> {
        self.0.iter().map(|(name, records)| (name.as_str(), records.as_slice()))
    }

    pub fn has_flag(&self, name: &str, flag: &str) -> bool {
        self.get(name, "flags").is_some_and(|flags| flags.has_item(flag))
    }

    fn report_flags(&self) {
        for setting in self.0.keys().filter_map(|name| self.get(name, "flags")) {
            for flag in setting.items() {
                if KNOWN_FLAGS.contains(&flag.to_ascii_lowercase().as_str()) {
                    setting
                        .translated("unless of the rules that a QOS overrides; a job above a limit is always refused");
                } else {
                    setting.lost(format!("A priority class has no flag like {flag}."));
                }
            }
        }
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
    value: i64,
    /// The accounts in which someone may use it.
    accounts: BTreeSet<usize>,
    preempts: bool,
    preemptible: bool,
    across_tenants: bool,
}

/// By the name of the QOS.
type ClassMap<'a> = BTreeMap<&'a str, Class>;

pub(super) struct Classes<'a>(ClassMap<'a>);

impl<'a> Classes<'a> {
    pub fn new(accounts: &'a Accounts, qos: &QosTable, cluster: &Cluster) -> Self {
        let mut classes = usable_classes(accounts, qos);
        rank_across_tenants(accounts, cluster, &mut classes);
        if cluster.preempts_by_qos() {
            preemption(qos, cluster, &mut classes);
        }
        qos.report_flags();
        Self(classes)
    }

    /// Jobs without a class already count as `normal`, so a site that has no other QOS needs no classes.
    pub fn are_written(&self) -> bool {
        self.qos_names().any(|name| name != NORMAL)
    }

    pub fn qos_names(&self) -> impl Iterator<Item = &'a str> {
        self.0.keys().copied()
    }

    pub fn contains(&self, qos: &str) -> bool {
        self.0.contains_key(qos)
    }

    pub fn class_names(&self, qos: &Names) -> Names<'_> {
        qos.iter().filter_map(|name| self.0.get(*name)).map(|class| class.name.as_str()).collect()
    }

    /// The jobs that have this QOS.
    pub fn scope_of(&self, qos: &str) -> Scope {
        if self.are_written() {
            Scope::all().only("class", self.class_names(&Names::from([qos])))
        } else {
            Scope::all()
        }
    }

    /// Leaves out the jobs of some of the `usable` QOS. `None` if no job remains.
    pub fn exempt(&self, scope: Scope, usable: &Names, is_exempt: impl Fn(&str) -> bool) -> Option<Scope> {
        let exempt = usable.iter().copied().filter(|name| is_exempt(name)).collect();
        scope.except("class", &self.class_names(&exempt), &self.class_names(usable))
    }

    pub fn translate(&self, accounts: &Accounts, qos: &QosTable, rules: &mut Rules, site: &mut Value) {
        report_qos_lists(accounts, qos);
        if !self.are_written() {
            return;
        }
        for (name, class) in &self.0 {
            let mut table = json!({ "value": class.value });
            if !accounts.associations.iter().all(|it| class.admits(accounts, it.account)) {
                table["tenants"] = json!(accounts.topmost(&class.accounts));
            } else if class.preempts {
                table["tenants"] = json!([EVERYONE]);
            }
            let switches = [
                ("preempts", class.preempts),
                ("preemptible", class.preemptible),
                ("across-tenants", class.across_tenants),
            ];
            for (key, _) in switches.iter().filter(|(_, is_on)| *is_on) {
                table[key] = json!(true);
            }
            site[PRIORITIES][&class.name] = table;
            restrict_to_users(accounts, name, class, rules);
        }
        default_classes(accounts, &self.0, rules, site);
    }
}

impl Class {
    fn admits(&self, accounts: &Accounts, account: usize) -> bool {
        accounts.ancestry(account).any(|above| self.accounts.contains(&above))
    }
}

/// Omits a QOS that no account may use, since a class without tenants may be open to all.
fn usable_classes<'a>(accounts: &'a Accounts, qos: &QosTable) -> ClassMap<'a> {
    let mut classes = ClassMap::new();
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
            class.value = priority.min(i32::MAX as u64) as i64;
            setting.translated("value of the priority class");
        }
        for record in qos.0.get(*name).into_iter().flatten() {
            names::note(record.head(), PRIORITIES, name, &class.name);
        }
    }
    classes
}

/// Marks the classes that no fair share could bring level with the QOS that most users have by default.
fn rank_across_tenants(accounts: &Accounts, cluster: &Cluster, classes: &mut ClassMap) {
    let Some(usual) = most_common_default(&accounts.associations, |name| classes.contains_key(name)) else { return };
    let usual_value = classes[usual.as_str()].value;
    let highest = classes.values().map(|class| class.value.unsigned_abs()).max().unwrap_or(0);
    for class in classes.values_mut() {
        class.across_tenants = cluster.outranks_fair_share(Factor::Qos, class.value.abs_diff(usual_value), highest);
        if class.across_tenants {
            cluster.note_weight_translated(Factor::Qos);
        }
    }
    // Only a negative value ranks behind other tenants' jobs.
    if classes.values().any(|class| class.across_tenants && class.value < usual_value) {
        classes.values_mut().for_each(|class| class.value -= usual_value);
    }
}

/// Slurm lists the victims of each QOS. In Ares, a class that preempts takes from every lower preemptible one.
fn preemption(qos: &QosTable, cluster: &Cluster, classes: &mut ClassMap) {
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

/// A class is open to whole tenants and their subtenants. A rule closes it to the users there who lack the QOS.
fn restrict_to_users(accounts: &Accounts, name: &str, class: &Class, rules: &mut Rules) {
    let (allowed, denied): (Vec<_>, Vec<_>) = accounts.associations.iter().partition(|it| it.qos.contains(name));
    let gained: Vec<&Association> = denied.into_iter().filter(|it| class.admits(accounts, it.account)).collect();
    if gained.is_empty() {
        return;
    }
    let tenants: BTreeSet<usize> = gained.iter().map(|it| it.account).collect();
    let is_affected = |it: &&Association| accounts.ancestry(it.account).any(|above| tenants.contains(&above));
    let allowed: Vec<&Association> = allowed.into_iter().filter(is_affected).collect();
    let users: Names = allowed.iter().filter_map(|it| it.user_name()).collect();
    let settings: Vec<&Setting> = allowed.iter().chain(&gained).filter_map(|it| qos_lists(&it.layers).last()).collect();
    let scope = Scope::all().only("tenant", accounts.topmost(&tenants)).only("class", [class.name.as_str()]);
    if users.is_empty() {
        rules.forbid(&scope, "This class is not open to this tenant.", &settings);
    } else {
        rules.add_entry(&scope, "require", "user", json!(users), &settings);
    }
    for association in gained.iter().filter(|it| it.user_name().is_some_and(|user| users.contains(user))) {
        let granting = allowed.iter().filter(|it| it.user_name() == association.user_name());
        for setting in granting.filter_map(|it| qos_lists(&it.layers).last()) {
            setting.lost(format!(
                "A user who had {name} in only some accounts has it in all tenants of its rule. Split that by tenant."
            ));
        }
    }
}

fn report_qos_lists(accounts: &Accounts, qos: &QosTable) {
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

fn most_common_default(associations: &[Association], is_usable: impl Fn(&str) -> bool) -> Option<String> {
    let mut votes: BTreeMap<String, usize> = BTreeMap::new();
    for name in associations.iter().map(default_qos).filter(|name| is_usable(name)) {
        *votes.entry(name).or_default() += 1;
    }
    votes.into_iter().max_by_key(|(name, count)| (*count, name == NORMAL)).map(|(name, _)| name)
}

/// A tenant gets the default of most of its users, and the others get a rule.
fn default_classes(accounts: &Accounts, classes: &ClassMap, rules: &mut Rules, site: &mut Value) {
    for associations in accounts.associations.chunk_by(|one, other| one.account == other.account) {
        let account = associations[0].account;
        let is_usable = |name: &str| classes.get(name).is_some_and(|class| class.admits(accounts, account));
        let chosen = most_common_default(associations, is_usable);
        if let Some(name) = &chosen {
            site[TENANTS][&accounts.list[account].tenant]["default-priority-class"] =
                json!(classes[name.as_str()].name);
        }
        let mut others: BTreeMap<String, (Names, Vec<&Setting>)> = BTreeMap::new();
        for association in associations {
            let name = default_qos(association);
            let setting = effective(&association.layers, "defaultqos");
            if chosen.as_ref() == Some(&name) {
                if let Some(setting) = setting {
                    setting.translated("default-priority-class of the tenant");
                }
            } else if is_usable(&name)
                && let Some(user) = association.user_name()
            {
                let (users, settings) = others.entry(name).or_default();
                users.insert(user);
                settings.extend(setting.or(association.user.map(Record::head)));
            } else if let Some(setting) = setting {
                setting
                    .lost("The tenant may not use this class. Add it to the class's tenants, and make it the default.");
            }
        }
        for (name, (users, settings)) in others {
            let scope = accounts.scope_of_own_jobs(account).only("user", users);
            rules.add_entry(&scope, "default", "class", json!(classes[name.as_str()].name), &settings);
        }
    }
}
