//! Checks the cores and memory of each new lease against the rules of the manual.

use statemachine::record::{Node, Part};
use statemachine::spec::{HostResources, Shape};
use statemachine::{JobId, Token};

use crate::sim::coverage::{LESS_THAN_ITS_SHARE, WHOLE_NODE_GIVEN};
use crate::sim::world::World;

impl World {
    pub(super) fn audit_host_resources(&mut self, at: usize, id: JobId, token: Token) {
        let state = &self.replicas[at].state;
        let Some((job, lease)) = state.jobs.get(&id).zip(state.leases.get(&token)) else { return };
        let shape = &job.value.spec.shape;
        let mut errors = Vec::new();
        for part in &lease.value.parts {
            let Some(node) = state.nodes.get(&part.node).map(|node| &node.value) else { continue };
            let granted = [sum(&part.cores_by_numa), part.mem_mib];
            let bounds = bounds(shape, node, part);
            if granted.iter().zip(bounds).any(|(has, (least, most))| !(least..=most).contains(has)) {
                errors.push(format!("job {id} has cores and MiB {granted:?} on {}, allowed: {bounds:?}", node.name));
            }
            let leases = state.allocs.get(&part.node).map_or(&[][..], |alloc| &alloc.leases);
            let is_whole = |token: &Token| {
                let job = state.leases.get(token).and_then(|lease| state.jobs.get(&lease.value.task.job));
                job.is_some_and(|job| job.value.spec.shape.host == HostResources::Whole)
            };
            if leases.len() > 1 && leases.iter().any(is_whole) {
                errors.push(format!("a job has all of {}, which holds the leases {leases:?}", node.name));
            }
            if shape.host == HostResources::Whole {
                self.sometimes.hit(WHOLE_NODE_GIVEN);
            } else if part.share.is_none() && granted.iter().zip(bounds).any(|(has, (_, most))| *has < most) {
                self.sometimes.hit(LESS_THAN_ITS_SHARE);
            }
        }
        for text in errors {
            self.violate("gang_whole", text);
        }
    }
}

fn sum(cores_by_numa: &[u16]) -> u64 {
    cores_by_numa.iter().copied().map(u64::from).sum()
}

/// The least and the most that the part may have: of cores, and of memory.
fn bounds(shape: &Shape, node: &Node, part: &Part) -> [(u64, u64); 2] {
    let (ranks, all_cores) = (u64::from(part.ranks), sum(&node.cores_by_numa));
    let exactly = |amount: u64| (amount, amount);
    let share_of = |all: u64| all * u64::from(part.gpu_milli()) / (1_000 * node.gpus.len().max(1) as u64);
    // The planner rounds a share of a GPU twice, and sizes one by memory on the node's largest GPU.
    let is_approximate = part.share.is_some();
    let has_gpus = shape.gpus_per_rank > 0;
    let cores = match u64::from(shape.cores_per_rank) {
        _ if shape.host == HostResources::Whole => exactly(all_cores),
        0 if is_approximate => (1, share_of(all_cores).max(1)),
        0 if has_gpus => (share_of(all_cores).div_ceil(2).max(1), share_of(all_cores).max(1)),
        each => exactly(each.max(1) * ranks),
    };
    let is_soft = node.enforced.get("default_memory").is_some_and(|means| means == "open");
    let memory = match shape.mem_mib_per_rank {
        0 if shape.host == HostResources::Whole => (1, node.mem_mib),
        0 if is_approximate => (0, share_of(node.mem_mib)),
        0 if has_gpus && is_soft => (share_of(node.mem_mib).div_ceil(2), share_of(node.mem_mib)),
        0 if has_gpus => exactly(share_of(node.mem_mib)),
        0 => exactly(1_024 * ranks),
        each => exactly(each * ranks),
    };
    [cores, memory]
}
