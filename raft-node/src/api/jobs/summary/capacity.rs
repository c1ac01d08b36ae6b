//! The free and total GPUs of partitions and GPU types.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::GpuState;
use statemachine::record::{GpuShare, Node};
use statemachine::spec::{Shape, accepts};
use statemachine::{GpuTypeId, NodeId, State};

use crate::api::admin::cluster::hidden_nodes;
use crate::api::overview::gpu_states;

/// Numbers of free and of all GPUs.
type Count = (u32, u32);

pub(super) struct Capacity<'a> {
    nodes: Vec<(&'a Node, Count)>,
    types: BTreeMap<&'a GpuTypeId, GpusOfType>,
}

#[derive(Default)]
struct GpusOfType {
    count: Count,
    largest_mib: u32,
}

fn sum(counts: impl IntoIterator<Item = Count>) -> Count {
    counts.into_iter().fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1))
}

impl<'a> Capacity<'a> {
    /// Counts as the dashboard's map does.
    pub fn new(state: &'a State, silent_nodes: &BTreeSet<NodeId>) -> Self {
        let hidden = hidden_nodes(state, silent_nodes);
        let mut capacity = Self { nodes: Vec::new(), types: BTreeMap::new() };
        for (id, node) in state.nodes.iter().filter(|(id, _)| !hidden.contains(id)) {
            let (node, mut on_node) = (&node.value, (0, 0));
            let gpus = node.gpus.iter().zip(gpu_states(state, *id, node, silent_nodes.contains(id)));
            for (gpu, gpu_state) in gpus.filter(|(_, gpu_state)| *gpu_state != GpuState::Gone) {
                let count = (u32::from(gpu_state == GpuState::Free), 1);
                on_node = sum([on_node, count]);
                let of_type = capacity.types.entry(&gpu.gpu_type).or_default();
                of_type.count = sum([of_type.count, count]);
                of_type.largest_mib = of_type.largest_mib.max(gpu.mem_mib);
            }
            capacity.nodes.push((node, on_node));
        }
        capacity
    }

    pub fn gpu_types(&self) -> impl Iterator<Item = &'a GpuTypeId> {
        self.types.keys().copied()
    }

    pub fn of_cluster(&self) -> Count {
        sum(self.types.values().map(|gpus| gpus.count))
    }

    pub fn of_types(&self, types: &[GpuTypeId]) -> Count {
        sum(self.accepted(types).map(|gpus| gpus.count))
    }

    /// `names` are separated by commas. Unless the site has defined it, `main` has all nodes.
    pub fn of_partitions(&self, state: &State, names: &str) -> Count {
        let is_in = |node: &Node, name: &str| {
            state.meta.partitions.get(name).is_none_or(|partition| partition.constraint.holds(node))
        };
        let nodes = self.nodes.iter().filter(|(node, _)| names.split(',').any(|name| is_in(node, name)));
        sum(nodes.map(|(_, count)| *count))
    }

    /// The thousandths of GPUs that a job needs at least. A share by memory is smallest on the largest GPU.
    pub fn least_gpu_milli(&self, shape: &Shape) -> u64 {
        let Some(request) = shape.share_request() else { return shape.gpu_milli().into() };
        let largest_mib = self.accepted(&shape.gpu_types).map(|gpus| gpus.largest_mib).max().unwrap_or(0);
        GpuShare::milli_or_full(request.on_gpu(largest_mib)).into()
    }

    fn accepted(&self, types: &[GpuTypeId]) -> impl Iterator<Item = &GpusOfType> {
        self.types.iter().filter(move |(id, _)| accepts(types, ***id)).map(|(_, gpus)| gpus)
    }
}
