//! Shape builders: `gpus(4)` is one process with four GPUs, and `on_nodes(2).ranks(8).gpus(1)` has eight single-GPU
//! processes on each of two nodes. Counts default to one.
#![allow(dead_code, reason = "tests of several crates use their part")]

use super::Shape;

/// A job's node and process counts, before its GPUs are specified.
pub struct Ranks {
    nodes: u16,
    on_each: u16,
}

pub fn gpus(count: u16) -> Shape {
    on_nodes(1).gpus(count)
}

pub fn on_nodes(nodes: u16) -> Ranks {
    Ranks { nodes, on_each: 1 }
}

/// An open shape: as few nodes as can hold its GPUs.
pub fn any_nodes() -> Ranks {
    on_nodes(0)
}

impl Ranks {
    /// So many processes on each node.
    pub fn ranks(self, on_each: u16) -> Self {
        Self { on_each, ..self }
    }

    /// So many GPUs for each process.
    pub fn gpus(self, gpus_per_rank: u16) -> Shape {
        Shape {
            nodes: self.nodes,
            ranks_per_node: self.on_each,
            gpus_per_rank,
            gpu_types: [].into(),
            cores_per_rank: 0,
            mem_mib_per_rank: 0,
            mix_types: false,
            min_bandwidth_mbps: 0,
            host: Default::default(),
            topology: None,
            node_selector: None,
        }
    }
}
