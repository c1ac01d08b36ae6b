//! Slurm's defaults, where those of Ares differ.
//!
//! No line of the configuration has these settings, so they form a record of their own, with line 0.

use std::collections::BTreeSet;

use super::cluster::Cluster;
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::{catalog, nodes, values};

const DEFAULT_MEMORY: [&str; 3] = ["defmempercpu", "defmempergpu", "defmempernode"];
const CPU_JOBS_NOTE: &str = "Jobs without GPUs together hold at most half of a GPU node's cores and memory. To let them \
    fill it, set cpu-job-share in [policy] to 1.";

pub(super) fn record(file: String, records: &[Record]) -> Record {
    let cluster = Cluster::new(records);
    let is_set = |id: &str| cluster.get(id).is_some_and(|setting| !setting.is(&["0"]));
    let setting = |key: &str, value: &str| Setting::new(key, value, key.to_ascii_lowercase());
    let priority = setting("Priority", "for operators only");
    priority.translated("max-priority in [policy], which also keeps users from a negative nice");

    let mut settings = vec![priority];
    let mut lost = |key: &str, value: &str, note: &str| {
        let implied = setting(key, value);
        implied.lost(note);
        settings.push(implied);
    };
    if !is_set("defcpupergpu") && !cores_per_gpu(records).is_empty() {
        lost("DefCpuPerGPU", "one CPU per task", &default_cores_note(records));
    }
    if !cores_per_gpu(records).is_empty() {
        lost("MaxCPUsPerNode", "unlimited", CPU_JOBS_NOTE);
    }
    if !DEFAULT_MEMORY.into_iter().any(is_set) {
        lost("DefMemPerNode", "unlimited", catalog::DEFAULT_MEMORY_NOTE);
    }
    if cluster.get("prioritytype").is_none() && !is_set("priorityweightfairshare") {
        let note = "Tenants and users go by fair share. For the order of submission, set order in [policy] to fifo.";
        lost("PriorityType", "first in, first out", note);
    }
    let cgroup: Vec<&Record> = of_kind(records, Kind::Cgroup).collect();
    let is_cgroup_conf_missing = cluster.cgroup_plugin().is_some() && cgroup.is_empty();
    for key in ["ConstrainCores", "ConstrainDevices", "ConstrainRAMSpace"] {
        if !is_cgroup_conf_missing && effective(&cgroup, &key.to_ascii_lowercase()).is_none() {
            lost(key, "no", catalog::CONFINED_NOTE);
        }
    }
    Record { kind: Kind::Implied, file, line: 0, parent: String::new(), settings }
}

/// What a GPU job gets in Ares if it requests no cores.
fn default_cores_note(records: &[Record]) -> String {
    let shares: Vec<String> = cores_per_gpu(records).into_iter().flatten().map(|cores| cores.to_string()).collect();
    let here = if shares.is_empty() { String::new() } else { format!(" (here {} per GPU)", shares.join(" or ")) };
    format!(
        "A GPU job that requests no cores gets its GPUs' share of the node{here}, or down to half on a busy node. For \
         a fixed number, set cores or cores-per-gpu in a rule's default."
    )
}

/// For each kind of GPU node; `None` if its line does not give its CPUs.
fn cores_per_gpu(records: &[Record]) -> BTreeSet<Option<u64>> {
    let mut shares = BTreeSet::new();
    for (_, layers) in nodes::definitions(records) {
        let number = |id: &str| values::parse_count(&effective(&layers, id)?.value);
        let gpus = effective(&layers, "gres").map_or(0, nodes::gpu_count);
        let from_sockets = || {
            let cores = number("sockets")?.checked_mul(number("corespersocket")?)?;
            cores.checked_mul(number("threadspercore").unwrap_or(1))
        };
        if gpus > 0 {
            shares.insert(number("cpus").or(number("procs")).or_else(from_sockets).map(|cpus| (cpus / gpus).max(1)));
        }
    }
    shares
}
