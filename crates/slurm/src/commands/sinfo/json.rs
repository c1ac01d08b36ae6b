//! The rows of `sinfo --json`, and the nodes and partitions of `scontrol --json show`.

use client::output::humanize::labelled;
use client::partitions::has;
use job_runtime::slurm_env::{CLUSTER, hostlist};
use proto::v1;
use serde_json::json;

use super::fields::Group;
use crate::format::json::{Record, empty_list, infinite, limit, number, unset};
use crate::query::job_view::NULL;
use crate::query::nodes::{
    self, State, address, configured_tres, cores_per_socket, sockets, used_cores, used_mem_mib, used_tres,
};

/// The columns in which the nodes of one row agree, so that its first node stands for all.
pub const SHARED_COLUMNS: &str =
    "Partition,StateLong,Reason,TimeStamp,User,Reservation,Features,Gres,GresUsed,CPUs,Sockets,Memory,AllocMem";

/// `all`: the nodes of the cluster.
pub fn group(group: &Group, all: &[v1::Node]) -> Record {
    let first = group.nodes.first().cloned().unwrap_or_default();
    let (reason_ms, reason_user) = nodes::reason_stamp(&first).unwrap_or_default();
    let names: Vec<&str> = group.nodes.iter().map(|node| node.name.as_str()).collect();
    let (least_load, most_load) = group.extremes(nodes::cpu_load).unwrap_or_default();
    let free_mib = group.extremes(nodes::free_mem_mib);
    let mut record = Record::default();
    for (kind, counts) in [("nodes", group.node_counts()), ("cpus", group.cpu_counts())] {
        for (state, count) in ["allocated", "idle", "other", "total"].into_iter().zip(counts) {
            record.set(&format!("{kind}/{state}"), count);
        }
    }
    record
        .fill("comment extra", "")
        .fill("port disk/minimum disk/maximum", 0)
        .fill("threads/minimum threads/maximum weight/minimum weight/maximum", 1)
        .set("cluster", CLUSTER)
        .set("partition", partition(&group.partition, all))
        .fill("nodes/nodes nodes/hostnames", names)
        .set("nodes/addresses", group.nodes.iter().map(|node| address(node).0).collect::<Vec<_>>())
        .set("node/state", if group.nodes.is_empty() { vec!["UNKNOWN"] } else { states(&first) })
        .set("reason/description", first.reason.as_str())
        .set("reason/time", reason_ms / 1_000)
        .set("reason/user", reason_user)
        .set("reservation", nodes::reservation(&first))
        .fill("cpus/minimum cpus/maximum", first.cores)
        .fill("sockets/minimum sockets/maximum", sockets(&first))
        .fill("cores/minimum cores/maximum", cores_per_socket(&first))
        .set("cpus/per_node/max", infinite())
        .fill("memory/minimum memory/maximum", first.mem_mib)
        .set("cpus/load/minimum", least_load)
        .set("cpus/load/maximum", most_load)
        .set("memory/free/minimum", free_mib.map_or_else(unset, |(least, _)| number(least)))
        .set("memory/free/maximum", free_mib.map_or_else(unset, |(_, most)| number(most)))
        .set("memory/allocated", used_mem_mib(&first))
        .fill("features/total features/active", labelled(&first.labels).join(","))
        .set("gres/total", gres(&first, false))
        .set("gres/used", gres(&first, true));
    record
}

pub fn node(node: &v1::Node, partitions: &[v1::Partition]) -> Record {
    let own = partitions.iter().filter(|partition| has(partition, &node.name));
    let (reason_ms, reason_user) = nodes::reason_stamp(node).unwrap_or_default();
    let mut record = Record::default();
    record
        .fill("architecture burstbuffer_network_address comment extra gres_drained mcs_label operating_system", "")
        .fill("owner specialized_cpus", "")
        .fill("boot_time cpu_binding last_busy slurmd_start_time specialized_cores", 0)
        .fill("specialized_memory temporary_disk", 0)
        .fill("boards threads weight", 1)
        .set("resume_after", unset())
        .fill("energy external_sensors power", json!({}))
        .set("next_state_after_reboot", empty_list())
        .fill("name hostname", node.name.as_str())
        .set("address", address(node).0)
        .set("port", address(node).1)
        .set("cluster_name", CLUSTER)
        .set("version", node.version.as_str())
        .set("partitions", own.map(|partition| partition.name.as_str()).collect::<Vec<_>>())
        .set("state", states(node))
        .set("reason", node.reason.as_str())
        .set("reason_changed_at", reason_ms / 1_000)
        .set("reason_set_by_user", reason_user)
        .set("reservation", nodes::reservation(node))
        .fill("features active_features", labelled(&node.labels))
        .fill("cpus effective_cpus", node.cores)
        .set("sockets", sockets(node))
        .set("cores", cores_per_socket(node))
        .set("alloc_cpus", used_cores(node))
        .set("alloc_idle_cpus", node.cores_free)
        .set("real_memory", node.mem_mib)
        .set("alloc_memory", used_mem_mib(node))
        .set("cpu_load", nodes::cpu_load(node).map_or_else(unset, number))
        .set("free_mem", nodes::free_mem_mib(node).map_or_else(unset, number))
        .set("gres", gres(node, false))
        .set("gres_used", gres(node, true))
        .set("tres", configured_tres([node]))
        .set("tres_used", used_tres(node))
        .set("tres_weighted", f64::from(used_cores(node)));
    record
}

/// `all`: the nodes of the cluster.
pub fn partition(partition: &v1::Partition, all: &[v1::Node]) -> Record {
    let own: Vec<&v1::Node> = all.iter().filter(|node| has(partition, &node.name)).collect();
    let default_limit = if partition.default_limit_ms == 0 { unset() } else { limit(partition.default_limit_ms) };
    let mut record = Record::default();
    record
        .fill("accounts/deny alternate defaults/job groups/allowed node_sets", "")
        .fill("nodes/allowed_allocation qos/allowed qos/assigned qos/deny tres/billing_weights", "")
        .fill("cpus/task_binding defaults/memory_per_cpu grace_time maximums/memory_per_cpu minimums/nodes", 0)
        .fill("maximums/shares priority/job_factor priority/tier", 1)
        .fill("maximums/cpus_per_node maximums/cpus_per_socket maximums/nodes", infinite())
        .fill("maximums/over_time_limit suspend_time timeouts/resume timeouts/suspend", unset())
        .set("name", partition.name.as_str())
        .set("cluster", CLUSTER)
        .set("accounts/allowed", partition.tenants.join(","))
        .set("defaults/time", default_limit)
        .set("maximums/time", limit(partition.max_limit_ms))
        .set("nodes/configured", hostlist(own.iter().map(|node| node.name.as_str())))
        .set("nodes/total", own.len())
        .set("cpus/total", own.iter().map(|node| node.cores).sum::<u32>())
        .set("tres/configured", configured_tres(own));
    record
}

/// The base state, and then its flags.
fn states(node: &v1::Node) -> Vec<&'static str> {
    let usage = if node.leases > 0 { "ALLOCATED" } else { "IDLE" };
    match State::from_node(node) {
        State::Mixed => vec!["MIXED"],
        State::Allocated | State::Idle => vec![usage],
        State::Reserved => vec![usage, "RESERVED"],
        State::Maintenance => vec![usage, "MAINTENANCE"],
        State::Draining | State::Drained => vec![usage, "DRAIN"],
        State::Down => vec!["DOWN", "NOT_RESPONDING"],
    }
}

fn gres(node: &v1::Node, used: bool) -> String {
    Some(nodes::gres(node, used)).filter(|gres| gres != NULL).unwrap_or_default()
}
