//! Nodes as sinfo and scontrol show them.

use std::collections::{BTreeMap, HashMap};

use client::connect::calls::read_mode;
use proto::{Client, Error, v1};
use vocabulary::NodeState;

/// The state of a node by its short and its full name, in the order of sinfo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Mixed,
    Allocated,
    Idle,
    Reserved,
    Maintenance,
    Draining,
    Drained,
    Down,
}

impl State {
    pub fn from_node(node: &v1::Node) -> Self {
        let window =
            |maintenance: bool| node.windows.iter().any(|window| window.begun && window.maintenance == maintenance);
        let gpus_free = node.gpus.iter().filter(|gpu| gpu.token == 0).count();
        let is_full = if node.gpus.is_empty() { node.cores_free == 0 } else { gpus_free == 0 };
        match NodeState::parse(&node.state) {
            NodeState::Ready if window(true) => Self::Maintenance,
            NodeState::Ready if node.leases > 0 && is_full => Self::Allocated,
            NodeState::Ready if node.leases > 0 => Self::Mixed,
            NodeState::Ready if window(false) => Self::Reserved,
            NodeState::Ready => Self::Idle,
            NodeState::Out if node.leases > 0 => Self::Draining,
            NodeState::Out => Self::Drained,
            _ => Self::Down,
        }
    }

    pub fn short(self) -> &'static str {
        self.names().0
    }

    pub fn name(self) -> &'static str {
        self.names().1
    }

    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Mixed => ("mix", "mixed"),
            Self::Allocated => ("alloc", "allocated"),
            Self::Idle => ("idle", "idle"),
            Self::Reserved => ("resv", "reserved"),
            Self::Maintenance => ("maint", "maint"),
            Self::Draining => ("drng", "draining"),
            Self::Drained => ("drain", "drained"),
            Self::Down => ("down*", "down*"),
        }
    }

    /// Whether a word of `--states` means it.
    pub fn is(self, word: &str) -> bool {
        let (short, name) = self.names();
        let drains = [Self::Draining, Self::Drained].contains(&self);
        let plain = |name: &str| name.trim_end_matches('*').eq_ignore_ascii_case(word);
        let is_in_class = match word.to_ascii_lowercase().as_str() {
            "all" => true,
            "alloc" | "allocated" => self.is_in_use(),
            "drain" => drains,
            "no_respond" => self == Self::Down,
            _ => false,
        };
        plain(short) || plain(name) || is_in_class
    }

    /// Whether jobs run there.
    pub fn is_in_use(self) -> bool {
        [Self::Mixed, Self::Allocated, Self::Draining].contains(&self)
    }

    /// Whether jobs may start there.
    pub fn is_in_service(self) -> bool {
        self < Self::Maintenance
    }
}

/// When a node that takes no jobs got its reason, in Unix ms, and from whom; `None` if that is not recorded.
pub fn reason_stamp(node: &v1::Node) -> Option<(i64, &str)> {
    (node.state != NodeState::Ready && node.since_unix_ms != 0)
        .then_some((node.since_unix_ms, node.changed_by.as_str()))
}

/// All nodes, by name.
pub async fn all(client: &Client) -> Result<Vec<v1::Node>, Error> {
    const PAGE_SIZE: u32 = 500;
    let (mut nodes, mut page) = (Vec::new(), String::new());
    loop {
        let reply = client
            .list_nodes(v1::ListNodesRequest { read: read_mode(false), limit: PAGE_SIZE, page, names: Vec::new() })
            .await?;
        nodes.extend(reply.nodes);
        page = reply.next_page;
        if page.is_empty() {
            nodes.sort_by(|a: &v1::Node, b| a.name.cmp(&b.name));
            return Ok(nodes);
        }
    }
}

/// The type of each GPU, by its UUID.
pub type GpuTypes = HashMap<String, String>;

pub async fn gpu_types(client: &Client) -> Result<GpuTypes, Error> {
    Ok(all(client).await?.into_iter().flat_map(|node| node.gpus).map(|gpu| (gpu.uuid, gpu.r#type)).collect())
}

/// `gpu:h100:8`, with other devices behind it. `used`: those that jobs hold.
pub fn gres(node: &v1::Node, used: bool) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for gpu in &node.gpus {
        *counts.entry(&gpu.r#type).or_default() += usize::from(!used || gpu.token != 0);
    }
    let gpus = counts.into_iter().map(|(kind, count)| format!("gpu:{kind}:{count}"));
    let mut devices: Vec<String> = node
        .devices
        .iter()
        .map(|(of, count)| format!("{of}:{}", if used { count.count - count.free } else { count.count }))
        .collect();
    devices.sort_unstable();
    let resources: Vec<String> = gpus.chain(devices).collect();
    if resources.is_empty() { super::job_view::NULL.to_owned() } else { resources.join(",") }
}

/// Ares places cores by NUMA domain, so each counts as a socket, as under Slurm's `numa_node_as_socket`.
pub fn sockets(node: &v1::Node) -> u32 {
    node.cores_by_numa.iter().filter(|cores| **cores > 0).count().max(1) as u32
}

pub fn cores_per_socket(node: &v1::Node) -> u32 {
    node.cores / sockets(node)
}

/// The host and port of the node's agent.
pub fn address(node: &v1::Node) -> (&str, u16) {
    match node.address.rsplit_once(':') {
        Some((host, port)) => (host.trim_matches(['[', ']']), port.parse().unwrap_or(0)),
        None => (&node.name, 0),
    }
}

pub fn used_cores(node: &v1::Node) -> u32 {
    node.cores.saturating_sub(node.cores_free)
}

/// The measured load average, in hundredths.
pub fn cpu_load(node: &v1::Node) -> Option<u64> {
    node.host_load.map(|load| load.load_centi.into())
}

/// The measured memory that the kernel could give to processes.
pub fn free_mem_mib(node: &v1::Node) -> Option<u64> {
    node.host_load.map(|load| load.mem_available_mib)
}

/// `4.35`, from hundredths.
pub fn format_load(centi: u64) -> String {
    format!("{}.{:02}", centi / 100, centi % 100)
}

pub fn used_mem_mib(node: &v1::Node) -> u64 {
    node.mem_mib.saturating_sub(node.mem_free_mib)
}

/// The reservation that has begun on the node; empty if none.
pub fn reservation(node: &v1::Node) -> String {
    node.windows.iter().find(|window| window.begun).map(|window| window.reservation.clone()).unwrap_or_default()
}

/// `cpu=8,mem=64000M,billing=8,gres/gpu=2`: the sum over these nodes.
pub fn configured_tres<'a>(nodes: impl IntoIterator<Item = &'a v1::Node>) -> String {
    let (mut cpus, mut mem_mib, mut gpus) = (0, 0, 0);
    for node in nodes {
        cpus += node.cores;
        mem_mib += node.mem_mib;
        gpus += node.gpus.len();
    }
    tres(cpus, mem_mib, gpus)
}

pub fn used_tres(node: &v1::Node) -> String {
    tres(used_cores(node), used_mem_mib(node), node.gpus.iter().filter(|gpu| gpu.token != 0).count())
}

fn tres(cpus: u32, mem_mib: u64, gpus: usize) -> String {
    let gpus = if gpus == 0 { String::new() } else { format!(",gres/gpu={gpus}") };
    if cpus == 0 && mem_mib == 0 { String::new() } else { format!("cpu={cpus},mem={mem_mib}M,billing={cpus}{gpus}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_states_map_to_slurm_states() {
        let gpu = |token| v1::Gpu { r#type: "h100".into(), token, ..Default::default() };
        let node = |state: &str, leases, gpus: &[u64]| v1::Node {
            state: state.into(),
            leases,
            gpus: gpus.iter().map(|token| gpu(*token)).collect(),
            cores: 8,
            cores_free: 2,
            ..Default::default()
        };
        for (node, wanted) in [
            (node("READY", 0, &[0, 0]), "idle"),
            (node("READY", 1, &[7, 0]), "mix"),
            (node("READY", 1, &[7, 7]), "alloc"),
            (node("READY", 1, &[]), "mix"),
            (node("OUT", 1, &[7, 0]), "drng"),
            (node("OUT", 0, &[]), "drain"),
            (node("SILENT", 1, &[7, 0]), "down*"),
        ] {
            assert_eq!(State::from_node(&node).short(), wanted, "{node:?}");
        }
        assert!(State::Draining.is("drain") && State::Down.is("DOWN") && !State::Idle.is("drain"));
        assert!(State::Mixed.is("alloc") && !State::Allocated.is("mix"));
        let some = node("READY", 1, &[7, 0]);
        assert_eq!((gres(&some, false).as_str(), gres(&some, true).as_str()), ("gpu:h100:2", "gpu:h100:1"));
    }
}
