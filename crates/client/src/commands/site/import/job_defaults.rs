//! The default cores and memory of the cluster and of each partition, as rules.

use super::cluster::Cluster;
use super::limits::Quantity;
use super::partitions::Partition;
use super::record::Setting;
use super::rules::{Rules, Scope};

/// Slurm's key, the rule's key, and what they count.
type Key = (&'static str, &'static str, Quantity);

const PER_GPU: [Key; 2] =
    [("defcpupergpu", "cores-per-gpu", Quantity::Cores), ("defmempergpu", "mem-per-gpu", Quantity::Mem)];
const PER_CORE: Key = ("defmempercpu", "mem-per-core", Quantity::Mem);
const PER_NODE: Key = ("defmempernode", "mem", Quantity::Mem);

/// Among defaults the rule with the most conditions wins, so a partition's and those per GPU go first, as in Slurm.
pub(super) fn translate(cluster: &Cluster, partitions: &[Partition], rules: &mut Rules) {
    add_defaults(&Scope::all(), |id| cluster.get(id), rules);
    for partition in partitions {
        add_defaults(&partition.scope(), |id| partition.get(id), rules);
    }
}

fn add_defaults<'a>(scope: &Scope, get: impl Fn(&str) -> Option<&'a Setting>, rules: &mut Rules) {
    let mut add = |scope: &Scope, (id, key, quantity): &Key| {
        // 0 sets no default.
        let setting = get(id).filter(|setting| !setting.is(&["0"]))?;
        let amount = quantity.read(setting)?;
        rules.add_entry(scope, "default", key, quantity.to_value(amount), &[setting]);
        Some(amount)
    };
    // Slurm accepts only one of these two.
    if add(scope, &PER_CORE).is_none() {
        add(scope, &PER_NODE);
    }
    for key in &PER_GPU {
        add(&scope.clone().only_gpu_jobs(), key);
    }
}
