//! Finds the earliest start of a blocked task: the first time at which enough nodes have room for the whole gang, given
//! the time limits of running jobs, the parts reserved for other tasks, and `guaranteed_demand`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;
use statemachine::command::PlacementPart;
use statemachine::nodes::fit;
use statemachine::record::{Alloc, Node, to_milli};
use statemachine::spec::Shape;
use statemachine::{GpuTypeId, NodeId};

use super::gpu_availability::GpuAvailability;
use super::guaranteed_demand::CompetingTenants;
use crate::placement::allocations::{self, Allocation, ENDLESS_MS, ReservedPart};
use crate::placement::candidates::candidates_on;
use crate::placement::free_resources::PlanNodes;
use crate::placement::node_filter::AllowedNodes;
use crate::plan::cache::Cache;
use crate::topology::network_domains::{Candidate, Path, domain_for, rank_order_key};

/// The time and placement of a future start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FutureStart {
    pub at_ms: u64,
    /// One part for each node, in the order of the ranks.
    pub parts: Vec<PlacementPart>,
}

/// The shape, how long it holds its nodes, and until when those of a gang must have room; `None` = for as long as it
/// runs.
type StartQuery<'a> = (&'a Shape, Option<u64>, Option<u64>);

/// Maximum number of upcoming reservations that a gang tries to finish before. Each may scan every node.
const MAX_HORIZONS: usize = 4;

/// The state of a search in progress.
#[derive(Default)]
struct StartSearch<'a> {
    /// The earliest nodes by required domain, if any, and GPU type.
    earliest_nodes: BTreeMap<(Path<'a>, Option<GpuTypeId>), EarliestNodes>,
    /// The earliest start among these.
    first_ms: Option<u64>,
    /// The tenants that go first, if there are any.
    rivals: Option<&'a CompetingTenants<'a>>,
    /// `rivals` after subtracting the nodes already chosen for a gang, by domain.
    beside: BTreeMap<Path<'a>, CompetingTenants<'a>>,
}

impl<'a> StartSearch<'a> {
    fn enter(&mut self, shape: &Shape, of: (Path<'a>, Option<GpuTypeId>), time: u64, candidate: Candidate) {
        let needed = usize::from(shape.nodes);
        let coming = self.earliest_nodes.entry(of).or_default();
        coming.enter(needed, time, candidate);
        self.first_ms = self.first_ms.into_iter().chain(coming.start_ms(needed)).min();
    }

    /// Whether competing tenants keep their guaranteed GPUs if the job takes a part on this node after `ended`. `now`
    /// and `then` are the node's free resources at present and at that time.
    fn leaves_enough(
        &mut self,
        shape: &Shape,
        (domain, gpu_type): (Path<'a>, Option<GpuTypeId>),
        (node, now, then): (&Node, &Alloc, &Alloc),
        ended: &[(u64, &Allocation)],
    ) -> bool {
        let (Some(rivals), Some(gpu_type)) = (self.rivals, gpu_type) else { return true };
        let slots = fit::healthy_gpus(node, &[gpu_type]);
        let milli = |alloc: &Alloc| {
            let shared = alloc.shared.iter().filter(|(slot, _)| slots & (1 << **slot) != 0);
            to_milli((alloc.free_gpus & slots).count_ones())
                + shared.map(|(_, rest)| u32::from(rest.milli)).sum::<u32>()
        };
        let needed = shape.gpu_milli_on(node, gpu_type) / u32::from(shape.nodes.max(1));
        let free = (milli(now), milli(then).saturating_sub(needed));
        let before = self.beside.get(&domain).unwrap_or(rivals);
        let Some(taken) = before.beside((gpu_type, slots), ended, free) else { return false };
        if shape.nodes > 1 {
            self.beside.entry(domain).or_insert_with(|| rivals.clone()).take(taken);
        }
        true
    }

    /// Whether a start before `time` is already certain. Never with mixed types, where the choice needs every node.
    fn is_late(&self, shape: &Shape, time: u64) -> bool {
        !shape.mix_types && self.first_ms.is_some_and(|first| first < time)
    }
}

/// The nodes that have room first, by time: as many as the gang needs, and all that are as early as the last of
/// these.
#[derive(Default)]
struct EarliestNodes {
    candidates: BTreeMap<u64, BTreeSet<Candidate>>,
    count: usize,
}

impl EarliestNodes {
    fn enter(&mut self, needed: usize, time: u64, candidate: Candidate) {
        self.count += usize::from(self.candidates.entry(time).or_default().insert(candidate));
        while let Some(last) = self.candidates.last_entry()
            && self.count - last.get().len() >= needed
        {
            self.count -= last.remove().len();
        }
    }

    /// When the gang has all of its nodes.
    fn start_ms(&self, needed: usize) -> Option<u64> {
        self.candidates.last_key_value().filter(|_| self.count >= needed).map(|(time, _)| *time)
    }

    /// The nodes that become free last. Those that are free earlier are left to jobs that run past this start.
    fn latest(&self, needed: usize) -> impl Iterator<Item = &Candidate> {
        self.candidates.values().rev().flatten().take(needed)
    }
}

/// Nodes, each with the type of its GPUs.
type SelectedNodes = Vec<(NodeId, Option<GpuTypeId>)>;

/// The earliest start of a gang that runs for `length_ms` (`None` = indefinitely). Returns `None` if the nodes are
/// reserved indefinitely, or if `rivals` never leave enough. Adds the cost to `steps`.
pub(crate) fn earliest(
    nodes: &PlanNodes<'_>,
    (cache, availability): (&mut Cache, &mut GpuAvailability),
    (shape, length_ms): (&Shape, Option<u64>),
    rivals: Option<&CompetingTenants<'_>>,
    steps: &mut u64,
) -> Option<FutureStart> {
    // A gang that ends before a reservation begins need not wait for the end of that.
    let gang_ms = length_ms.filter(|_| shape.nodes > 1);
    for horizon_ms in nodes.windows_ahead().take(gang_ms.map_or(0, |_| MAX_HORIZONS)) {
        let query = (shape, length_ms, Some(horizon_ms));
        let start = earliest_before(nodes, (cache, availability), query, rivals, steps);
        let ends = |start: &FutureStart| start.at_ms.saturating_add(gang_ms.unwrap_or(u64::MAX)) <= horizon_ms;
        if let Some(start) = start.filter(ends) {
            return Some(start);
        }
    }
    let is_known = |start: &FutureStart| start.at_ms < ENDLESS_MS;
    let start = earliest_before(nodes, (cache, availability), (shape, length_ms, Some(u64::MAX)), rivals, steps);
    if start.as_ref().is_some_and(is_known) || gang_ms.is_none() || !nodes.has_future_reservations() {
        return start;
    }
    // A node may be reserved for a job without a time limit that starts after this gang has ended.
    let before = earliest_before(nodes, (cache, availability), (shape, length_ms, None), rivals, steps);
    before.filter(is_known).or(start)
}

/// The earliest start at which a gang's nodes stay free up to its horizon, and a single node for as long as the
/// job may run.
fn earliest_before(
    plan_nodes: &PlanNodes<'_>,
    (cache, availability): (&mut Cache, &mut GpuAvailability),
    query: StartQuery<'_>,
    rivals: Option<&CompetingTenants<'_>>,
    steps: &mut u64,
) -> Option<FutureStart> {
    let (shape, ..) = query;
    let mut soonest = StartSearch { rivals, ..StartSearch::default() };
    let chosen = cache.fleet.chosen_by(shape);
    for (time, id) in
        &*availability.for_shape(plan_nodes, shape, chosen.as_ref().and_then(AllowedNodes::allow_list), steps)
    {
        if soonest.is_late(shape, *time) {
            break;
        }
        *steps += 1;
        let Some(node) = plan_nodes.state.nodes.get(id) else { continue };
        let usable = plan_nodes.is_open(*id) && !plan_nodes.awaited_by_owners.contains(id) && shape.allows(&node.value);
        if let Some(domain) = domain_for(&node.value, shape).filter(|_| usable) {
            examine_node(plan_nodes, cache, query, (*id, &node.value, domain), &mut soonest, steps);
        }
    }
    let (at_ms, mut nodes) = pick(shape, &soonest)?;
    nodes.sort_by_cached_key(|(id, _)| rank_order_key(plan_nodes.state, *id));
    let until_ms = room_until(query, at_ms);
    let part = |(id, gpu_type): (NodeId, Option<GpuTypeId>)| {
        let (node, alloc) = plan_nodes.node(id)?;
        let free = plan_nodes.free_during((id, node, alloc), at_ms, until_ms, u64::MAX);
        let stay = rivals.zip(gpu_type).map_or(0, |(rivals, gpu_type)| {
            let slots = fit::healthy_gpus(node, &[gpu_type]) & free.free_gpus;
            let most = slots.count_ones().saturating_sub(shape.gpus_per_node());
            rivals.stay(gpu_type, plan_nodes.holdings(id), slots, most)
        });
        if stay != 0 {
            // Avoid reserving GPUs that competing tenants keep using: a backfilled job could take them and delay this
            // one.
            let beside = Alloc { free_gpus: free.free_gpus & !stay, ..free.clone() };
            let part = plan_nodes.part(&mut cache.choices, (id, node, &beside), shape, gpu_type);
            if part.is_some() {
                return part;
            }
        }
        plan_nodes.part(&mut cache.choices, (id, node, &free), shape, gpu_type)
    };
    let parts: Option<Vec<PlacementPart>> = nodes.into_iter().map(part).collect();
    parts.map(|parts| FutureStart { at_ms, parts })
}

/// Until when a node must have room. The nodes of a gang are free at different times, and it starts with the
/// last: so each must stay free up to the horizon. Without one, and on a single node, there must be room for as long
/// as the job may run; it is checked again once the start is known.
fn room_until((shape, length_ms, horizon_ms): StartQuery<'_>, at_ms: u64) -> u64 {
    let length_ms = length_ms.filter(|_| shape.nodes == 1 || horizon_ms.is_none());
    length_ms.map_or(horizon_ms.unwrap_or(u64::MAX), |length| at_ms.saturating_add(length))
}

/// Records when the node first has room, for each type, unless enough others have room sooner.
fn examine_node<'a>(
    nodes: &PlanNodes<'_>,
    cache: &mut Cache,
    query: StartQuery<'_>,
    (id, node, domain): (NodeId, &Node, Path<'a>),
    soonest: &mut StartSearch<'a>,
    steps: &mut u64,
) {
    let (shape, ..) = query;
    let Some(alloc) = nodes.alloc(id) else { return };
    let limit = nodes.state.meta.settings.leases_per_node as usize;
    let mut holdings = nodes.holdings(id);
    holdings.sort_by_key(|(end, _)| *end);
    let kept: SmallVec<[&ReservedPart; 4]> = nodes.reserved_on(id).collect();
    let ends = holdings.iter().map(|(end, _)| *end).chain(kept.iter().map(|kept| kept.until_ms));
    let mut times: SmallVec<[u64; 8]> = ends.filter(|end| *end != u64::MAX).collect();
    times.push(nodes.state.meta.clock_ms);
    if let Some((from_ms, until_ms)) = nodes.start_bounds() {
        times.push(from_ms);
        times.retain(|time| (from_ms..until_ms).contains(time));
    }
    times.sort_unstable();
    times.dedup();
    let (mut free, mut ended) = (allocations::free_of(alloc), 0);
    let mut found: SmallVec<[Option<GpuTypeId>; 4]> = SmallVec::new();
    let types = count_types(node, shape);
    let healthy = fit::healthy_gpus(node, &shape.gpu_types);
    for &time in &times {
        while let Some((_, holding)) = holdings.get(ended).filter(|(end, _)| *end <= time) {
            holding.give_back(node, &mut free);
            ended += 1;
        }
        if holdings.len() - ended >= limit || (free.free_gpus & healthy).count_ones() < shape.whole_gpus_per_node() {
            continue;
        }
        if found.len() == types || soonest.is_late(shape, time) {
            return;
        }
        // The cost of `free_during` grows with the number of reserved parts.
        *steps += 1 + kept.len() as u64;
        let during = match kept.is_empty() {
            true => Cow::Borrowed(&free),
            false => Cow::Owned(nodes.free_during((id, node, alloc), time, room_until(query, time), u64::MAX)),
        };
        for (gpu_type, candidate) in candidates_on(nodes, cache, shape, (id, node, &during)) {
            let (of, machine) = ((domain, gpu_type), (node, alloc, &*during));
            if !found.contains(&gpu_type) && soonest.leaves_enough(shape, of, machine, &holdings[..ended]) {
                found.push(gpu_type);
                soonest.enter(shape, of, time, candidate);
            }
        }
    }
}

/// How many accepted types of GPUs the node has; 1 for a shape without GPUs.
fn count_types(node: &Node, shape: &Shape) -> usize {
    if shape.gpus_per_node() == 0 {
        return 1;
    }
    let has = |gpu_type: &GpuTypeId| node.gpus.iter().any(|gpu| gpu.gpu_type == *gpu_type);
    fit::acceptable_types(node, shape).into_iter().filter(has).count()
}

/// The start time and nodes of the first type and domain with enough nodes. Ties go to the preferred type.
fn pick(shape: &Shape, soonest: &StartSearch<'_>) -> Option<(u64, SelectedNodes)> {
    let needed = usize::from(shape.nodes);
    let preference = |gpu_type: &Option<GpuTypeId>| {
        gpu_type.and_then(|gpu_type| shape.gpu_types.iter().position(|wanted| *wanted == gpu_type))
    };
    let of_one_type = soonest
        .earliest_nodes
        .iter()
        .filter_map(|((_, gpu_type), coming)| Some((coming.start_ms(needed)?, preference(gpu_type), gpu_type, coming)));
    let mixed = |domain: Path<'_>| {
        let inside = soonest.earliest_nodes.iter().filter(|((of, _), _)| *of == domain);
        let timed = inside.flat_map(|((_, gpu_type), coming)| coming.candidates.iter().map(move |at| (at, *gpu_type)));
        let all = timed.flat_map(|((time, candidates), gpu_type)| {
            candidates.iter().map(move |candidate| ((*time, *candidate), gpu_type))
        });
        let sorted: BTreeSet<((u64, Candidate), Option<GpuTypeId>)> = all.collect();
        let mut nodes = BTreeMap::new();
        for ((time, candidate), gpu_type) in sorted {
            if nodes.len() < needed {
                nodes.entry(candidate.node).or_insert((time, gpu_type));
            }
        }
        let at_ms = nodes.values().map(|(time, _)| *time).max()?;
        let nodes: SelectedNodes = nodes.into_iter().map(|(id, (_, gpu_type))| (id, gpu_type)).collect();
        (nodes.len() == needed).then_some((at_ms, nodes))
    };
    match of_one_type.min_by_key(|(at_ms, preference, ..)| (*at_ms, *preference)) {
        Some((at_ms, _, gpu_type, coming)) => {
            Some((at_ms, coming.latest(needed).map(|candidate| (candidate.node, *gpu_type)).collect()))
        }
        None if shape.mix_types => {
            let domains: BTreeSet<Path<'_>> = soonest.earliest_nodes.keys().map(|(domain, _)| *domain).collect();
            domains.into_iter().filter_map(mixed).min_by_key(|(at_ms, _)| *at_ms)
        }
        None => None,
    }
}
