//! Partitions. Each gets its own node label, so that they can overlap.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use vocabulary::site::PARTITIONS;

use super::accounts::Accounts;
use super::limits::{Bound, Limit, Quantity};
use super::names;
use super::nodes::Nodes;
use super::priorities::{Classes, QosTable};
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::rules::{Names, Rules, Scope, name_or_list};
use crate::exit::Failure;

const MAX_PARTITIONS: usize = 64;

pub(super) struct Partition<'a> {
    /// In Ares.
    pub name: String,
    /// Its first line.
    pub record: &'a Record,
    /// The `PartitionName=DEFAULT` lines before it, and then its own.
    layers: Vec<&'a Record>,
    pub nodes: BTreeSet<String>,
    /// The QOS whose limits apply to all its jobs, in lower case.
    pub qos: Option<String>,
}

/// Each partition's first line, and its layers.
fn definitions(records: &[Record]) -> Vec<(&Record, Vec<&Record>)> {
    let mut defaults = Vec::new();
    let mut definitions: Vec<(&Record, Vec<&Record>)> = Vec::new();
    for record in of_kind(records, Kind::Partition) {
        if record.is_default() {
            defaults.push(record);
        } else if let Some((_, layers)) = definitions.iter_mut().find(|(first, _)| first.name() == record.name()) {
            layers.push(record);
        } else {
            definitions.push((record, [&defaults[..], &[record]].concat()));
        }
    }
    definitions
}

pub(super) fn read<'a>(records: &'a [Record], nodes: &Nodes) -> Result<Vec<Partition<'a>>, Failure> {
    let mut definitions = definitions(records);
    for (_, layers) in definitions.split_off(definitions.len().min(MAX_PARTITIONS)) {
        for setting in layers.iter().filter(|it| !it.is_default()).flat_map(|it| &it.settings) {
            setting.lost(format!("Ares has at most {MAX_PARTITIONS} partitions. Merge some, or use constraints."));
        }
    }
    let assigned = names::assign(&Vec::from_iter(definitions.iter().map(|(it, _)| it.name())), names::object_name);
    let mut partitions = Vec::new();
    for (record, layers) in definitions {
        let selected = effective(&layers, "nodes").map(|setting| nodes.select(record, setting)).transpose()?;
        let qos = effective(&layers, "qos").filter(|setting| !setting.is(&["", "n/a"]));
        partitions.push(Partition {
            name: assigned[record.name()].clone(),
            record,
            layers,
            nodes: selected.into_iter().flatten().collect(),
            qos: qos.map(|setting| setting.value.to_lowercase()),
        });
    }
    Ok(partitions)
}

pub(super) fn translate(
    partitions: &[Partition],
    accounts: &Accounts,
    qos: &QosTable,
    classes: &Classes,
    nodes: &mut Nodes,
    rules: &mut Rules,
    site: &mut Value,
) {
    // In Ares, a partition without a constraint does not open the nodes that a restricted one selects. In Slurm it does.
    let labels_all_nodes = partitions.iter().any(|it| !it.has_all_nodes() && it.allowed_tenants(accounts).is_some());
    let knows_qos = !qos.is_empty() || accounts.first_record().is_some();
    let mut default = None;
    for partition in partitions {
        names::note(partition.record.head(), PARTITIONS, partition.record.name(), &partition.name);
        let mut table = json!({});
        partition.label_nodes(labels_all_nodes && !partition.has_lost_restriction(knows_qos), nodes, &mut table);
        partition.limit_jobs(qos, classes, rules, &mut table);
        if knows_qos {
            partition.restrict_classes(classes, rules);
        }
        if let Some(tenants) = partition.allowed_tenants(accounts) {
            table["tenants"] = json!(tenants);
        }
        site[PARTITIONS][&partition.name] = table;
        if let Some(setting) = partition.get("default").filter(|it| it.is(&["yes", "true", "up", "1"])) {
            default = Some((&partition.name, setting));
        }
    }
    // As in Slurm, the last one wins.
    if let Some((name, setting)) = default {
        site[PARTITIONS][name]["default"] = json!(true);
        setting.translated("default of the partition");
    }
}

impl<'a> Partition<'a> {
    pub fn get(&self, id: &str) -> Option<&'a Setting> {
        effective(&self.layers, id)
    }

    pub fn scope(&self) -> Scope {
        Scope::all().only("partition", [self.name.as_str()])
    }

    /// Slurm ignores DenyQos beside AllowQos.
    fn qos_restriction(&self) -> Option<&'a Setting> {
        let restricts = |setting: &&Setting| !setting.is(&["all", ""]);
        self.get("allowqos").filter(restricts).or(self.get("denyqos").filter(restricts))
    }

    pub fn admits_qos(&self, name: &str) -> bool {
        self.qos_restriction().is_none_or(|list| list.has_item(name) == (list.id == "allowqos"))
    }

    fn has_all_nodes(&self) -> bool {
        self.get("nodes").is_some_and(|setting| setting.is(&["all"]))
    }

    /// Whether Slurm closed the partition in a way that Ares cannot. It must then not open other partitions' nodes.
    fn has_lost_restriction(&self, knows_qos: bool) -> bool {
        let open_values = [("allowgroups", "all"), ("rootonly", "no"), ("reqresv", "no"), ("state", "up")];
        let is_closed = |(id, open)| self.get(id).is_some_and(|setting| !setting.is(&[open, ""]));
        open_values.into_iter().any(is_closed) || (!knows_qos && self.qos_restriction().is_some())
    }

    fn label_nodes(&self, labels_all_nodes: bool, nodes: &mut Nodes, table: &mut Value) {
        let label = format!("partition-{}", self.name);
        if let Some(setting) = self.get("nodes") {
            setting.translated("constraint of the partition, and the nodes' labels");
            if self.has_all_nodes() && !labels_all_nodes {
                return;
            }
            for node in &self.nodes {
                nodes.add_label(node, &label, "yes", setting);
            }
        }
        table["constraint"] = json!(label);
    }

    /// These limits hold beside those of a QOS or an association. Only a flag of the job's QOS lifts them.
    fn limit_jobs(&self, qos: &QosTable, classes: &Classes, rules: &mut Rules, table: &mut Value) {
        let usable: Names = classes.qos_names().filter(|name| self.admits_qos(name)).collect();
        let mut max_ms = u64::MAX;
        for (id, flag, bound, quantity) in [
            ("maxtime", "partitiontimelimit", Bound::Max, Quantity::Time),
            ("maxnodes", "partitionmaxnodes", Bound::Max, Quantity::Nodes),
            ("minnodes", "partitionminnodes", Bound::Min, Quantity::Nodes),
        ] {
            let Some(setting) = self.get(id) else { continue };
            let Some(amount) = quantity.read(setting) else { continue };
            if bound == Bound::Min && amount <= 1 {
                continue;
            }
            let is_lifted = |name: &str| qos.has_flag(name, flag);
            if quantity == Quantity::Time && !usable.iter().copied().any(is_lifted) {
                max_ms = amount;
                table["max-limit"] = quantity.to_value(amount);
                setting.translated("max-limit of the partition");
            } else if let Some(scope) = classes.exempt(self.scope(), &usable, is_lifted) {
                rules.add_limit(&scope, &Limit { bound, quantity }, amount, &[setting]);
            }
        }
        if let Some(setting) = self.get("defaulttime")
            && let Some(ms) = Quantity::Time.read(setting)
        {
            table["default-limit"] = Quantity::Time.to_value(ms.min(max_ms));
            setting.translated("default-limit of the partition");
        }
    }

    fn restrict_classes(&self, classes: &Classes, rules: &mut Rules) {
        let Some(setting) = self.qos_restriction() else { return };
        let admitted: Names = classes.qos_names().filter(|name| self.admits_qos(name)).collect();
        if admitted.is_empty() {
            rules.forbid(&self.scope(), "This partition admits no class that is in use.", &[setting]);
        } else if classes.are_written() {
            rules.add_entry(
                &self.scope(),
                "require",
                "class",
                name_or_list(&classes.class_names(&admitted)),
                &[setting],
            );
        } else {
            setting.irrelevant("They admit the only QOS that is in use.");
        }
        if let Some(ignored) = self.get("denyqos").filter(|other| other.id != setting.id) {
            ignored.irrelevant("Slurm ignores DenyQos beside AllowQos.");
        }
    }

    /// `None` if the partition is open to all. Slurm ignores DenyAccounts beside AllowAccounts.
    fn allowed_tenants<'t>(&self, accounts: &'t Accounts) -> Option<Vec<&'t str>> {
        let listed = |setting: &Setting| Vec::from_iter(setting.items().filter_map(|name| accounts.find(name)));
        if let Some(setting) = self.get("allowaccounts").filter(|it| !it.is(&["all"]) && it.items().next().is_some()) {
            setting.translated("tenants of the partition, which include their subtenants");
            if accounts.first_record().is_none() {
                setting.lost("Anyone can submit to these tenants. Import their members with --accounts.");
            }
            return Some(accounts.topmost(&listed(setting).into_iter().collect()));
        }
        let setting = self.get("denyaccounts").filter(|setting| setting.items().next().is_some())?;
        let denied = listed(setting);
        let is_related = |one: usize, other: usize| accounts.is_within(one, other) || accounts.is_within(other, one);
        let allowed = (0..accounts.list.len()).filter(|it| !denied.iter().any(|denied| is_related(*it, *denied)));
        let tenants = accounts.topmost(&allowed.collect());
        if accounts.first_record().is_none() || tenants.is_empty() {
            setting.lost("The partition is open to all. Set its tenants to those that may use it.");
            return None;
        }
        setting.lost(
            "A partition lists the tenants that may use it. It now has all but these, their parents and their \
             subtenants. Add new tenants yourself.",
        );
        Some(tenants)
    }
}
