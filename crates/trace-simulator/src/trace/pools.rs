//! Divides a trace into pools: nodes, and the jobs that they serve.

use std::collections::BTreeSet;

use super::reader::Trace;
use crate::resources::{Capacity, MILLI_PER_GPU};

/// Nodes, and the jobs that they serve by their place in the trace, in order of submission.
pub(crate) struct Pool {
    pub nodes: Vec<Capacity>,
    pub jobs: Vec<usize>,
}

/// The GPU thousandths of the nodes that are named like each tenant. All 0 without `pooled`: tenants with their own
/// nodes share none.
pub fn shares(trace: &Trace, pooled: bool) -> Vec<u64> {
    let of = |name: &String| -> u64 {
        let own = trace.nodes.iter().filter(|node| &trace.types[usize::from(node.gpu_type)] == name);
        own.map(|node| u64::from(node.gpus) * u64::from(MILLI_PER_GPU)).sum()
    };
    trace.tenants.iter().map(|name| if pooled { of(name) } else { 0 }).collect()
}

pub(crate) fn pools(trace: &Trace, pooled: bool) -> Vec<Pool> {
    let mut order: Vec<usize> = (0..trace.jobs.len()).collect();
    order.sort_by_key(|job| trace.jobs[*job].submit_s);
    let own: BTreeSet<u8> = if pooled { BTreeSet::new() } else { types_of_tenants(trace) };
    let type_of = |job: usize| {
        let tenant = trace.tenants.get(trace.jobs[job].tenant as usize);
        let at = trace.types.iter().position(|name| Some(name) == tenant)? as u8;
        Some(at).filter(|at| own.contains(at))
    };
    let mut pools: Vec<Pool> = Vec::new();
    for of in own.iter().copied().map(Some).chain([None]) {
        let serves = |node: &&Capacity| of.map_or(!own.contains(&node.gpu_type), |of| node.gpu_type == of);
        let nodes: Vec<Capacity> = trace.nodes.iter().filter(serves).copied().collect();
        let jobs: Vec<usize> = order.iter().copied().filter(|job| type_of(*job) == of).collect();
        pools.push(Pool { nodes, jobs });
    }
    pools
}

/// The types of nodes that are named like a tenant.
fn types_of_tenants(trace: &Trace) -> BTreeSet<u8> {
    let names: BTreeSet<&String> = trace.tenants.iter().filter(|name| !name.is_empty()).collect();
    (0u8..).zip(&trace.types).filter(|(_, name)| names.contains(name)).map(|(at, _)| at).collect()
}
