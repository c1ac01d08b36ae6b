//! Machines as sinfo and scontrol show them.

use std::collections::BTreeMap;

use client::connect::calls::read_mode;
use proto::{Client, Error, v1};

/// The state of a machine by its short and its full name, in the order of sinfo.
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
        match node.state.as_str() {
            "READY" if window(true) => Self::Maintenance,
            "READY" if node.leases > 0 && is_full => Self::Allocated,
            "READY" if node.leases > 0 => Self::Mixed,
            "READY" if window(false) => Self::Reserved,
            "READY" => Self::Idle,
            "OUT" if node.leases > 0 => Self::Draining,
            "OUT" => Self::Drained,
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
        plain(short) || plain(name) || drains && word.eq_ignore_ascii_case("drain")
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

/// All machines, by name.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_has_one_state() {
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
        let some = node("READY", 1, &[7, 0]);
        assert_eq!((gres(&some, false).as_str(), gres(&some, true).as_str()), ("gpu:h100:2", "gpu:h100:1"));
    }
}
