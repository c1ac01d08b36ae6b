//! The columns of `sinfo`.

use client::output::humanize::labelled;
use job_runtime::slurm_env::{CLUSTER, hostlist};
use proto::v1;

use crate::format::columns::{Field, field};
use crate::format::times::{moment, short_span};
use crate::query::job_view::{NULL, or};
use crate::query::nodes::{
    State, address, cores_per_socket, cpu_load, format_load, free_mem_mib, gres, reason_stamp, reservation, sockets,
    used_cores, used_mem_mib,
};

const UNKNOWN: &str = "Unknown";
/// Columns that count or list the nodes of a row.
pub const COUNTS: [&str; 7] = ["AllocNodes", "Cluster", "CPUsState", "NodeAI", "NodeAIOT", "NodeList", "Nodes"];
/// Columns that show the least value or a range where nodes differ.
pub const RANGES: &[&str] =
    &["AllocMem", "Cores", "CPUs", "CPUsLoad", "Disk", "FreeMem", "Memory", "SocketCoreThread", "Sockets", "Weight"];

/// Nodes of one row. A partition without nodes has a row, too.
#[derive(Clone, Debug, Default)]
pub struct Group {
    pub partition: v1::Partition,
    pub nodes: Vec<v1::Node>,
}

impl Group {
    fn first(&self, of: impl FnOnce(&v1::Node) -> String) -> String {
        self.nodes.first().map_or_else(|| "n/a".to_owned(), of)
    }

    /// `64`, or `64+` if some nodes have more.
    fn least(&self, of: impl Fn(&v1::Node) -> u64) -> String {
        let least = self.nodes.iter().map(&of).min().unwrap_or(0);
        let more = if self.nodes.iter().any(|node| of(node) > least) { "+" } else { "" };
        format!("{least}{more}")
    }

    /// The least and greatest measurement of the nodes that have one.
    pub fn extremes(&self, of: fn(&v1::Node) -> Option<u64>) -> Option<(u64, u64)> {
        let measured = || self.nodes.iter().filter_map(of);
        measured().min().zip(measured().max())
    }

    /// `0.50`, `0.50-4.35` if the nodes differ, or `N/A`.
    fn measured(&self, of: fn(&v1::Node) -> Option<u64>, format: fn(u64) -> String) -> String {
        match self.extremes(of) {
            None => "N/A".to_owned(),
            Some((least, most)) if least == most => format(least),
            Some((least, most)) => format!("{}-{}", format(least), format(most)),
        }
    }

    fn list(&self) -> String {
        hostlist(self.nodes.iter().map(|node| node.name.as_str()))
    }

    /// In use, idle, out of service, and all.
    fn counts(&self, of: impl Fn(&v1::Node) -> (u32, u32)) -> [u32; 4] {
        let mut counts = [0; 4];
        for node in &self.nodes {
            let (used, all) = of(node);
            let free = all - used.min(all);
            counts[0] += used;
            counts[if State::from_node(node).is_in_service() { 1 } else { 2 }] += free;
            counts[3] += all;
        }
        counts
    }

    pub fn cpu_counts(&self) -> [u32; 4] {
        self.counts(|node| (used_cores(node), node.cores))
    }

    pub fn node_counts(&self) -> [u32; 4] {
        self.counts(|node| (u32::from(State::from_node(node).is_in_use()), 1))
    }
}

fn joined(counts: &[u32]) -> String {
    counts.iter().map(u32::to_string).collect::<Vec<_>>().join("/")
}

fn partition(group: &Group) -> String {
    format!("{}{}", group.partition.name, if group.partition.is_default { "*" } else { "" })
}

fn limit(ms: u64) -> String {
    if ms == 0 { "infinite".to_owned() } else { short_span(i64::try_from(ms / 1_000).unwrap_or(i64::MAX)) }
}

fn labels(group: &Group) -> String {
    group.first(|node| or(&labelled(&node.labels).join(","), NULL))
}

fn reason(group: &Group) -> String {
    group.first(|node| or(&node.reason, "none"))
}

fn null(_: &Group) -> String {
    NULL.to_owned()
}

fn reason_time(group: &Group) -> String {
    moment(group.nodes.first().and_then(reason_stamp).map_or(0, |(unix_ms, _)| unix_ms), UNKNOWN)
}

fn reason_user(group: &Group) -> String {
    group.nodes.first().and_then(reason_stamp).map_or(UNKNOWN, |(_, user)| user).to_owned()
}

/// `root(0)`, if the user has an account here.
fn reason_user_with_id(group: &Group) -> String {
    let name = reason_user(group);
    match nix::unistd::User::from_name(&name) {
        Ok(Some(user)) => format!("{name}({})", user.uid),
        _ => name,
    }
}

fn one(_: &Group) -> String {
    "1".to_owned()
}

fn socket_count(group: &Group) -> String {
    group.least(|node| sockets(node).into())
}

fn cores(group: &Group) -> String {
    group.least(|node| cores_per_socket(node).into())
}

fn time(group: &Group) -> String {
    limit(group.partition.max_limit_ms)
}

fn default_time(group: &Group) -> String {
    if group.partition.default_limit_ms == 0 { "n/a".to_owned() } else { limit(group.partition.default_limit_ms) }
}

pub const FIELDS: &[Field<Group>] = &[
    field("AllocMem", ' ', "ALLOCMEM", |group| group.least(used_mem_mib)),
    field("AllocNodes", 'S', "ALLOCNODES", |_| "all".to_owned()),
    field("Available", 'a', "AVAIL", |_| "up".to_owned()),
    field("Cluster", 'V', "CLUSTER", |_| CLUSTER.to_owned()),
    field("Comment", ' ', "COMMENT", null),
    field("Cores", 'Y', "CORES", cores),
    field("CPUs", 'c', "CPUS", |group| group.least(|node| node.cores.into())),
    field("CPUsLoad", 'O', "CPU_LOAD", |group| group.measured(cpu_load, format_load)),
    field("CPUsState", 'C', "CPUS(A/I/O/T)", |group| joined(&group.cpu_counts())),
    field("DefaultTime", 'L', "DEFAULTTIME", default_time),
    field("Disk", 'd', "TMP_DISK", |_| "0".to_owned()),
    field("Extra", ' ', "EXTRA", null),
    field("Features", 'f', "AVAIL_FEATURES", labels),
    field("features_act", 'b', "ACTIVE_FEATURES", labels),
    field("FreeMem", 'e', "FREE_MEM", |group| group.measured(free_mem_mib, |mib| mib.to_string())),
    field("Gres", 'G', "GRES", |group| group.first(|node| gres(node, false))),
    field("GresUsed", ' ', "GRES_USED", |group| group.first(|node| gres(node, true))),
    field("Groups", 'g', "GROUPS", |_| "all".to_owned()),
    field("MaxCPUsPerNode", 'B', "MAX_CPUS_PER_NODE", |_| "UNLIMITED".to_owned()),
    field("Memory", 'm', "MEMORY", |group| group.least(|node| node.mem_mib)),
    field("NodeAddr", 'o', "NODE_ADDR", |group| group.first(|node| address(node).0.to_owned())),
    field("NodeAI", 'A', "NODES(A/I)", |group| joined(&group.node_counts()[..2])),
    field("NodeAIOT", 'F', "NODES(A/I/O/T)", |group| joined(&group.node_counts())),
    field("NodeHost", 'n', "HOSTNAMES", |group| group.first(|node| node.name.clone())),
    field("NodeList", 'N', "NODELIST", Group::list).whole(),
    field("Nodes", 'D', "NODES", |group| group.nodes.len().to_string()),
    field("OverSubscribe", 'h', "OVERSUBSCRIBE", |_| "NO".to_owned()),
    field("Partition", 'P', "PARTITION", partition),
    field("PartitionName", 'R', "PARTITION", |group| group.partition.name.clone()),
    field("Port", ' ', "PORT", |group| group.nodes.first().map_or(0, |node| address(node).1).to_string()),
    field("PreemptMode", 'M', "PREEMPT_MODE", |_| "REQUEUE".to_owned()),
    field("PriorityJobFactor", 'I', "PRIO_JOB_FACTOR", one),
    field("PriorityTier", 'p', "PRIO_TIER", one),
    field("Reason", 'E', "REASON", reason),
    field("Reservation", 'i', "RESERVATION", |group| group.first(reservation)),
    field("Root", 'r', "ROOT", |_| "no".to_owned()),
    field("Size", 's', "JOB_SIZE", |_| "1-infinite".to_owned()),
    field("Sockets", 'X', "SOCKETS", socket_count),
    field("SocketCoreThread", 'z', "S:C:T", |group| format!("{}:{}:1", socket_count(group), cores(group))),
    field("StateCompact", 't', "STATE", |group| group.first(|node| State::from_node(node).short().to_owned())),
    field("StateComplete", ' ', "STATECOMPLETE", |group| group.first(|node| State::from_node(node).name().to_owned())),
    field("StateLong", 'T', "STATE", |group| group.first(|node| State::from_node(node).name().to_owned())),
    field("Threads", 'Z', "THREADS", one),
    field("Time", 'l', "TIMELIMIT", time),
    field("TimeStamp", 'H', "TIMESTAMP", reason_time),
    field("User", 'u', "USER", reason_user),
    field("UserLong", 'U', "USER", reason_user_with_id),
    field("Version", 'v', "VERSION", |group| group.first(|node| node.version.clone())),
    field("Weight", 'w', "WEIGHT", one),
];
