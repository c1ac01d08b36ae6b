//! Partitions whose jobs go ahead of others, as priority classes or as owners of their nodes.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use vocabulary::members::EVERYONE;
use vocabulary::site::{PARTITIONS, PRIORITIES};

use super::cluster::{Cluster, Factor};
use super::partitions::Partition;
use super::priorities::Classes;
use super::record::Setting;
use super::rules::{Rules, Scope};
use super::values;

const TIER: &str = "prioritytier";
const JOB_FACTOR: &str = "priorityjobfactor";

/// The partitions that have each value of a setting.
type Ranks<'a> = BTreeMap<u32, Vec<&'a Partition<'a>>>;

/// The older `Priority` sets both the tier and the factor.
fn rank_setting<'a>(partition: &Partition<'a>, id: &str) -> Option<&'a Setting> {
    partition.get(id).or(partition.get("priority"))
}

fn rank(partition: &Partition, id: &str) -> u32 {
    let number = rank_setting(partition, id).and_then(values::count);
    number.map_or(1, |number| number.min(u16::MAX.into()) as u32)
}

fn group_by_rank<'a>(partitions: &'a [Partition<'a>], id: &str) -> Ranks<'a> {
    let mut ranks = Ranks::new();
    for partition in partitions {
        ranks.entry(rank(partition, id)).or_default().push(partition);
    }
    ranks
}

fn is_preemptible(partition: &Partition, cluster: &Cluster) -> bool {
    let mode = partition.get("preemptmode").or(cluster.get("preemptmode"));
    cluster.preempts_by_partition() && mode.is_some_and(|mode| !mode.has_item("off"))
}

pub(super) fn translate(
    partitions: &[Partition],
    classes: &Classes,
    cluster: &Cluster,
    rules: &mut Rules,
    site: &mut Value,
) {
    let tiers = group_by_rank(partitions, TIER);
    if tiers.len() == 1 {
        for setting in partitions.iter().filter_map(|partition| partition.get(TIER)) {
            setting.irrelevant("All partitions have the same tier.");
        }
    }
    // A job has one class, and a QOS needs it for its limits.
    if classes.are_written() {
        return add_owners(partitions, cluster, site);
    }
    if tiers.len() > 1 {
        return add_classes(&tiers, TIER, cluster, rules, site);
    }
    let factors = group_by_rank(partitions, JOB_FACTOR);
    let levels: Vec<u64> = factors.keys().copied().map(u64::from).collect();
    let outranks =
        |pair: &[u64]| cluster.outranks_fair_share(Factor::Partition, pair[1] - pair[0], levels[levels.len() - 1]);
    if levels.len() > 1 && levels.windows(2).all(outranks) {
        cluster.note_weight_translated(Factor::Partition);
        add_classes(&factors, JOB_FACTOR, cluster, rules, site);
    }
}

/// Each rank gets a class, which its partitions give to their jobs. That of the default partition has the value 0.
fn add_classes(ranks: &Ranks, id: &str, cluster: &Cluster, rules: &mut Rules, site: &mut Value) {
    let has_default = |members: &[&Partition]| members.iter().any(|it| site[PARTITIONS][&it.name]["default"] == true);
    let usual = ranks.iter().find(|(_, members)| has_default(members)).or(ranks.first_key_value());
    let usual_rank = usual.map_or(0, |(rank, _)| i64::from(*rank));
    let mut has_victims = false;
    for (position, (rank, members)) in ranks.iter().enumerate() {
        let name = format!("tier-{rank}");
        let value = i64::from(*rank) - usual_rank;
        let class = &mut site[PRIORITIES][&name];
        class["value"] = json!(value);
        if value != 0 {
            class["across-tenants"] = json!(true);
        }
        if has_victims {
            class["preempts"] = json!(true);
            class["tenants"] = json!([EVERYONE]);
        }
        let can_yield = id == TIER && position + 1 < ranks.len();
        let victims = members.iter().filter(|partition| can_yield && is_preemptible(partition, cluster)).count();
        if let Some(setting) = cluster.get("preempttype") {
            if victims == members.len() {
                class["preemptible"] = json!(true);
                has_victims = true;
                setting.translated("preempts and preemptible of the priority classes");
            } else if victims > 0 {
                setting.lost(format!(
                    "Only some partitions of {name} were preemptible, and now none is. Give those a class of their own."
                ));
            }
        }
        let settings: Vec<&Setting> = members.iter().filter_map(|partition| rank_setting(partition, id)).collect();
        settings.iter().for_each(|setting| setting.translated("a priority class for each tier"));
        let scope = Scope::all().only("partition", members.iter().map(|partition| partition.name.as_str()));
        for table in ["default", "require"] {
            rules.add_entry(&scope, table, "class", json!(name), &settings);
        }
    }
}

/// The accounts of a partition own its nodes if its jobs could preempt those of every other partition there.
fn add_owners(partitions: &[Partition], cluster: &Cluster, site: &mut Value) {
    for partition in partitions.iter().filter(|it| it.get("allowaccounts").is_some_and(|list| !list.is(&["all", ""]))) {
        let Some(setting) = rank_setting(partition, TIER) else { continue };
        let shares_nodes =
            |other: &&Partition| other.name != partition.name && !other.nodes.is_disjoint(&partition.nodes);
        let neighbours: Vec<&Partition> = partitions.iter().filter(shares_nodes).collect();
        let yields = |other: &&Partition| rank(other, TIER) < rank(partition, TIER) && is_preemptible(other, cluster);
        let table = &mut site[PARTITIONS][&partition.name];
        if !neighbours.is_empty()
            && neighbours.iter().all(yields)
            && let Some(tenants) = table.get("tenants").cloned()
        {
            table["owners"] = tenants;
            setting.translated("owners of the partition, who preempt other tenants' jobs on its nodes");
        }
    }
}
