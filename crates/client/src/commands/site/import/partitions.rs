//! Partitions. Each gets its own node label, so that they can overlap.

use api_model::view::spelled;
use serde_json::{Value, json};
use vocabulary::site::{PARTITIONS, TENANTS};

use super::accounts::Accounts;
use super::nodes::Nodes;
use super::priorities::QosTable;
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::{names, values};
use crate::exit::Failure;
use crate::values::duration_ms;

const MAX_PARTITIONS: usize = 64;

struct Partition<'a> {
    /// Its first line.
    record: &'a Record,
    /// The `PartitionName=DEFAULT` lines before it, and then its own.
    layers: Vec<&'a Record>,
}

fn definitions(records: &[Record]) -> Vec<Partition<'_>> {
    let (mut defaults, mut partitions) = (Vec::new(), Vec::<Partition>::new());
    for record in of_kind(records, Kind::Partition) {
        if record.is_default() {
            defaults.push(record);
        } else if let Some(earlier) = partitions.iter_mut().find(|it| it.record.name() == record.name()) {
            earlier.layers.push(record);
        } else {
            partitions.push(Partition { record, layers: [&defaults[..], &[record]].concat() });
        }
    }
    partitions
}

pub(super) fn translate(
    records: &[Record],
    accounts: &Accounts,
    qos: &QosTable,
    nodes: &mut Nodes,
    site: &mut Value,
) -> Result<(), Failure> {
    let mut partitions = definitions(records);
    for partition in partitions.split_off(partitions.len().min(MAX_PARTITIONS)) {
        for setting in partition.layers.iter().filter(|it| !it.is_default()).flat_map(|it| &it.settings) {
            setting.lost(format!("Ares has at most {MAX_PARTITIONS} partitions. Merge some, or use constraints."));
        }
    }
    let assigned = names::assign(&Vec::from_iter(partitions.iter().map(|it| it.record.name())), names::object_name);
    // In Ares, a partition without a constraint does not open the nodes that a restricted one selects. In Slurm it does.
    let labels_all_nodes = partitions.iter().any(|it| !it.has_all_nodes() && it.allowed_tenants(accounts).is_some());
    let (mut default, mut maxima) = (None, Vec::new());
    for partition in &partitions {
        let (record, name) = (partition.record, &assigned[partition.record.name()]);
        names::note(record.head(), PARTITIONS, record.name(), name);
        let mut table = json!({});
        partition.select_nodes(name, labels_all_nodes, nodes, &mut table)?;
        maxima.push(partition.limit_time(qos, &mut table));
        if let Some(tenants) = partition.allowed_tenants(accounts) {
            table["tenants"] = json!(tenants);
        }
        site[PARTITIONS][name] = table;
        if let Some(setting) = partition.get("default").filter(|it| it.is(&["yes", "true", "up", "1"])) {
            default = Some((name, setting));
        }
    }
    // As in Slurm, the last one wins.
    if let Some((name, setting)) = default {
        site[PARTITIONS][name]["default"] = json!(true);
        setting.translated("default of the partition");
    }
    limit_native_jobs(&maxima, accounts, site);
    Ok(())
}

/// A partition's time limit binds only the Slurm commands, so the top-level tenants get the highest of them. Each
/// lower one is reported. `maxima` has the limit of each partition, if it has one.
fn limit_native_jobs(maxima: &[Option<(u64, &Setting)>], accounts: &Accounts, site: &mut Value) {
    let limits_ms: Option<Vec<u64>> = maxima.iter().map(|maximum| maximum.map(|(ms, _)| ms)).collect();
    let highest_ms = limits_ms.into_iter().flatten().max();
    for (_, setting) in maxima.iter().flatten().filter(|(ms, _)| Some(*ms) != highest_ms) {
        setting.lost(
            "This limit binds sbatch, srun and salloc. Jobs from ares submit, Python and HTTP can run as long as the \
             longest partition allows. Set max-limit of a tenant to bound all its jobs.",
        );
    }
    let Some(highest_ms) = highest_ms else { return };
    for account in accounts.list.iter().filter(|account| account.parent.is_none()) {
        let limit = &mut site[TENANTS][&account.tenant]["max-limit"];
        let own_ms = limit.as_str().and_then(|text| duration_ms("", text).ok());
        *limit = json!(spelled(own_ms.map_or(highest_ms, |ms| ms.min(highest_ms))));
    }
}

impl<'a> Partition<'a> {
    fn get(&self, id: &str) -> Option<&'a Setting> {
        effective(&self.layers, id)
    }

    fn has_all_nodes(&self) -> bool {
        self.get("nodes").is_some_and(|setting| setting.is(&["all"]))
    }

    /// Whether Slurm closed the partition in a way that Ares cannot. It must then not open other partitions' nodes.
    fn has_lost_restriction(&self) -> bool {
        let open_values = [
            ("allowgroups", "all"),
            ("allowqos", "all"),
            ("denyqos", ""),
            ("rootonly", "no"),
            ("reqresv", "no"),
            ("state", "up"),
        ];
        open_values.into_iter().any(|(id, open)| self.get(id).is_some_and(|setting| !setting.is(&[open, ""])))
    }

    fn select_nodes(
        &self,
        name: &str,
        labels_all_nodes: bool,
        nodes: &mut Nodes,
        table: &mut Value,
    ) -> Result<(), Failure> {
        let label = format!("partition-{name}");
        if let Some(setting) = self.get("nodes") {
            setting.translated("constraint of the partition, and the nodes' labels");
            if self.has_all_nodes() && (!labels_all_nodes || self.has_lost_restriction()) {
                return Ok(());
            }
            for node in nodes.select(self.record, setting)? {
                nodes.add_label(&node, &label, "yes", setting);
            }
        }
        table["constraint"] = json!(label);
        Ok(())
    }

    /// Returns the maximum, and the setting that it comes from.
    fn limit_time(&self, qos: &QosTable<'a>, table: &mut Value) -> Option<(u64, &'a Setting)> {
        let read = |setting: &Setting, key: &str| {
            let ms = values::above_zero(setting, values::time_ms(setting))?;
            setting.translated(format!("{key} of the partition"));
            Some(ms)
        };
        let own_qos = self.get("qos").filter(|setting| !setting.is(&["", "n/a"]));
        let max_wall = own_qos.and_then(|setting| qos.get(&setting.value.to_lowercase(), "maxwall"));
        let maxima = [self.get("maxtime"), max_wall].into_iter().flatten();
        let maximum = maxima.filter_map(|it| Some((read(it, "max-limit")?, it))).min_by_key(|(ms, _)| *ms);
        let max_ms = maximum.map(|(ms, _)| ms);
        if let Some(ms) = max_ms {
            table["max-limit"] = json!(spelled(ms));
        }
        let default_ms = self.get("defaulttime").and_then(|setting| read(setting, "default-limit"));
        let implied_ms = default_ms.into_iter().chain(max_ms).min();
        if default_ms.is_some() {
            table["default-limit"] = json!(implied_ms.map(spelled));
        }
        maximum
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
