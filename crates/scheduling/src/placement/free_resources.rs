//! The nodes as one plan sees them: what its placements have left free, what becomes free later, and what is reserved
//! for pending tasks. `statemachine::nodes::fit` decides what fits.

use std::borrow::Cow;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use smallvec::SmallVec;
use statemachine::command::PlacementPart;
use statemachine::nodes::fit;
use statemachine::record::{Alloc, GpuShare, Node};
use statemachine::spec::{JobSpec, Shape};
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey, TenantId, Token};

use super::allocations::{self, Allocation, AllocationIndex, End, Holdings, ReservedPart};
use super::fragmentation::WorkloadMix;
use super::node_map::NodeMap;
use super::node_signature::NodeSignature;
use super::reservations::{self, Window};
use crate::backfill::starvation::Turnover;
use crate::topology::gpu_selection::GpuRequest;
use crate::topology::gpu_selection_cache::GpuSelectionCache;

/// An optimistic estimate divides time limits by this. On real traces, four of five pending jobs start no sooner.
const OPTIMISTIC_SPEEDUP: u64 = 10;

/// What a shape asks of the GPUs of one node; `None` for a shape without GPUs.
pub(crate) fn gpu_request(shape: &Shape) -> Option<GpuRequest> {
    let gpus = shape.gpus_per_node();
    (gpus > 0).then_some(GpuRequest { gpus, several_nodes: shape.nodes > 1, min_mbps: shape.min_bandwidth_mbps })
}

/// The state's nodes, less what the plan has taken.
pub(crate) struct PlanNodes<'a> {
    pub(crate) state: &'a State,
    pub(crate) silent_nodes: &'a BTreeSet<NodeId>,
    /// Optimistic estimate: running jobs end at once, and new ones use `1 / OPTIMISTIC_SPEEDUP` of their limits.
    pub(crate) optimistic: bool,
    /// Leases that count as ending at once, since the current job may preempt them.
    pub(crate) cleared: BTreeSet<Token>,
    /// Nodes on which no start is planned for the current job.
    pub(crate) awaited_by_owners: BTreeSet<NodeId>,
    /// If set, only the parts that it expects to end do so.
    pub(crate) turnover: Option<Turnover>,
    left: NodeMap<RemainingResources>,
    /// Log of the nodes on which resources were taken or reserved. Each consumer tracks how far it has read.
    pub(crate) touched: Vec<NodeId>,
    held: Arc<AllocationIndex>,
    kept: NodeMap<Vec<ReservedPart>>,
    /// The start times of the parts reserved for tasks.
    starts: BTreeSet<u64>,
    windows: Vec<Window<'a>>,
    /// When the reservations begin.
    window_starts: BTreeSet<u64>,
    /// The reservation that the examined job names, by its place in `windows`.
    inside: Option<usize>,
    /// The current job's earliest start; 0 = any time.
    not_before_ms: u64,
    /// Parts that this plan frees by preemption; the state has no claims for them yet.
    new_claims: Vec<PlacementPart>,
    /// Cached signatures of the nodes with reserved parts. `touch` invalidates them.
    signatures: RefCell<NodeMap<Signatures>>,
    mix: OnceCell<WorkloadMix<'a>>,
}

/// By bar and reservation.
type Signatures = Vec<((u64, Option<usize>), Arc<NodeSignature>)>;

struct RemainingResources {
    alloc: Alloc,
    /// Parts that the plan has put here.
    parts: Vec<Allocation>,
    /// The number of parts, from the first, that fill a claim of the state.
    claimed: usize,
}

impl<'a> PlanNodes<'a> {
    /// `held` must be up to date with `state`.
    pub(crate) fn new(state: &'a State, held: Arc<AllocationIndex>, silent_nodes: &'a BTreeSet<NodeId>) -> Self {
        let mut nodes = Self {
            state,
            silent_nodes,
            optimistic: false,
            cleared: BTreeSet::new(),
            awaited_by_owners: BTreeSet::new(),
            turnover: None,
            left: NodeMap::default(),
            touched: Vec::new(),
            held,
            kept: NodeMap::default(),
            starts: BTreeSet::new(),
            windows: reservations::from_state(state),
            window_starts: BTreeSet::new(),
            inside: None,
            not_before_ms: 0,
            new_claims: Vec::new(),
            signatures: RefCell::default(),
            mix: OnceCell::new(),
        };
        nodes.set_aside();
        nodes
    }

    /// Some running job holds a share of a GPU.
    pub(crate) fn has_shares(&self) -> bool {
        self.held.has_shares()
    }

    pub(crate) fn mix(&self) -> &WorkloadMix<'a> {
        self.mix.get_or_init(|| WorkloadMix::new(self.state))
    }

    /// Other jobs may need fewer GPUs than this shape, and so overtake it.
    pub(crate) fn can_be_overtaken(&self, shape: &Shape) -> bool {
        shape.gpus() > u32::from(!self.has_shares())
    }

    /// Blocks all resources of each reservation's nodes for its window.
    fn set_aside(&mut self) {
        for (nth, window) in self.windows.iter().enumerate() {
            self.window_starts.insert(window.from_ms);
            for id in &window.record.nodes {
                let Some(node) = self.state.nodes.get(id) else { continue };
                let part = reservations::whole(*id, &node.value);
                let kept = ReservedPart { from_ms: window.from_ms, until_ms: window.until_ms, part, window: Some(nth) };
                self.kept.entry(*id).or_default().push(kept);
                self.touched.push(*id);
            }
        }
    }

    /// Sets the examined job: its reservation decides which nodes it may use.
    pub(crate) fn set_job(&mut self, spec: &JobSpec) {
        let name = spec.reservation();
        let own = |window: &Window<'_>| window.record.name == name;
        self.inside = if name.is_empty() { None } else { self.windows.iter().position(own) };
        self.not_before_ms = 0;
    }

    /// Restricts the search for the current job's start to `from_ms` or later.
    pub(crate) fn set_earliest_start(&mut self, from_ms: u64) {
        self.not_before_ms = from_ms;
    }

    /// The nodes of reservations that begin by `end_ms`, except the current job's own.
    pub(crate) fn reserved_by(&self, end_ms: u64) -> impl Iterator<Item = NodeId> {
        let others = self.windows.iter().enumerate().filter(|(nth, _)| Some(*nth) != self.inside);
        others
            .filter(move |(_, window)| window.from_ms <= end_ms)
            .flat_map(|(_, window)| window.record.nodes.iter().copied())
    }

    /// The reservation of the examined job.
    pub(crate) fn inside(&self) -> Option<usize> {
        self.inside
    }

    /// The name of the current job's reservation; empty if it has none that exists.
    pub(crate) fn window_name(&self) -> &'a str {
        self.inside.map_or("", |nth| self.windows[nth].record.name.as_str())
    }

    /// The nodes of the current job's reservation.
    pub(crate) fn window_nodes(&self) -> Option<&'a BTreeSet<NodeId>> {
        self.inside.map(|nth| &self.windows[nth].record.nodes)
    }

    /// The times between which the job may start; `None` = at any time.
    pub(crate) fn start_bounds(&self) -> Option<(u64, u64)> {
        let window = self.inside.map(|nth| (self.windows[nth].from_ms, self.windows[nth].until_ms));
        let (from_ms, until_ms) = window.unwrap_or((0, u64::MAX));
        let is_bound = window.is_some() || self.not_before_ms > self.state.meta.clock_ms;
        is_bound.then_some((from_ms.max(self.not_before_ms), until_ms))
    }

    /// The examined job names no reservation, or one that has this node.
    pub(crate) fn is_open(&self, id: NodeId) -> bool {
        self.inside.is_none_or(|nth| self.windows[nth].record.nodes.contains(&id))
    }

    /// The first reservation of others on the node that begins before `until_ms`.
    pub(crate) fn window_on(&self, id: NodeId, until_ms: u64) -> Option<Window<'a>> {
        let kept = self.reserved_on(id).filter(|kept| kept.window.is_some() && kept.from_ms < until_ms);
        let first = kept.min_by_key(|kept| kept.from_ms)?;
        first.window.map(|nth| self.windows[nth])
    }

    /// Whether any reservation begins before `until_ms`.
    pub(crate) fn has_windows_before(&self, until_ms: u64) -> bool {
        self.window_starts.range(..until_ms).next().is_some()
    }

    /// The start times of future reservations.
    pub(crate) fn windows_ahead(&self) -> impl Iterator<Item = u64> + '_ {
        self.window_starts.range(self.state.meta.clock_ms.saturating_add(1)..).copied()
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<(&'a Node, &Alloc)> {
        let node = &self.state.nodes.get(&id)?.value;
        Some((node, self.alloc(id)?))
    }

    pub(crate) fn alloc(&self, id: NodeId) -> Option<&Alloc> {
        self.left.get(&id).map(|left| &left.alloc).or_else(|| self.state.allocs.get(&id))
    }

    /// The node is not silent and may take one more lease, of a task without a claim.
    pub(crate) fn takes_leases(&self, id: NodeId) -> bool {
        self.takes_lease_of(id, TaskKey::only(JobId(0)))
    }

    /// Whether the node is responsive and may take a lease of this task.
    pub(crate) fn takes_lease_of(&self, id: NodeId, task: TaskKey) -> bool {
        !self.silent_nodes.contains(&id) && self.has_lease_left(id, task)
    }

    /// The node may take one more lease, silent or not.
    pub(crate) fn has_lease_left(&self, id: NodeId, task: TaskKey) -> bool {
        let held = self.state.allocs.get(&id).map_or(0, |alloc| alloc.leases.len());
        self.takes_lease_beside(id, held, task)
    }

    /// Like `has_lease_left`, for a node with `held` leases in addition to the planned ones.
    pub(crate) fn takes_lease_beside(&self, id: NodeId, held: usize, task: TaskKey) -> bool {
        let planned = self.left.get(&id).map_or(0, |left| left.parts.len());
        self.state.takes_lease(id, held + planned, task)
    }

    /// The numbers of placed and of reserved parts on a node.
    pub(crate) fn changes_on(&self, id: NodeId) -> (usize, usize) {
        let parts = self.left.get(&id).map_or(0, |left| left.parts.len());
        (parts, self.kept.get(&id).map_or(0, Vec::len))
    }

    /// A node's free resources for a task that still runs at `bar`. Reserved parts that begin by then count as taken.
    pub(crate) fn beside(&self, id: NodeId, bar: u64) -> Option<(&'a Node, Cow<'_, Alloc>)> {
        let (node, alloc) = self.node(id)?;
        if bar == 0 || self.reserved_on(id).all(|kept| kept.from_ms > bar) {
            return Some((node, Cow::Borrowed(alloc)));
        }
        Some((node, Cow::Owned(self.free_during((id, node, alloc), self.state.meta.clock_ms, u64::MAX, bar))))
    }

    /// The signature of a node in service for a task that still runs at `bar`.
    pub(crate) fn signature_at_bar(&self, id: NodeId, bar: u64) -> Option<Arc<NodeSignature>> {
        let key = (bar, self.inside);
        let mut signatures = self.signatures.borrow_mut();
        let known = signatures.entry(id).or_default();
        if let Some((_, signature)) = known.iter().find(|(of, _)| *of == key) {
            return Some(signature.clone());
        }
        let (node, alloc) = self.beside(id, bar)?;
        let signature = Arc::new(NodeSignature::with_free(self.state, node, &alloc));
        known.push((key, signature.clone()));
        Some(signature)
    }

    /// A node's resources that are free throughout [`from_ms`, `until_ms`), minus reserved parts that begin by `bar`.
    pub(crate) fn free_during(
        &self,
        (id, node, alloc): (NodeId, &Node, &Alloc),
        from_ms: u64,
        until_ms: u64,
        bar: u64,
    ) -> Alloc {
        let kept: SmallVec<[&ReservedPart; 4]> = self.reserved_on(id).filter(|kept| kept.from_ms <= bar).collect();
        let holdings = self.holdings(id);
        let at = |time: u64| {
            let mut alloc = allocations::free_of(alloc);
            for (_, holding) in holdings.iter().filter(|(end, _)| *end <= time) {
                holding.give_back(node, &mut alloc);
            }
            for kept in kept.iter().filter(|kept| (kept.from_ms..kept.until_ms).contains(&time)) {
                allocations::take(&mut alloc, &kept.part);
            }
            alloc
        };
        // Free resources shrink only when a reserved part begins.
        let later = kept.iter().map(|kept| kept.from_ms).filter(|start| *start > from_ms && *start < until_ms);
        let mut free = at(from_ms);
        later.for_each(|start| allocations::lower(&mut free, &at(start)));
        free
    }

    /// The parts on a node with the times of their ends, in no order.
    pub(crate) fn holdings(&self, id: NodeId) -> Holdings<'_> {
        let leased = self.held.on(id);
        let planned = self.left.get(&id).map(|left| left.parts.as_slice()).unwrap_or_default();
        let now_ms = self.state.meta.clock_ms;
        let mut holdings = allocations::with_ends(leased.clone().chain(planned), now_ms);
        if self.optimistic {
            holdings.iter_mut().take(leased.len()).for_each(|(end, _)| *end = now_ms.saturating_add(1));
        } else if let Some(turnover) = self.turnover {
            holdings.iter_mut().filter(|(_, held)| !turnover.expects(held.end())).for_each(|(end, _)| *end = u64::MAX);
        } else if !self.cleared.is_empty() {
            let cleared =
                holdings.iter_mut().zip(self.held.tokens_on(id)).filter(|(_, token)| self.cleared.contains(token));
            cleared.for_each(|((end, _), _)| *end = now_ms.saturating_add(1));
        }
        holdings
    }

    /// How long a job holds its nodes, and its end if it starts now.
    pub(crate) fn length_of(&self, spec: &JobSpec) -> (Option<u64>, End) {
        let (length, now_ms) = (spec.length_ms(), self.state.meta.clock_ms);
        let length =
            if self.optimistic { Some(length.map_or(1, |length| length / OPTIMISTIC_SPEEDUP)) } else { length };
        let ends = |length| End::By(now_ms.saturating_add(length));
        (length, length.map_or(End::Unknown { since_ms: now_ms }, ends))
    }

    /// How long a job needs room. Its whole limit must end before a reservation begins, even in an optimistic estimate.
    pub(crate) fn room_ms(&self, spec: &JobSpec) -> Option<u64> {
        if self.windows.is_empty() { self.length_of(spec).0 } else { spec.length_ms() }
    }

    /// Until when a job needs room if it starts now.
    pub(crate) fn room_until(&self, spec: &JobSpec) -> u64 {
        self.room_ms(spec).map_or(u64::MAX, |length| self.state.meta.clock_ms.saturating_add(length))
    }

    /// Allocates a claimed part. Must be called before all other placements.
    pub(crate) fn take_claimed(&mut self, part: &PlacementPart, end: End, tenant: TenantId) {
        self.take(part, end, tenant);
        if let Some(left) = self.left.get_mut(&part.node) {
            left.claimed = left.parts.len();
        }
    }

    /// Subtracts what the plan has put on the node, or freed there for other tasks. Claims of the state are
    /// subtracted already.
    pub(crate) fn take_planned(&self, id: NodeId, alloc: &mut Alloc) {
        let planned = self.left.get(&id).map(|left| &left.parts[left.claimed..]).unwrap_or_default();
        planned.iter().for_each(|holding| holding.take_from(alloc));
        self.new_claims.iter().filter(|part| part.node == id).for_each(|part| allocations::take(alloc, part));
    }

    /// Reserves a part from now until `until_ms` for a preempting task. `is_new`: the state has no claim for it yet.
    pub(crate) fn reserve_claim(&mut self, part: &PlacementPart, until_ms: u64, is_new: bool) {
        self.keep(self.state.meta.clock_ms, until_ms, part.clone());
        if is_new {
            self.new_claims.push(part.clone());
        }
    }

    /// The parts reserved on a node, except by the current job's own reservation.
    pub(crate) fn reserved_on(&self, id: NodeId) -> impl Iterator<Item = &ReservedPart> {
        let kept = self.kept.get(&id).map(Vec::as_slice).unwrap_or_default();
        kept.iter().filter(|kept| kept.window.is_none() || kept.window != self.inside)
    }

    /// The bar of a task that ends at `until_ms`: the last earlier time at which a reserved part begins; 0 = none.
    pub(crate) fn bar(&self, until_ms: u64) -> u64 {
        let of_windows = self.window_starts.range(..until_ms).next_back().copied().unwrap_or(0);
        self.bar_of_tasks(until_ms).max(of_windows)
    }

    /// Like `bar`, but ignores operators' reservations.
    pub(crate) fn bar_of_tasks(&self, until_ms: u64) -> u64 {
        self.starts.range(..until_ms).next_back().copied().unwrap_or(0)
    }

    /// The start times of reserved parts up to `bar`, sorted.
    pub(crate) fn bars(&self, bar: u64) -> Vec<u64> {
        let bars: BTreeSet<u64> = self.starts.range(..=bar).chain(self.window_starts.range(..=bar)).copied().collect();
        bars.into_iter().collect()
    }

    /// Whether any reserved part begins in the future.
    pub(crate) fn has_future_reservations(&self) -> bool {
        self.bar(u64::MAX) > self.state.meta.clock_ms
    }

    /// Reserves a part for a pending task.
    pub(crate) fn keep(&mut self, from_ms: u64, until_ms: u64, part: PlacementPart) {
        self.starts.insert(from_ms);
        self.touch(part.node);
        self.kept.entry(part.node).or_default().push(ReservedPart { from_ms, until_ms, part, window: None });
    }

    /// A part of `shape` in what is free on the node, with GPUs of `gpu_type` if it needs any.
    pub(crate) fn part(
        &self,
        choices: &mut GpuSelectionCache,
        (id, node, alloc): (NodeId, &Node, &Alloc),
        shape: &Shape,
        gpu_type: Option<GpuTypeId>,
    ) -> Option<PlacementPart> {
        let (cores, mem_mib) = fit::share_on(node, alloc, shape);
        let share = match shape.share_request() {
            Some(request) => Some(request.on_node(node, gpu_type?)?),
            None => None,
        };
        let gpu_order = match (gpu_request(shape), gpu_type) {
            (Some(want), Some(gpu_type)) => {
                let usable = match share {
                    Some(share) => self.best_for_share((node, alloc), gpu_type, share, cores)?,
                    None => fit::usable_gpus(node, alloc, &[gpu_type]),
                };
                choices.choose(self.state, node.class, usable, want).as_ref().ok()?.order.clone()
            }
            _ => Vec::new(),
        };
        let cores_by_numa = cores_beside(node, alloc, cores, &gpu_order)?;
        let devices = fit::take_devices(node, &alloc.devices_free, shape)?;
        let part = PlacementPart { node: id, epoch: node.epoch, gpu_order, cores_by_numa, mem_mib, devices, share };
        fit::fit(node, alloc, shape, &part).is_ok().then_some(part)
    }

    /// The GPUs of a node on which the share causes the least fragmentation.
    fn best_for_share(
        &self,
        (node, alloc): (&Node, &Alloc),
        gpu_type: GpuTypeId,
        share: GpuShare,
        cores: u32,
    ) -> Option<u128> {
        let signature = NodeSignature::with_free(self.state, node, alloc);
        let (_, free_milli) = self.mix().best_gpu(&signature, signature.kind(gpu_type)?, share, cores)?;
        let slots = (0..node.gpus.len() as u8).filter(|slot| alloc.free_milli(*slot, share.user) == free_milli);
        Some(slots.fold(0, |mask, slot| mask | 1 << slot) & fit::healthy_gpus(node, &[gpu_type]))
    }

    /// Allocates a part to a job of this tenant until `end`.
    pub(crate) fn take(&mut self, part: &PlacementPart, end: End, tenant: TenantId) {
        let left = match self.left.entry(part.node) {
            Entry::Occupied(left) => left.into_mut(),
            Entry::Vacant(new) => {
                let Some(alloc) = self.state.allocs.get(&part.node) else { return };
                new.insert(RemainingResources { alloc: allocations::free_of(alloc), parts: Vec::new(), claimed: 0 })
            }
        };
        left.parts.push(Allocation::from_placement(part, end, tenant));
        allocations::take(&mut left.alloc, part);
        self.touch(part.node);
    }

    fn touch(&mut self, id: NodeId) {
        self.touched.push(id);
        self.signatures.get_mut().remove(&id);
    }
}

/// Takes cores from the NUMA domains of the GPUs, in proportion to the GPUs there, and missing ones from the other
/// domains. Without GPUs it takes the fullest domain that has enough.
fn cores_beside(node: &Node, alloc: &Alloc, cores: u32, gpu_order: &[u8]) -> Option<Vec<u16>> {
    if gpu_order.is_empty() {
        let mut domains: Vec<u8> = (0..alloc.cores_free.len()).filter_map(|numa| u8::try_from(numa).ok()).collect();
        let free = |numa: &u8| u32::from(alloc.cores_free[usize::from(*numa)]);
        // First the domains with enough free cores, the fullest first; then the others, the emptiest first.
        domains.sort_by_key(|numa| if free(numa) >= cores { (0, free(numa)) } else { (1, u32::MAX - free(numa)) });
        return fit::take_cores(alloc, cores, &domains);
    }
    let numa_of = |slot: &u8| node.gpus.get(usize::from(*slot)).map_or(0, |gpu| gpu.numa);
    let mut taken = vec![0u16; alloc.cores_free.len()];
    let mut given = 0;
    for (position, slot) in gpu_order.iter().enumerate() {
        // Cumulative shares: they add up to `cores` whatever the rounding.
        let share =
            cores * (position as u32 + 1) / gpu_order.len() as u32 - cores * position as u32 / gpu_order.len() as u32;
        let numa = usize::from(numa_of(slot));
        let (Some(free), Some(taken)) = (alloc.cores_free.get(numa), taken.get_mut(numa)) else { continue };
        let more = u32::from(free.saturating_sub(*taken)).min(share);
        *taken += more as u16;
        given += more;
    }
    if given == cores {
        return Some(taken);
    }
    let rest = Alloc {
        cores_free: alloc.cores_free.iter().zip(&taken).map(|(free, taken)| free - taken).collect(),
        ..Alloc::default()
    };
    let beside: Vec<u8> = gpu_order.iter().map(numa_of).collect();
    let more = fit::take_cores(&rest, cores - given, &beside)?;
    Some(taken.into_iter().zip(more).map(|(taken, more)| taken + more).collect())
}
