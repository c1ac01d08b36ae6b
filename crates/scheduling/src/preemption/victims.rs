//! Chooses the running jobs to preempt for a pending task: borrowers first, then the lowest class, then the least lost
//! work (`cost`). `statemachine::jobs::preemption` defines which jobs are eligible.
//!
//! The planner collects the [`PreemptibleLeases`] once per cycle, and calls [`choose_victims`] for a task that finds no
//! room. That runs one [`VictimSearch`] for each GPU type that the task accepts, and keeps the cheapest result. Work is
//! counted in `steps`, not in time, so that the same state gives the same plan.
//!
//! A single-node task that its own tenant's limit blocks preempts other jobs of that tenant, on any nodes.
//!
//! A guarantee first reclaims what other tenants use beyond theirs. Only if that is not enough does it preempt a
//! borrowing job whose tenant then falls below its own guarantee. Jobs within the task's own guarantee come last.
//!
//! A task on one node gets the cheapest set of victims for any node (`on_node`). A gang takes nodes one by one, each
//! with the least added cost, and then spares needless victims, the costliest first. A gang that must be in one domain
//! is tried in each, and takes the cheapest.

mod on_node;

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};

use statemachine::command::{PlacementPart, Preempt};
use statemachine::jobs::preemption::{PreemptionRights, Reach};
use statemachine::nodes::fit;
use statemachine::record::{Alloc, GpuShare, Node, NodeAdmin, PartState, ShareRequest, ShareSize};
use statemachine::rules::caps::{CapAccount, Held, QuotaHit};
use statemachine::rules::headroom::Headroom;
use statemachine::spec::{JobSpec, Shape};
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, NodeId, State, TaskKey, TenantId, Token};

use super::cost::Cost;
use super::timing::is_in_time;
use crate::compact::{CompactCollect, CompactSort};
use crate::placement::candidates::is_candidate;
use crate::placement::free_resources::PlanNodes;
use crate::placement::node_filter::AllowedNodes;
use crate::placement::node_groups::Fleet;
use crate::placement::unrequested;
use crate::plan::cache::Cache;
use crate::queue::demand::Demand;
use crate::queue::quota::has_guarantees;
use crate::topology::network_domains::{Path, domain_for, rank_order_key};

/// Maximum number of tries with other victims, if those found would together take a tenant below its guarantee.
const MAX_TRIES: usize = 6;
/// After each of the first tries only one victim is spared, which rules out the fewest sets.
const TRIES_THAT_SPARE_ONE: usize = 3;
/// Maximum number of victims of one task; `apply` accepts a few more.
const MAX_VICTIMS: usize = 1_000;

/// The leases that some task may preempt, computed once per cycle.
#[derive(Debug, Default)]
pub(crate) struct PreemptibleLeases {
    all: Vec<Token>,
    by_node: BTreeMap<NodeId, Vec<Token>>,
    /// The lowest priority among the leases in preemptible classes.
    lowest: Option<i32>,
    /// Some tenant has a guarantee or owns nodes, so a job of any class may have to give them back.
    reclaims: bool,
    /// Some job has used its time slice.
    turns: bool,
    /// When the next lease becomes preemptible, after its minimum run time or its time slice.
    pub next_ms: Option<u64>,
    /// Caches each node's free resources after its draining leases are released, for a task without a claim.
    drained: RefCell<BTreeMap<NodeId, Option<Alloc>>>,
    /// Caches the GPUs that each node would have free if all these leases ended too.
    most: RefCell<BTreeMap<NodeId, u128>>,
}

impl PreemptibleLeases {
    pub(crate) fn new(state: &State, steps: &mut u64) -> Self {
        let reclaims = has_guarantees(state) || state.has_owned_partitions();
        let mut preemptible = Self { reclaims, ..Self::default() };
        for (token, lease) in state.leases.iter() {
            *steps += 1;
            let lease = &lease.value;
            let Some(job) = state.jobs.get(&lease.task.job) else { continue };
            let by_class = state.is_preemptible(&job.value);
            let ends_soon = lease.verdict.is_some() && state.grace_cap_for(lease).is_none();
            if ends_soon || !(by_class || preemptible.reclaims) {
                continue;
            }
            let (turn_ends_ms, makes_room) = (state.turn_ends_ms(lease), state.may_be_preempted(lease).is_ok());
            let turn_ended = turn_ends_ms.is_some_and(|ends_ms| ends_ms <= state.meta.clock_ms);
            let protected_until_ms = if makes_room { None } else { state.protected_until_ms(lease) };
            let opens_ms = protected_until_ms.into_iter().chain(turn_ends_ms.filter(|_| !turn_ended));
            preemptible.next_ms = preemptible.next_ms.into_iter().chain(opens_ms).min();
            preemptible.turns |= turn_ended;
            if !makes_room && reclaims {
                preemptible.next_ms = preemptible.next_ms.into_iter().chain(state.reclaimable_from_ms(lease)).min();
            }
            let may_end = makes_room || turn_ended || (reclaims && state.may_be_reclaimed(lease).is_ok());
            if !may_end {
                continue;
            }
            if by_class && makes_room {
                let priority = state.preemption_priority(&job.value);
                preemptible.lowest = Some(preemptible.lowest.map_or(priority, |lowest| lowest.min(priority)));
            }
            preemptible.all.push(*token);
            for part in lease.parts.iter().filter(|part| part.state != PartState::Released) {
                preemptible.by_node.entry(part.node).or_default().push(*token);
            }
        }
        preemptible
    }

    pub(crate) fn leases(&self) -> &[Token] {
        &self.all
    }

    /// The node's free resources after its draining leases are released, for a task without a claim.
    fn drained(&self, state: &State, node: NodeId, task: TaskKey) -> RefMut<'_, Option<Alloc>> {
        RefMut::map(self.drained.borrow_mut(), |drained| {
            drained.entry(node).or_insert_with(|| state.free_after(node, &[], task))
        })
    }

    /// The GPUs that the node would have free if all preemptible leases ended.
    fn most_gpus(&self, state: &State, node: NodeId, task: TaskKey) -> u128 {
        let free = self.drained(state, node, task).as_ref().map_or(0, |alloc| alloc.free_gpus);
        let leases = self.by_node.get(&node).into_iter().flatten().filter_map(|token| state.leases.get(token));
        let parts = leases.flat_map(|lease| &lease.value.parts).filter(|part| part.node == node);
        parts.fold(free, |gpus, part| gpus | part.gpus)
    }

    /// A cheap pre-check of whether the task could preempt any of these leases.
    fn may_have_victims(&self, by_class: bool, by_turn: bool, priority: i32) -> bool {
        let lower = by_class && self.lowest.is_some_and(|lowest| lowest < priority);
        !self.all.is_empty() && (lower || self.reclaims || by_turn && self.turns)
    }
}

/// What this cycle has done for earlier tasks.
pub(crate) struct EarlierDecisions<'a> {
    /// The victims of earlier tasks.
    pub victims: &'a BTreeSet<Token>,
    /// The resources that earlier tasks get, by tenant.
    pub coming: &'a BTreeMap<TenantId, Amounts>,
    /// The same, by shared account.
    pub in_accounts: &'a BTreeMap<CapAccount, Held>,
}

/// The search for one task, with GPUs of one type.
///
/// Nodes are searched one by one for leases that the task may preempt. Together, those may still take a tenant below
/// its guarantee. The search then spares the victim that crosses the line and starts over, up to `MAX_TRIES` times.
struct VictimSearch<'a, 'b> {
    nodes: &'a PlanNodes<'b>,
    preemptible: &'a PreemptibleLeases,
    /// Victims for earlier tasks of this cycle.
    earlier_victims: &'a BTreeSet<Token>,
    task: TaskKey,
    spec: &'a JobSpec,
    shape: &'a Shape,
    gpu_type: Option<GpuTypeId>,
    /// When the task would end if it started now. No reservation may begin on its node before.
    until_ms: u64,
    rights: PreemptionRights<'a>,
    reach: Reach,
    headroom: Headroom<'a>,
    /// Leases excluded from the search, in addition to the protected ones.
    spared: BTreeSet<Token>,
    /// Leases on any node whose end helps the task get under its limits; computed on first use in each try.
    under_limits: Option<Vec<Token>>,
    /// The cost of each lease that has been a candidate.
    cost: BTreeMap<Token, Cost>,
}

/// The cheapest set of victims on one node.
struct VictimSet {
    node: NodeId,
    victims: Vec<Token>,
    cost: Cost,
}

/// The cheapest victims for a task without room, and the parts that it gets. `None` if no lease may be ended, no set is
/// enough, or draining leases make room already.
pub(crate) fn choose_victims(
    nodes: &PlanNodes<'_>,
    cache: &mut Cache,
    (preemptible, before): (&PreemptibleLeases, EarlierDecisions<'_>),
    (task, spec, shape): (TaskKey, &JobSpec, &Shape),
    steps: &mut u64,
) -> Option<Preempt> {
    let state = nodes.state;
    let job = &state.jobs.get(&task.job)?.value;
    let (by_class, by_turn) = (state.preempts_by_class(job), state.may_take_turn(task, job));
    if state.claims.contains(&task) || !preemptible.may_have_victims(by_class, by_turn, state.preemption_priority(job))
    {
        return None;
    }
    let mut best: Option<(Cost, Preempt)> = None;
    for gpu_type in types_of(&cache.fleet, shape) {
        let asks = asks(state, shape, gpu_type);
        let Some(mut rights) = PreemptionRights::new(state, task, &asks, before.coming) else { continue };
        for token in before.victims {
            rights.count(*token);
        }
        let leaving = before.victims.iter().copied();
        let headroom = Headroom::new(state, task, before.in_accounts, leaving);
        let until_ms = nodes.room_until(spec);
        let mut search = VictimSearch {
            nodes,
            preemptible,
            earlier_victims: before.victims,
            task,
            spec,
            shape,
            gpu_type,
            until_ms,
            rights,
            reach: Reach::Surplus,
            headroom,
            spared: BTreeSet::new(),
            under_limits: None,
            cost: BTreeMap::new(),
        };
        let Some((cost, preempt)) = search.run(cache, steps) else { continue };
        // On a tie, keep the type that the job prefers.
        if best.as_ref().is_none_or(|(least, _)| cost < *least) {
            best = Some((cost, preempt));
        }
    }
    best.map(|(_, preempt)| preempt).filter(|preempt| !preempt.victims.is_empty())
}

/// The types to try, in the order of the shape.
pub(crate) fn types_of(fleet: &Fleet, shape: &Shape) -> Vec<Option<GpuTypeId>> {
    if shape.gpus_per_node() == 0 {
        return vec![None];
    }
    let registered = &fleet.capacity().gpu_milli;
    if shape.gpu_types.is_empty() {
        return registered.keys().copied().filter(|gpu_type| shape.accepts(*gpu_type)).map(Some).collect();
    }
    shape.gpu_types.iter().copied().filter(|wanted| registered.contains_key(wanted)).map(Some).collect()
}

/// The GPUs by which a job's right to preempt is judged. A share by memory counts as on the smallest GPU that can hold
/// it, so that the right holds wherever it is placed.
pub(crate) fn asks(state: &State, shape: &Shape, gpu_type: Option<GpuTypeId>) -> Amounts {
    let milli = |gpu_type| match shape.share_request() {
        Some(request @ ShareRequest { size: ShareSize::MemMib(_), .. }) => {
            let nodes = state.nodes.iter().map(|(_, node)| &node.value).filter(|node| shape.allows(node));
            GpuShare::milli_or_full(nodes.filter_map(|node| request.on_node(node, gpu_type)).max())
        }
        _ => shape.gpu_milli(),
    };
    Amounts { gpu_milli: gpu_type.map(|of| (of, milli(of))).into_iter().collect(), ..Amounts::default() }
}

impl<'a> VictimSearch<'a, '_> {
    /// Tries other tenants' surplus first. Reaches further only if that is not enough, or if it spares jobs within the
    /// task's own guarantee, which would reclaim the same borrowers at once.
    fn run(&mut self, cache: &mut Cache, steps: &mut u64) -> Option<(Cost, Preempt)> {
        let surplus = self.search_with_reach(Reach::Surplus, cache, steps);
        let stops_only_borrowers =
            surplus.as_ref().is_some_and(|(cost, _)| cost.within_guarantees() == Cost::default());
        if stops_only_borrowers || !self.rights.takes_borrowed() {
            return surplus;
        }
        let any = self.search_with_reach(Reach::Any, cache, steps);
        // If the cheapest sets could not be preempted together, borrowing leases always can.
        let borrowed =
            if self.spared.is_empty() { None } else { self.search_with_reach(Reach::Borrowed, cache, steps) };
        let further = any.into_iter().chain(borrowed).min_by(|(a, _), (b, _)| a.cmp(b));
        surplus.into_iter().chain(further).min_by_key(|(cost, _)| cost.within_guarantees())
    }

    /// The cheapest victims within this reach that may be preempted together.
    fn search_with_reach(&mut self, reach: Reach, cache: &mut Cache, steps: &mut u64) -> Option<(Cost, Preempt)> {
        self.reach = reach;
        self.rights.set_reach(reach);
        self.rights.set_nodes([]);
        self.spared.clear();
        if !self.may_end_any(steps) {
            return None;
        }
        for tries in 0..MAX_TRIES {
            let (nodes, mut victims) =
                if self.shape.nodes == 1 { self.single_node(cache, steps) } else { self.gang(cache, steps) }?;
            self.rights.set_nodes(nodes.iter().copied());
            if reach == Reach::Any {
                victims.sort_compact(|token| !self.rights.needs_no_surplus(*token));
            }
            let Some((protected, mut rights)) = self.first_protected(&victims) else {
                return self.build_result(cache, (nodes, victims));
            };
            self.spared.insert(victims[protected]);
            if tries >= TRIES_THAT_SPARE_ONE {
                // The tenant may have many more such leases than there are tries.
                *steps += self.preemptible.all.len() as u64;
                rights.set_nodes([]);
                let others = self.preemptible.all.iter().filter(|token| !victims[..protected].contains(token));
                self.spared.extend(others.filter(|token| rights.against(**token).is_err()));
            }
        }
        None
    }

    /// Whether any lease may be preempted. If not, the nodes need no scan.
    fn may_end_any(&self, steps: &mut u64) -> bool {
        *steps += self.preemptible.all.len() as u64;
        self.preemptible.all.iter().any(|token| self.may_end(*token))
    }

    fn may_end(&self, token: Token) -> bool {
        !self.earlier_victims.contains(&token) && !self.spared.contains(&token) && self.rights.against(token).is_ok()
    }

    /// Finds the node with the cheapest victims.
    fn single_node(&mut self, cache: &mut Cache, steps: &mut u64) -> Option<(Vec<NodeId>, Vec<Token>)> {
        self.under_limits = None;
        let (mut best, unbounded): (Option<VictimSet>, _) = (None, Cost::unbounded());
        for node in self.nodes(&mut cache.fleet, steps) {
            let bound = best.as_ref().map_or(&unbounded, |found| &found.cost);
            if let Some(found) = self.on_node(cache, node, bound, steps) {
                best = Some(found);
            }
        }
        best.map(|found| (vec![found.node], found.victims))
    }

    /// Finds the domain in which the gang's victims are cheapest.
    fn gang(&mut self, cache: &mut Cache, steps: &mut u64) -> Option<(Vec<NodeId>, Vec<Token>)> {
        let state = self.nodes.state;
        let nodes = self.nodes(&mut cache.fleet, steps);
        if nodes.len() < usize::from(self.shape.nodes) {
            return None;
        }
        let mut by_domain: BTreeMap<Path<'_>, Vec<VictimSet>> = BTreeMap::new();
        for id in nodes {
            let domain = state.nodes.get(&id).and_then(|node| domain_for(&node.value, self.shape));
            let Some(domain) = domain else { continue };
            if let Some(found) = self.on_node(cache, id, &Cost::unbounded(), steps) {
                by_domain.entry(domain).or_default().push(found);
            }
        }
        let gangs = by_domain.into_values().filter_map(|found| self.gang_among(cache, found, steps));
        gangs.min_by_key(|(_, victims)| self.cost_of(victims))
    }

    fn cost_of<'t>(&self, victims: impl IntoIterator<Item = &'t Token>) -> Cost {
        victims.into_iter().fold(Cost::default(), |sum, token| sum.plus(&self.cost[token]))
    }

    /// Takes nodes one by one from `left`, each with the least added cost: a victim may free several nodes.
    fn gang_among(
        &self,
        cache: &mut Cache,
        mut left: Vec<VictimSet>,
        steps: &mut u64,
    ) -> Option<(Vec<NodeId>, Vec<Token>)> {
        let (mut nodes, mut victims) = (Vec::new(), BTreeSet::new());
        while nodes.len() < usize::from(self.shape.nodes) {
            let added =
                |found: &VictimSet| self.cost_of(found.victims.iter().filter(|token| !victims.contains(*token)));
            *steps += left.len() as u64 / 8;
            let (at, _) = left.iter().enumerate().min_by_key(|(_, found)| (added(found), found.node))?;
            let found = left.swap_remove(at);
            nodes.push(found.node);
            victims.extend(found.victims);
        }
        let mut victims: Vec<Token> = victims.into_iter().collect();
        victims.sort_compact(|token| (&self.cost[token], *token));
        // A victim that was taken for the last node may free further ones, which can replace those taken before.
        let leases = victims.iter().filter_map(|token| self.nodes.state.leases.get(token));
        let vacated: BTreeSet<NodeId> =
            leases.flat_map(|lease| &lease.value.parts).map(|part| part.node).collect_compact();
        let further = left.iter().map(|found| found.node).filter(|node| vacated.contains(node));
        nodes.extend(further.filter(|node| self.fits(cache, *node, &victims)));
        self.spare_needless(cache, &mut nodes, &mut victims, steps);
        nodes.truncate(usize::from(self.shape.nodes));
        nodes.sort_by_cached_key(|id| rank_order_key(self.nodes.state, *id));
        Some((nodes, victims))
    }

    /// Spares each victim without which enough of the nodes have room for the gang, and drops the nodes that then have
    /// none. The victims are sorted by cost, and the costliest is tried first.
    fn spare_needless(&self, cache: &mut Cache, nodes: &mut Vec<NodeId>, victims: &mut Vec<Token>, steps: &mut u64) {
        for token in victims.clone().into_iter().rev() {
            let others: Vec<Token> = victims.iter().copied().filter(|other| *other != token).collect();
            *steps += nodes.len() as u64;
            let keeps_room = |node: &NodeId| !is_on(self.nodes.state, token, *node) || self.fits(cache, *node, &others);
            let with_room: Vec<NodeId> = nodes.iter().copied().filter(keeps_room).collect();
            if with_room.len() >= usize::from(self.shape.nodes) {
                (*nodes, *victims) = (with_room, others);
            }
        }
    }

    /// Nodes in service that the task may use and that could have its GPUs.
    fn nodes(&self, fleet: &mut Fleet, steps: &mut u64) -> Vec<NodeId> {
        let nodes = &self.nodes.state.nodes;
        let is_usable = |id: NodeId, node: &Node| {
            node.admin == NodeAdmin::Ready
                && !self.nodes.silent_nodes.contains(&id)
                && self.nodes.is_open(id)
                && self.could_have_gpus(id, node)
                && self.nodes.window_on(id, self.until_ms).is_none()
                && self.shape.allows(node)
        };
        let chosen = fleet.chosen_by(self.shape);
        let Some(few) = chosen.as_ref().and_then(AllowedNodes::allow_list) else {
            *steps += nodes.len() as u64 / 8;
            return nodes.iter().filter(|(id, node)| is_usable(**id, &node.value)).map(|(id, _)| *id).collect();
        };
        *steps += few.len() as u64 / 8;
        let may_be = |id: &&NodeId| nodes.get(id).is_some_and(|node| is_usable(**id, &node.value));
        few.iter().filter(may_be).copied().collect()
    }

    /// Whether the node would have enough healthy GPUs of the type if every preemptible lease ended.
    fn could_have_gpus(&self, id: NodeId, node: &Node) -> bool {
        let Some(gpu_type) = self.gpu_type else { return true };
        let mut most = self.preemptible.most.borrow_mut();
        let most = *most.entry(id).or_insert_with(|| self.preemptible.most_gpus(self.nodes.state, id, self.task));
        (most & fit::healthy_gpus(node, &[gpu_type])).count_ones() >= self.shape.whole_gpus_per_node()
    }

    /// A part of the shape fits on the node once these victims and all earlier ones are gone. A task on one node
    /// must also be within its tenants' limits then.
    fn fits(&self, cache: &mut Cache, node: NodeId, victims: &[Token]) -> bool {
        self.limit_hit(node, victims).is_none()
            && self.room(node, victims).is_some_and(|alloc| {
                self.nodes.takes_lease_beside(node, alloc.leases.len(), self.task) && self.fits_in(cache, node, &alloc)
            })
    }

    /// The limit that a single-node task would exceed on this node once the victims are gone.
    fn limit_hit(&self, node: NodeId, victims: &[Token]) -> Option<QuotaHit> {
        if self.shape.nodes > 1 || !self.headroom.is_bounded() {
            return None;
        }
        let state = self.nodes.state;
        let demand = Demand::with_gpus_on(state, &state.nodes.get(&node)?.value, self.shape, self.gpu_type);
        self.headroom.hit(&demand, victims)
    }

    fn fits_in(&self, cache: &mut Cache, id: NodeId, alloc: &Alloc) -> bool {
        let Some(node) = self.nodes.state.nodes.get(&id) else { return false };
        is_candidate(self.nodes, cache, (self.shape, self.gpu_type), (&node.value, alloc))
    }

    /// The node's free resources once the victims are gone, minus this cycle's grants. `None` if too few GPUs remain.
    fn room(&self, node: NodeId, victims: &[Token]) -> Option<Alloc> {
        let state = self.nodes.state;
        let leaving = victims.iter().chain(self.earlier_victims).copied();
        let here: Vec<Token> = leaving.filter(|token| is_on(state, *token, node)).collect();
        let enough = |alloc: &Alloc| alloc.free_gpus.count_ones() >= self.shape.whole_gpus_per_node();
        let mut alloc = if here.is_empty() {
            self.preemptible.drained(state, node, self.task).as_ref().filter(|alloc| enough(alloc))?.clone()
        } else {
            state.free_after(node, &here, self.task).filter(enough)?
        };
        self.nodes.take_planned(node, &mut alloc);
        Some(alloc)
    }

    /// The position of the first victim that is protected once those before it have ended, and the rights at that point.
    fn first_protected(&self, victims: &[Token]) -> Option<(usize, PreemptionRights<'a>)> {
        let mut rights = self.rights.clone();
        for (at, token) in victims.iter().enumerate() {
            if rights.against(*token).is_err() {
                return Some((at, rights));
            }
            rights.count(*token);
        }
        None
    }

    /// Chooses the task's parts. `None` if the victims are too many, or it would exceed a limit or start too late.
    fn build_result(&self, cache: &mut Cache, (nodes, victims): (Vec<NodeId>, Vec<Token>)) -> Option<(Cost, Preempt)> {
        if victims.len() > MAX_VICTIMS {
            return None;
        }
        let mut parts: Vec<PlacementPart> = Vec::new();
        for id in nodes {
            let node = &self.nodes.state.nodes.get(&id)?.value;
            let alloc = self.room(id, &victims)?;
            parts.push(self.nodes.part(&mut cache.choices, (id, node, &alloc), self.shape, self.gpu_type)?);
        }
        let cost = self.cost_of(&victims);
        let exceeded = |parts: &[PlacementPart]| {
            self.headroom
                .hit(&Held::of_job(self.nodes.state.amounts_of(parts.iter().map(PlacementPart::takes))), &victims)
        };
        unrequested::trim(self.nodes.state, self.shape, &mut parts, exceeded);
        if exceeded(&parts).is_some() {
            return None;
        }
        let preempt = Preempt { task: self.task, victims, parts };
        is_in_time(self.nodes.state, &preempt).then_some((cost, preempt))
    }
}

fn is_on(state: &State, token: Token, node: NodeId) -> bool {
    state.leases.get(&token).is_some_and(|lease| lease.value.parts.iter().any(|part| part.node == node))
}
