//! Chooses the GPUs that a job gets on a node: the set with the highest predicted bandwidth. Of equal sets it takes
//! one that lies close together and leaves the best links to other jobs. `bandwidth` predicts, `placement::candidates`
//! chooses the node.

use std::cmp::Reverse;

use super::bandwidth::BandwidthTable;
use super::links::{Mask, bit, first, slots, with};

/// Bandwidths are compared in whole GB/s: the model is no finer.
const RESOLUTION_MBPS: u32 = 1_000;

/// Maximum number of sets that are compared one by one where each bandwidth must be computed. Above this, one set is
/// grown greedily.
const MAX_COMPARED_SETS: u64 = 128;

/// Replaces `MAX_COMPARED_SETS` where bandwidths need no computation. It covers all sets of 8 out of 16 GPUs.
const MAX_CHEAP_SETS: u64 = 12_870;

/// Maximum number of free GPUs whose remaining pairs are matched exactly. Above this, the best pair is taken
/// repeatedly.
const MAX_MATCHED_GPUS: u32 = 8;

/// A job's GPU request on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GpuRequest {
    /// GPUs, at least 1.
    pub gpus: u32,
    /// The job spans nodes: nearness to NICs is the first tie-breaker.
    pub several_nodes: bool,
    /// Least acceptable bandwidth of the set in MB/s; 0 = any.
    pub min_mbps: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuSelection {
    pub set: Mask,
    /// The same slots in the order of the ring, which is the order of the ranks.
    pub order: Vec<u8>,
    /// Predicted bandwidth of the set in MB/s.
    pub mbps: u32,
}

/// Why a node can't serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Fewer GPUs are free than wanted.
    Gpus { free: u32 },
    /// Enough GPUs are free, but no set of them reaches the wanted bandwidth.
    Bandwidth { best_mbps: u32 },
}

/// The best set among the `free` slots. The same arguments always give the same set.
///
/// Exact on nodes of up to 8 GPUs, behind one switch, and wherever few sets exist. On larger nodes without a
/// switch the set grows from the best pair.
pub fn choose(table: &BandwidthTable, free: Mask, want: GpuRequest) -> Result<GpuSelection, Shortage> {
    let free = free & table.links().all();
    if free.count_ones() < want.gpus || want.gpus == 0 {
        return Err(Shortage::Gpus { free: free.count_ones() });
    }
    let candidates = candidates(table, free, want);
    let mbps_of: Vec<(Mask, u32)> = candidates.into_iter().map(|set| (set, table.mbps(set))).collect();
    let acceptable: Vec<(Mask, u32)> = mbps_of.iter().copied().filter(|(_, mbps)| *mbps >= want.min_mbps).collect();
    let Some(&(set, mbps)) = best_of(table, free, want, &acceptable) else {
        return Err(Shortage::Bandwidth { best_mbps: mbps_of.iter().map(|(_, mbps)| *mbps).max().unwrap_or(0) });
    };
    Ok(GpuSelection { set, order: table.ring(set), mbps })
}

/// The highest bandwidth of any `gpus` of the slots in MB/s; `None` if there are fewer slots.
pub fn best_mbps(table: &BandwidthTable, slots: Mask, gpus: u32) -> Option<u32> {
    choose(table, slots, GpuRequest { gpus, several_nodes: false, min_mbps: 0 }).ok().map(|choice| choice.mbps)
}

/// The sets to compare, in PCI order.
fn candidates(table: &BandwidthTable, free: Mask, want: GpuRequest) -> Vec<Mask> {
    if table.is_cheap(free) || choose_count(free.count_ones(), want.gpus) <= MAX_COMPARED_SETS {
        return bounded_subsets(table, free, want);
    }
    // A set inside one switched island is never worse than one that leaves it.
    let inside: Vec<Mask> = whole_islands(table, free)
        .into_iter()
        .filter(|island| island.count_ones() >= want.gpus)
        .flat_map(|island| bounded_subsets(table, island, want))
        .collect();
    if inside.is_empty() { vec![grow_greedily(table, free, want)] } else { inside }
}

/// All sets of the wanted size, or one that is grown greedily if there are too many.
fn bounded_subsets(table: &BandwidthTable, free: Mask, want: GpuRequest) -> Vec<Mask> {
    if choose_count(free.count_ones(), want.gpus) <= MAX_CHEAP_SETS {
        subsets(free, want.gpus)
    } else {
        vec![grow_greedily(table, free, want)]
    }
}

/// The free GPUs of each switched island.
fn whole_islands(table: &BandwidthTable, free: Mask) -> Vec<Mask> {
    let mut islands = Vec::new();
    let mut rest = free;
    while let Some(start) = slots(rest).next() {
        let island =
            slots(rest).filter(|gpu| table.links().inside_one_switch(bit(start) | bit(*gpu))).fold(bit(start), with);
        if table.links().inside_one_switch(island) {
            islands.push(island);
        }
        rest &= !island;
    }
    islands
}

/// The best candidate by `LocalityScore`, then by what it leaves to other jobs.
fn best_of<'a>(
    table: &BandwidthTable,
    free: Mask,
    want: GpuRequest,
    sets: &'a [(Mask, u32)],
) -> Option<&'a (Mask, u32)> {
    let nearness = |set: &(Mask, u32)| locality_score(table, want, *set);
    let nearest = sets.iter().map(nearness).min()?;
    let mut tied = sets.iter().filter(|set| nearness(set) == nearest);
    if table.links().inside_one_switch(free) {
        return tied.next();
    }
    // min_by_key keeps the first of equals, which is the first in PCI order.
    tied.min_by_key(|(set, _)| Reverse(remaining_bandwidth(table, free & !set, want.gpus)))
}

/// Less is better: bandwidth, distance to NICs for a job on several nodes, NUMA domains, distances inside the set.
type LocalityScore = (Reverse<u32>, u32, u32, u32);

fn locality_score(table: &BandwidthTable, want: GpuRequest, (set, mbps): (Mask, u32)) -> LocalityScore {
    let links = table.links();
    let nic = if want.several_nodes { links.nic_distance(set) } else { 0 };
    (Reverse(mbps / RESOLUTION_MBPS), nic, links.domains(set), links.distance(set))
}

/// Bandwidth left to other jobs, in GB/s summed over disjoint sets: pairs after a job of one or two GPUs, else sets of
/// the job's own size.
fn remaining_bandwidth(table: &BandwidthTable, rest: Mask, gpus: u32) -> u64 {
    let of = gpus.max(2);
    if of == 2 && rest.count_ones() <= MAX_MATCHED_GPUS {
        return matching(table, rest);
    }
    let mut rest = rest;
    let mut worth = 0;
    while rest.count_ones() >= of && (of == 2 || table.is_cheap(rest)) {
        let want = GpuRequest { gpus: of, several_nodes: false, min_mbps: 0 };
        let sets = bounded_subsets(table, rest, want).into_iter().map(|set| (set, table.mbps(set)));
        let Some((set, mbps)) = sets.min_by_key(|(_, mbps)| Reverse(*mbps)) else { break };
        worth += u64::from(mbps / RESOLUTION_MBPS);
        rest &= !set;
    }
    worth
}

/// The greatest sum of pair bandwidths over disjoint pairs, by trying every partner of the lowest slot.
fn matching(table: &BandwidthTable, rest: Mask) -> u64 {
    let Some(lowest) = slots(rest).next() else { return 0 };
    let others = rest & !bit(lowest);
    let alone = if rest.count_ones() % 2 == 1 { matching(table, others) } else { 0 };
    slots(others)
        .map(|other| {
            let pair = u64::from(table.mbps(bit(lowest) | bit(other)) / RESOLUTION_MBPS);
            pair + matching(table, others & !bit(other))
        })
        .fold(alone, u64::max)
}

/// Grows a set from the best pair. Each step adds the GPU that keeps the most bandwidth and lies nearest.
fn grow_greedily(table: &BandwidthTable, free: Mask, want: GpuRequest) -> Mask {
    let nearest = |sets: Vec<Mask>| {
        let sets = sets.into_iter().map(|set| (set, table.mbps(set)));
        sets.min_by_key(|set| locality_score(table, want, *set)).map_or(0, |(set, _)| set)
    };
    let mut set = nearest(subsets(free, want.gpus.min(2)));
    while set.count_ones() < want.gpus {
        set = nearest(slots(free & !set).map(|gpu| with(set, gpu)).collect());
    }
    set
}

/// All subsets of `size` slots, in lexicographic order of their slots.
pub fn subsets(of: Mask, size: u32) -> Vec<Mask> {
    let mut found = Vec::new();
    extend(of, size, 0, &mut found);
    found
}

fn extend(rest: Mask, missing: u32, chosen: Mask, found: &mut Vec<Mask>) {
    if missing == 0 {
        found.push(chosen);
        return;
    }
    for slot in slots(rest) {
        let behind = rest & !first(usize::from(slot) + 1);
        if behind.count_ones() + 1 < missing {
            break;
        }
        extend(behind, missing - 1, with(chosen, slot), found);
    }
}

/// The binomial coefficient, saturating.
fn choose_count(n: u32, k: u32) -> u64 {
    (0..k.min(n - k)).fold(1u64, |count, i| count.saturating_mul(u64::from(n - i)) / u64::from(i + 1))
}
