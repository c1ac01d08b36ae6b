//! Lower bounds on when each node has a given number of GPUs free. Placements can only delay that, so the bounds are
//! computed once per plan. A search for a start visits nodes in this order and stops after the first certain start.

use std::borrow::Cow;
use std::collections::BTreeMap;

use smallvec::{SmallVec, smallvec};
use statemachine::nodes::fit;
use statemachine::record::{Node, NodeAdmin};
use statemachine::spec::Shape;
use statemachine::{GpuTypeId, NodeId};

use crate::placement::free_resources::PlanNodes;

/// Indexed by the accepted GPU types (empty = any), then by the number of GPUs.
#[derive(Default)]
pub(crate) struct GpuAvailability(BTreeMap<Vec<GpuTypeId>, Vec<AvailableNodes>>);

/// The nodes in service that can free a given number of GPUs, each with the cluster time at which it does.
#[derive(Clone, Default)]
struct AvailableNodes {
    nodes: Vec<(u64, NodeId)>,
    is_sorted: bool,
}

impl GpuAvailability {
    /// The nodes that can free the shape's GPUs, by time and then by id, restricted to `allowed` if that is given. Adds
    /// the cost to `steps`.
    pub fn for_shape(
        &mut self,
        nodes: &PlanNodes<'_>,
        shape: &Shape,
        allowed: Option<&[NodeId]>,
        steps: &mut u64,
    ) -> Cow<'_, [(u64, NodeId)]> {
        if let Some(allowed) = allowed {
            *steps += allowed.len() as u64;
            return Cow::Owned(for_nodes(nodes, shape, allowed));
        }
        let by_count = self.0.entry(shape.gpu_types.to_vec()).or_insert_with(|| {
            *steps += nodes.state.nodes.len() as u64;
            for_types(nodes, &shape.gpu_types)
        });
        let Some(available) = by_count.get_mut(shape.whole_gpus_per_node() as usize) else { return Cow::default() };
        if !available.is_sorted {
            available.nodes.sort_unstable();
            available.is_sorted = true;
        }
        Cow::Borrowed(&available.nodes)
    }
}

fn for_nodes(nodes: &PlanNodes<'_>, shape: &Shape, allowed: &[NodeId]) -> Vec<(u64, NodeId)> {
    let gpus = shape.whole_gpus_per_node() as usize;
    let first = |id: &NodeId| {
        let node = nodes.state.nodes.get(id).filter(|node| is_in_service(nodes, *id, &node.value))?;
        let times = free_at(nodes, *id, &node.value, &shape.gpu_types);
        times.into_iter().find(|(_, count)| *count >= gpus).map(|(time, _)| (time, *id))
    };
    let mut found: Vec<(u64, NodeId)> = allowed.iter().filter_map(first).collect();
    found.sort_unstable();
    found
}

fn is_in_service(nodes: &PlanNodes<'_>, id: NodeId, node: &Node) -> bool {
    node.admin == NodeAdmin::Ready && !nodes.silent_nodes.contains(&id)
}

fn for_types(nodes: &PlanNodes<'_>, types: &[GpuTypeId]) -> Vec<AvailableNodes> {
    let mut by_count: Vec<AvailableNodes> = Vec::new();
    for (id, node) in nodes.state.nodes.iter() {
        if !is_in_service(nodes, *id, &node.value) {
            continue;
        }
        let mut known = 0;
        for (time, gpus) in free_at(nodes, *id, &node.value, types) {
            if by_count.len() <= gpus {
                by_count.resize(gpus + 1, AvailableNodes::default());
            }
            by_count[known..=gpus].iter_mut().for_each(|available| available.nodes.push((time, *id)));
            known = gpus + 1;
        }
    }
    by_count
}

/// The times at which a node has more usable GPUs than before, with their number. A shared GPU counts from
/// the end of its first share, so these are lower bounds.
fn free_at(nodes: &PlanNodes<'_>, id: NodeId, node: &Node, types: &[GpuTypeId]) -> SmallVec<[(u64, usize); 4]> {
    let Some(alloc) = nodes.alloc(id) else { return SmallVec::new() };
    let healthy = fit::healthy_gpus(node, types);
    let mut ends = nodes.holdings(id);
    ends.sort_unstable_by_key(|(end, _)| *end);
    let mut free = alloc.free_gpus & healthy;
    let mut steps: SmallVec<_> = smallvec![(nodes.state.meta.clock_ms, free.count_ones() as usize)];
    for &(end, holding) in &ends {
        free |= holding.gpus() & healthy;
        let count = free.count_ones() as usize;
        if steps.last().is_some_and(|(_, before)| *before < count) {
            steps.push((end, count));
        }
    }
    steps
}
