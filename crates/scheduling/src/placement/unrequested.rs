//! Adjusts what a placement holds beyond its job's request, once the nodes are chosen. `statemachine::nodes::capacity`
//! defines the ranges. None of these adjustments keeps a job from starting.

use std::collections::BTreeMap;

use statemachine::command::PlacementPart;
use statemachine::nodes::fit::{self, cores_of};
use statemachine::record::{Job, Node};
use statemachine::rules::caps::{Held, QuotaHit, Resource};
use statemachine::spec::{HostResources, Shape};
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, State};

use crate::plan::cycle::Cycle;
use crate::queue::ledger::{Accounts, Beside};
use crate::topology::gpu_selection::GpuRequest;

/// Gives up unrequested cores and memory, so that a gang's parts are even and `exceeded` finds no limit on them. Parts
/// that exceed such a limit anyway are left with the least that they need.
pub(crate) fn trim(
    state: &State,
    shape: &Shape,
    parts: &mut [PlacementPart],
    mut exceeded: impl FnMut(&[PlacementPart]) -> Option<QuotaHit>,
) {
    if shape.host == HostResources::Exact {
        return;
    }
    if parts.len() > 1 && shape.cores_per_rank == 0 {
        even_out_cores(state, shape, parts);
    }
    while let Some(hit) = exceeded(parts) {
        if !give_up_excess(state, shape, parts, &hit) {
            return;
        }
    }
}

/// Gives the same number of cores on nodes of the same size. Scripts size their steps by the cores of the first node,
/// and ranks that wait for each other gain nothing from more.
fn even_out_cores(state: &State, shape: &Shape, parts: &mut [PlacementPart]) {
    let full_share = |part: &PlacementPart| Some(*fit::range_on(node_of(state, part)?, shape).cores.end());
    let shares: Vec<Option<u32>> = parts.iter().map(full_share).collect();
    let mut fewest: BTreeMap<Option<u32>, u32> = BTreeMap::new();
    for (part, share) in parts.iter().zip(&shares) {
        let cores = cores_of(&part.cores_by_numa);
        fewest.entry(*share).and_modify(|fewest| *fewest = cores.min(*fewest)).or_insert(cores);
    }
    for (part, share) in parts.iter_mut().zip(&shares) {
        release_cores(part, cores_of(&part.cores_by_numa) - fewest[share]);
    }
}

/// Takes an equal amount from each part, as far as it can spare it. Returns whether any part shrank.
fn give_up_excess(state: &State, shape: &Shape, parts: &mut [PlacementPart], hit: &QuotaHit) -> bool {
    let excess = hit.used.saturating_add(hit.asks).saturating_sub(hit.limit);
    let from_each = excess.div_ceil(parts.len().max(1) as u64);
    let mut has_shrunk = false;
    for part in parts {
        let Some(node) = node_of(state, part) else { continue };
        let (least_cores, least_mem_mib) = fit::request_on(node, shape);
        match hit.what {
            Resource::Cores => {
                let spare = cores_of(&part.cores_by_numa).saturating_sub(least_cores);
                let cores = spare.min(u32::try_from(from_each).unwrap_or(u32::MAX));
                release_cores(part, cores);
                has_shrunk |= cores > 0;
            }
            Resource::MemMib => {
                let mem_mib = part.mem_mib.saturating_sub(least_mem_mib).min(from_each);
                part.mem_mib -= mem_mib;
                has_shrunk |= mem_mib > 0;
            }
            Resource::Gpus | Resource::GpusOf(_) | Resource::Jobs => {}
        }
    }
    has_shrunk
}

/// Takes each core from the NUMA domain in which the part has most, so that every GPU keeps some nearby.
fn release_cores(part: &mut PlacementPart, cores: u32) {
    for _ in 0..cores {
        if let Some(most) = part.cores_by_numa.iter_mut().max() {
            *most = most.saturating_sub(1);
        }
    }
}

/// What the parts count against limits if they get only the least cores and memory.
pub(crate) fn least_amounts(state: &State, shape: &Shape, parts: &[PlacementPart]) -> Amounts {
    let mut amounts = state.amounts_of(parts.iter().map(PlacementPart::takes));
    if shape.host != HostResources::Exact {
        (amounts.cores, amounts.mem_mib) = (0, 0);
        for (cores, mem_mib) in parts.iter().filter_map(|part| Some(fit::request_on(node_of(state, part)?, shape))) {
            amounts.cores = amounts.cores.saturating_add(cores);
            amounts.mem_mib = amounts.mem_mib.saturating_add(mem_mib);
        }
    }
    amounts
}

fn node_of<'a>(state: &'a State, part: &PlacementPart) -> Option<&'a Node> {
    state.nodes.get(&part.node).map(|node| &node.value)
}

/// The type of the part's GPUs. For a part without any, the type of which its node has most. Never a MIG slice, since
/// a process can use only one.
fn type_to_fill(node: &Node, part: &PlacementPart, shape: &Shape) -> Option<GpuTypeId> {
    let count = |gpu_type: &GpuTypeId| fit::healthy_gpus(node, &[*gpu_type]).count_ones();
    let gpu_type = match part.gpu_order.first() {
        Some(slot) => node.gpus.get(usize::from(*slot))?.gpu_type,
        None => fit::acceptable_types(node, shape).into_iter().max_by_key(count)?,
    };
    (!gpu_type.is_slice()).then_some(gpu_type)
}

impl Cycle<'_> {
    /// Fits what the job did not request into its limits, for a start now and an end at `until_ms`.
    pub(crate) fn adjust_unrequested(
        &mut self,
        job: &Job,
        shape: &Shape,
        parts: &mut Vec<PlacementPart>,
        until_ms: u64,
    ) {
        if shape.host == HostResources::Exact {
            return;
        }
        let beside = Beside::AllUntil(until_ms);
        trim(self.nodes.state, shape, parts, |parts| self.cap_hit_by(job, parts, Accounts::All, beside));
        if let Some(all) = self.with_all_gpus(shape, parts)
            && self.cap_hit_by(job, &all, Accounts::All, beside).is_none()
            && self.over_budget(job, &all).is_none()
        {
            *parts = all;
        }
    }

    /// Like `adjust_unrequested`, for a task that starts on its claim. It preempted only for what it requested, and
    /// the limits count that much already.
    pub(crate) fn fill_claimed_nodes(&mut self, job: &Job, parts: &mut Vec<PlacementPart>) {
        let state = self.nodes.state;
        if job.spec.shape.host != HostResources::Whole {
            return;
        }
        let Some(shape) = job.spec.shape_of(parts.len(), job.spec.shape.gpus() as usize) else { return };
        let Some(all) = self.with_all_gpus(&shape, parts) else { return };
        let claimed = state.amounts_of(parts.iter().map(PlacementPart::takes));
        let takes = state.amounts_of(all.iter().map(PlacementPart::takes));
        let mut added = Held { amounts: takes.clone(), jobs: 0 };
        added.amounts.take(&claimed);
        let added_milli = takes.charged_milli().saturating_sub(claimed.charged_milli());
        // GPUs that it was charged for as blocked ones add nothing.
        let fits = added_milli == 0 || self.ledger.hit(state, job, &added, Accounts::All, Beside::Promised).is_none();
        if fits && self.budgets.claim_shortfall(state, job, takes.charged_milli(), claimed.charged_milli()).is_none() {
            self.budgets.commit(state, job, added_milli);
            *parts = all;
        }
    }

    /// For a job that takes whole nodes, the parts with as many healthy GPUs as all of its nodes have and its ranks can
    /// share. `None` if those are no more than it requested.
    fn with_all_gpus(&mut self, shape: &Shape, parts: &[PlacementPart]) -> Option<Vec<PlacementPart>> {
        if shape.host != HostResources::Whole || shape.share_request().is_some() {
            return None;
        }
        let state = self.nodes.state;
        let first_type = parts.first().and_then(|part| type_to_fill(node_of(state, part)?, part, shape))?;
        let mut usable = Vec::with_capacity(parts.len());
        for part in parts {
            let node = node_of(state, part)?;
            let gpu_type = if shape.mix_types { type_to_fill(node, part, shape)? } else { first_type };
            // The job has all cores, so no other job holds or awaits these GPUs.
            usable.push((node.class, fit::usable_gpus(node, state.allocs.get(&part.node)?, &[gpu_type])));
        }
        let fewest = usable.iter().map(|(_, slots)| slots.count_ones()).min()?;
        let gpus = fewest - fewest % u32::from(shape.ranks_per_node.max(1));
        if gpus <= shape.gpus_per_node() {
            return None;
        }
        // A tenant's limit may have left less memory than that many GPUs need.
        let enlarged =
            Shape { gpus_per_rank: u16::try_from(gpus).ok()? / shape.ranks_per_node.max(1), ..shape.clone() };
        for part in parts {
            let (_, least_mem_mib) = fit::request_on(node_of(state, part)?, &enlarged);
            if part.mem_mib < least_mem_mib {
                return None;
            }
        }
        let want = GpuRequest { gpus, several_nodes: parts.len() > 1, min_mbps: shape.min_bandwidth_mbps };
        let mut all = parts.to_vec();
        for (part, (class, slots)) in all.iter_mut().zip(usable) {
            part.gpu_order = self.cache.choices.choose(state, class, slots, want).as_ref().ok()?.order.clone();
        }
        Some(all)
    }
}
