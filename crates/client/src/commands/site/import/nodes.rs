//! What each node's agent needs: labels for its features and partitions, and devices for its generic resources.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::names;
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::values::{self, MAX_NODES, host_list};
use crate::commands::policies::warnings::without_size;
use crate::exit::Failure;

/// A node has at most 32, and its agent adds some.
const MAX_LABELS: usize = 30;
const MAX_LABEL_BYTES: usize = 128;
const MAX_DEVICES: u64 = 64;
/// Labels that have a meaning in Ares.
const RESERVED_LABELS: [&str; 5] = ["block", "rack", "switch", "containers", "nvlink"];
const GPU_TYPE_ADVICE: &str = "Ares names a GPU type by its model, such as a100 or rtx2080ti, as `ares nodes` shows. \
                               Scripts and limits must use that name.";

#[derive(Debug, Default)]
pub(super) struct Nodes {
    /// In the order of slurm.conf.
    pub list: Vec<Node>,
    index: BTreeMap<String, usize>,
    sets: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default)]
pub(super) struct Node {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Tables for `device` in agent.toml.
    pub devices: Vec<Value>,
    features: BTreeSet<String>,
}

/// The `NodeName` lines, each after the `NodeName=DEFAULT` lines that apply to it.
pub(super) fn definitions(records: &[Record]) -> Vec<(&Record, Vec<&Record>)> {
    let (mut defaults, mut definitions) = (Vec::new(), Vec::new());
    for record in of_kind(records, Kind::Node) {
        if record.is_default() {
            defaults.push(record);
        } else {
            definitions.push((record, [&defaults[..], &[record]].concat()));
        }
    }
    definitions
}

impl Nodes {
    pub fn new(records: &[Record]) -> Result<Self, Failure> {
        let mut nodes = Self::default();
        for (record, layers) in definitions(records) {
            record.head().translated("the list of nodes");
            let features = effective(&layers, "features").into_iter().flat_map(Setting::items);
            let features: BTreeSet<String> = features.map(str::to_owned).collect();
            for name in host_list(record, record.head())? {
                nodes.entry(&name).features.clone_from(&features);
            }
            if nodes.list.len() > MAX_NODES {
                return Err(record.error(format!("there are more than {MAX_NODES} nodes")));
            }
        }
        for record in of_kind(records, Kind::NodeSet) {
            let mut members = record.get("nodes").map_or(Ok(Vec::new()), |list| nodes.select(record, list))?;
            if let Some(feature) = record.get("features") {
                let matching = nodes.list.iter().filter(|node| node.features.contains(&feature.value));
                members.extend(matching.map(|node| node.name.clone()));
            }
            nodes.sets.insert(record.name().to_owned(), members);
            for setting in ["nodeset", "nodes", "features"].into_iter().filter_map(|id| record.get(id)) {
                setting.translated("the labels of the partitions that use the set");
            }
        }
        Ok(nodes)
    }

    fn entry(&mut self, name: &str) -> &mut Node {
        let index = *self.index.entry(name.to_owned()).or_insert(self.list.len());
        if index == self.list.len() {
            self.list.push(Node { name: name.to_owned(), ..Node::default() });
        }
        &mut self.list[index]
    }

    /// The nodes of a `Nodes` setting, which may name sets.
    pub fn select(&self, record: &Record, setting: &Setting) -> Result<Vec<String>, Failure> {
        if setting.is(&["all"]) {
            return Ok(self.list.iter().map(|node| node.name.clone()).collect());
        }
        let mut selected = BTreeSet::new();
        for name in host_list(record, setting)? {
            match self.sets.get(&name) {
                Some(members) => selected.extend(members.iter().cloned()),
                None if self.index.contains_key(&name) => drop(selected.insert(name)),
                None => setting.lost("It names nodes that no NodeName line defines. Give them the label yourself."),
            }
        }
        Ok(Vec::from_iter(selected))
    }

    /// `origin` is the setting that needs the label.
    pub fn add_label(&mut self, node: &str, key: &str, value: &str, origin: &Setting) {
        let labels = &mut self.entry(node).labels;
        if labels.get(key).is_some_and(|other| other != value) {
            origin.lost(format!("A node has one value for the label {key}. Rename the features that set others."));
        } else if labels.len() < MAX_LABELS || labels.contains_key(key) {
            labels.insert(key.to_owned(), value.to_owned());
        } else {
            origin.lost(format!("Some nodes lack the label {key}, as they have {MAX_LABELS} others. Replace one."));
        }
    }

    /// Follows the partitions, whose labels matter more if a node has too many.
    pub fn add_features_and_devices(&mut self, records: &[Record]) -> Result<(), Failure> {
        let files = device_files(records)?;
        for (record, layers) in definitions(records) {
            let names = host_list(record, record.head())?;
            if let Some(setting) = effective(&layers, "features") {
                for (key, value) in setting.items().filter_map(|feature| feature_label(feature, setting)) {
                    names.iter().for_each(|node| self.add_label(node, key, value, setting));
                }
            }
            if let Some(setting) = effective(&layers, "gres") {
                for (gres, count) in counted_devices(setting) {
                    for node in &names {
                        self.entry(node).devices.extend(device_tables(node, &gres, count, &files, setting));
                    }
                }
            }
        }
        Ok(())
    }
}

fn feature_label<'a>(feature: &'a str, setting: &Setting) -> Option<(&'a str, &'a str)> {
    let (key, value) = feature.split_once('=').unwrap_or((feature, "yes"));
    let is_valid = |text: &str| {
        (1..=MAX_LABEL_BYTES).contains(&text.len()) && !text.contains(|c: char| c.is_control() || "!=&|".contains(c))
    };
    if RESERVED_LABELS.contains(&feature) {
        setting
            .lost(format!("Ares gives the label {feature} a meaning of its own. Add the feature under another name."));
        return None;
    }
    if !is_valid(key) || !is_valid(value) {
        setting.lost(format!("{feature:?} cannot be the name of a label. Add it under another name."));
        return None;
    }
    setting.translated("the nodes' labels");
    Some((key, value))
}

/// Whether the agent may well give a GPU this type: `a100` or `rtx4090`, but not `tesla` or `nvidia_a100`.
pub(super) fn check_gpu_type(gpu_type: &str, setting: &Setting) {
    let model = without_size(gpu_type);
    let is_plain = model.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    if !is_plain
        || !model.starts_with(|c: char| c.is_ascii_lowercase())
        || !model.contains(|c: char| c.is_ascii_digit())
    {
        setting.lost(GPU_TYPE_ADVICE);
    }
}

/// The items of `Gres=gpu:a100:4,fpga:2`: each one's name in lower case, its further parts, and its count.
fn resources(setting: &Setting) -> Vec<(String, Vec<String>, u64)> {
    let mut resources = Vec::new();
    // A socket list such as `(S:0,1)` has both separators in it.
    let plain: String = setting.value.split('(').map(|part| part.rsplit(')').next().unwrap_or(part)).collect();
    for item in plain.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let mut parts: Vec<&str> = item.split(':').collect();
        let count = parts[1..].last().and_then(|last| values::parse_count(last));
        parts.truncate(parts.len() - usize::from(count.is_some()));
        let further = parts[1..].iter().map(|part| (*part).to_owned()).collect();
        resources.push((parts[0].to_ascii_lowercase(), further, count.unwrap_or(1)));
    }
    resources
}

pub(super) fn gpu_count(setting: &Setting) -> u64 {
    let gpus = resources(setting).into_iter().filter(|(gres, _, _)| gres == "gpu");
    gpus.fold(0, |sum, (_, _, count)| count.saturating_add(sum))
}

/// The resources that become devices, with their counts.
fn counted_devices(setting: &Setting) -> BTreeMap<String, u64> {
    let mut devices = BTreeMap::new();
    for (gres, parts, count) in resources(setting) {
        match gres.as_str() {
            _ if count == 0 => {}
            _ if parts.iter().any(|part| part == "no_consume") => setting.lost(format!("{gres} is not consumed. Use a label for it.")),
            "gpu" => parts.iter().for_each(|gpu_type| check_gpu_type(gpu_type, setting)),
            "mps" | "shard" => setting.lost(
                "Any GPU can be shared, with --gpus 0.25 or --gres=shard:N. Set shards-per-gpu in /etc/ares/slurm.toml.",
            ),
            _ if count > MAX_DEVICES => setting.lost(format!("{gres} is too large a count for a device. Use a label.")),
            _ => {
                if !parts.is_empty() {
                    setting.lost(format!("Devices have no subtypes. Jobs request {gres} without one."));
                }
                *devices.entry(gres).or_default() += count;
            }
        }
    }
    devices
}

/// A line of gres.conf that names the files of devices other than GPUs.
struct DeviceFiles<'a> {
    gres: String,
    /// `None` for every node.
    nodes: Option<BTreeSet<String>>,
    paths: Vec<String>,
    setting: &'a Setting,
}

fn device_files(records: &[Record]) -> Result<Vec<DeviceFiles<'_>>, Failure> {
    let mut all = Vec::new();
    for record in of_kind(records, Kind::Gres) {
        let gres = record.get("name").map(|name| name.value.to_ascii_lowercase()).unwrap_or_default();
        if let Some(setting) = record.get("type").filter(|_| gres == "gpu") {
            check_gpu_type(&setting.value, setting);
        }
        if ["gpu", "mps", "shard"].contains(&gres.as_str()) {
            continue;
        }
        if let Some(setting) = record.get("multiplefiles") {
            setting.lost("List the device's files in its table in agent.toml.");
        }
        if let Some(setting) = record.get("file").or(record.get("files")) {
            let nodes =
                record.get("nodename").map(|list| host_list(record, list)).transpose()?.map(BTreeSet::from_iter);
            all.push(DeviceFiles { gres, nodes, paths: host_list(record, setting)?, setting });
        }
    }
    Ok(all)
}

fn device_tables(node: &str, gres: &str, count: u64, files: &[DeviceFiles], origin: &Setting) -> Vec<Value> {
    let name = names::resource_name(gres);
    if name == gres {
        origin.translated("the nodes' devices");
    } else {
        names::note(origin, "", gres, &name);
    }
    let applies = |line: &&DeviceFiles| line.gres == gres && line.nodes.as_ref().is_none_or(|all| all.contains(node));
    let lines: Vec<&DeviceFiles> = files.iter().filter(applies).collect();
    let paths: Vec<&String> = lines.iter().flat_map(|line| &line.paths).collect();
    if paths.len() as u64 == count {
        lines.iter().for_each(|line| line.setting.translated("the nodes' devices"));
        return paths.iter().map(|path| json!({ "type": name, "file": path })).collect();
    }
    for line in lines {
        line.setting.lost("The files do not match the node's count. Add them to the device's table in agent.toml.");
    }
    vec![json!({ "type": name, "count": count })]
}
