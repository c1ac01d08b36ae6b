//! Chooses the running jobs that end to make room for a waiting task, so that the least work is lost.
//! `statemachine::jobs::preemption` says which jobs may be ended.
//!
//! A task on one machine that only its own tenant's limit holds back ends other jobs of that tenant.
//!
//! A guarantee first takes what other tenants have beyond theirs. Only if that is not enough does it end a job that
//! borrows and leaves its tenant with less than is guaranteed.
//!
//! A task on one machine gets the set of victims that loses least on any machine: by branch and bound, for up to
//! `MAX_VICTIM_SETS` sets a machine, then any set without a needless victim. A gang takes machines one by one, each
//! with the least added loss, and then spares needless victims, the costliest first. A gang that must be in one domain
//! is tried in each, and takes the cheapest.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};

use statemachine::command::{PlacementPart, Preempt};
use statemachine::jobs::preemption::{Headroom, Loss, PreemptionRights, Reach};
use statemachine::nodes::fit;
use statemachine::nodes::network_domain::Path;
use statemachine::record::{Alloc, GpuShare, Lease, Node, NodeAdmin, PartState, ShareRequest, ShareSize};
use statemachine::spec::{JobSpec, Shape};
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, NodeId, State, TaskKey, TenantId, Token};

use super::timing::{is_in_time, latest_start_ms};
use crate::placement::candidates::is_candidate;
use crate::placement::free_resources::Machines;
use crate::placement::node_filter::AllowedNodes;
use crate::placement::node_groups::Fleet;
use crate::plan::cache::Cache;
use crate::queue::quota::has_guarantees;
use crate::topology::network_domains::{domain_for, rank_order_key};

/// Maximum number of sets of victims that are tried on a machine.
const MAX_VICTIM_SETS: u32 = 2_048;
/// Maximum number of tries with other victims, if those found would together take a tenant below its guarantee.
const MAX_TRIES: usize = 4;
/// Maximum number of victims of one task; `apply` accepts a few more.
const MAX_VICTIMS: usize = 1_000;

/// The work that is lost with a set of leases; less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    gpu_ms: u64,
    core_ms: u64,
    leases: u64,
}

impl Cost {
    const MAX: Cost = Cost { gpu_ms: u64::MAX, core_ms: u64::MAX, leases: u64::MAX };

    fn for_lease(state: &State, lease: &Lease) -> Self {
        let loss = if lease.verdict.is_some() { Loss::default() } else { state.loss(lease) };
        Self { gpu_ms: loss.gpu_ms, core_ms: loss.core_ms, leases: 1 }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            gpu_ms: self.gpu_ms.saturating_add(other.gpu_ms),
            core_ms: self.core_ms.saturating_add(other.core_ms),
            leases: self.leases.saturating_add(other.leases),
        }
    }
}

/// Leases that may be ended for some task, found once a cycle.
#[derive(Debug, Default)]
pub(crate) struct PreemptibleLeases {
    all: Vec<Token>,
    by_node: BTreeMap<NodeId, Vec<Token>>,
    /// The lowest priority of those in preemptible classes.
    lowest: Option<i32>,
    /// Some tenant has a guarantee, so other tenants may borrow.
    guarantees: bool,
    /// Some job has had its turn.
    turns: bool,
    /// When the first of the other leases may be ended, after its least run or its turn.
    pub next_ms: Option<u64>,
    /// What is free on machines once all that drains has gone, for a task without a claim.
    drained: RefCell<BTreeMap<NodeId, Option<Alloc>>>,
    /// The GPUs that machines had free if all of these leases ended too.
    most: RefCell<BTreeMap<NodeId, u128>>,
}

impl PreemptibleLeases {
    pub(crate) fn new(state: &State, steps: &mut u64) -> Self {
        let guarantees = has_guarantees(state);
        let mut open = Self { guarantees, ..Self::default() };
        for (token, lease) in state.leases.iter() {
            *steps += 1;
            let lease = &lease.value;
            let Some(job) = state.jobs.get(&lease.task.job) else { continue };
            let by_class = state.is_preemptible(&job.value);
            let ends_soon = lease.verdict.is_some() && state.grace_cap_for(lease).is_none();
            if ends_soon || !(by_class || open.guarantees) {
                continue;
            }
            let (turn_ends_ms, makes_room) = (state.turn_ends_ms(lease), state.may_be_preempted(lease).is_ok());
            let turn_ended = turn_ends_ms.is_some_and(|ends_ms| ends_ms <= state.meta.clock_ms);
            let protected_until_ms = if makes_room { None } else { state.protected_until_ms(lease) };
            let opens_ms = protected_until_ms.into_iter().chain(turn_ends_ms.filter(|_| !turn_ended));
            open.next_ms = open.next_ms.into_iter().chain(opens_ms).min();
            open.turns |= turn_ended;
            if !makes_room && !turn_ended {
                continue;
            }
            if by_class && makes_room {
                let priority = job.value.spec.priority;
                open.lowest = Some(open.lowest.map_or(priority, |lowest| lowest.min(priority)));
            }
            open.all.push(*token);
            for part in lease.parts.iter().filter(|part| part.state != PartState::Released) {
                open.by_node.entry(part.node).or_default().push(*token);
            }
        }
        open
    }

    pub(crate) fn leases(&self) -> &[Token] {
        &self.all
    }

    /// What is free once all that drains has gone, for a task without a claim.
    fn drained(&self, state: &State, node: NodeId, task: TaskKey) -> RefMut<'_, Option<Alloc>> {
        RefMut::map(self.drained.borrow_mut(), |drained| {
            drained.entry(node).or_insert_with(|| state.free_after(node, &[], task))
        })
    }

    fn most_gpus(&self, state: &State, node: NodeId, task: TaskKey) -> u128 {
        let free = self.drained(state, node, task).as_ref().map_or(0, |alloc| alloc.free_gpus);
        let leases = self.by_node.get(&node).into_iter().flatten().filter_map(|token| state.leases.get(token));
        let parts = leases.flat_map(|lease| &lease.value.parts).filter(|part| part.node == node);
        parts.fold(free, |gpus, part| gpus | part.gpus)
    }

    /// The task could end one of these leases, as far as that is known without a look at any.
    fn is_worth_a_look(&self, by_class: bool, by_turn: bool, priority: i32) -> bool {
        let lower = by_class && self.lowest.is_some_and(|lowest| lowest < priority);
        !self.all.is_empty() && (lower || self.guarantees || by_turn && self.turns)
    }
}

/// What this cycle has done for earlier tasks.
pub(crate) struct EarlierDecisions<'a> {
    /// The leases that end for them.
    pub victims: &'a BTreeSet<Token>,
    /// What they get, by tenant.
    pub coming: &'a BTreeMap<TenantId, Amounts>,
}

/// The search for one task, with GPUs of one type.
struct VictimSearch<'a, 'b> {
    machines: &'a Machines<'b>,
    open: &'a PreemptibleLeases,
    /// Victims for earlier tasks of this cycle.
    spoken_for: &'a BTreeSet<Token>,
    task: TaskKey,
    spec: &'a JobSpec,
    shape: &'a Shape,
    gpu_type: Option<GpuTypeId>,
    /// When the task would end if it started now. No reservation may begin on its machine before.
    until_ms: u64,
    rights: PreemptionRights<'a>,
    headroom: Headroom<'a>,
    /// Leases that are not ended, beside those that are protected.
    spared: BTreeSet<Token>,
    cost: BTreeMap<Token, Cost>,
}

/// The cheapest set of victims on one machine.
struct VictimSet {
    node: NodeId,
    victims: Vec<Token>,
    cost: Cost,
}

/// The cheapest victims for a task without room, and the parts that it gets. `None` if no lease may be ended, no set is
/// enough, or draining leases make room already.
pub(crate) fn choose_victims(
    machines: &Machines<'_>,
    cache: &mut Cache,
    (open, before): (&PreemptibleLeases, EarlierDecisions<'_>),
    (task, spec, shape): (TaskKey, &JobSpec, &Shape),
    steps: &mut u64,
) -> Option<Preempt> {
    let state = machines.state;
    let job = &state.jobs.get(&task.job)?.value;
    let (by_class, by_turn) = (state.preempts_by_class(job), state.may_take_turn(task, job));
    if state.claims.contains(&task) || !open.is_worth_a_look(by_class, by_turn, spec.priority) {
        return None;
    }
    let mut best: Option<(Cost, Preempt)> = None;
    for gpu_type in types_of(&cache.fleet, shape) {
        let asks = asks(state, shape, gpu_type);
        let Some(mut rights) = PreemptionRights::new(state, task, &asks, before.coming) else { continue };
        before.victims.iter().for_each(|token| rights.count(*token));
        let (spared, cost) = (BTreeSet::new(), BTreeMap::new());
        let leaving = before.victims.iter().copied();
        let headroom = Headroom::new(state, task, before.coming, leaving);
        let until_ms = machines.room_until(spec);
        let mut search = VictimSearch {
            machines,
            open,
            spoken_for: before.victims,
            task,
            spec,
            shape,
            gpu_type,
            until_ms,
            rights,
            headroom,
            spared,
            cost,
        };
        let Some((cost, preempt)) = search.run(cache, steps) else { continue };
        // Of equal types the one that the job prefers.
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

impl VictimSearch<'_, '_> {
    fn run(&mut self, cache: &mut Cache, steps: &mut u64) -> Option<(Cost, Preempt)> {
        let found = self.reaching(Reach::Surplus, cache, steps);
        if found.is_some() || !self.rights.takes_borrowed() {
            return found;
        }
        let found = self.reaching(Reach::Any, cache, steps);
        if found.is_some() || self.spared.is_empty() {
            return found;
        }
        // The cheapest sets could not end together. Those that borrow always can.
        self.reaching(Reach::Borrowed, cache, steps)
    }

    fn reaching(&mut self, reach: Reach, cache: &mut Cache, steps: &mut u64) -> Option<(Cost, Preempt)> {
        self.rights.set_reach(reach);
        self.spared.clear();
        if !self.may_end_any(steps) {
            return None;
        }
        for _ in 0..MAX_TRIES {
            let found = if self.shape.nodes == 1 { self.one(cache, steps) } else { self.gang(cache, steps) }?;
            match self.protected_among(&found) {
                Some(victim) => self.spared.insert(victim),
                None => return self.build_result(cache, found),
            };
        }
        None
    }

    /// Some lease may be ended. Otherwise no machine needs a look.
    fn may_end_any(&self, steps: &mut u64) -> bool {
        *steps += self.open.all.len() as u64;
        self.open.all.iter().any(|token| self.may_end(*token))
    }

    fn may_end(&self, token: Token) -> bool {
        !self.spoken_for.contains(&token) && !self.spared.contains(&token) && self.rights.against(token).is_ok()
    }

    /// The machine where the least is lost.
    fn one(&mut self, cache: &mut Cache, steps: &mut u64) -> Option<(Vec<NodeId>, Vec<Token>)> {
        let mut best: Option<VictimSet> = None;
        for node in self.nodes(&mut cache.fleet, steps) {
            let bound = best.as_ref().map_or(Cost::MAX, |found| found.cost);
            if let Some(found) = self.on_node(cache, node, bound, steps) {
                best = Some(found);
            }
        }
        best.map(|found| (vec![found.node], found.victims))
    }

    /// Takes machines one by one, each with the least added loss, and then spares needless victims.
    fn gang(&mut self, cache: &mut Cache, steps: &mut u64) -> Option<(Vec<NodeId>, Vec<Token>)> {
        let state = self.machines.state;
        let nodes = self.nodes(&mut cache.fleet, steps);
        if nodes.len() < usize::from(self.shape.nodes) {
            return None;
        }
        let mut by_domain: BTreeMap<Path<'_>, Vec<VictimSet>> = BTreeMap::new();
        for id in nodes {
            let domain = state.nodes.get(&id).and_then(|node| domain_for(&node.value, self.shape));
            let Some(domain) = domain else { continue };
            if let Some(found) = self.on_node(cache, id, Cost::MAX, steps) {
                by_domain.entry(domain).or_default().push(found);
            }
        }
        let gangs = by_domain.into_values().filter_map(|found| self.gang_among(cache, found, steps));
        gangs.min_by_key(|(_, victims)| self.cost_of(victims))
    }

    fn cost_of(&self, victims: &[Token]) -> Cost {
        victims.iter().fold(Cost::default(), |sum, token| sum.plus(self.cost[token]))
    }

    fn gang_among(
        &self,
        cache: &mut Cache,
        mut left: Vec<VictimSet>,
        steps: &mut u64,
    ) -> Option<(Vec<NodeId>, Vec<Token>)> {
        let (mut nodes, mut victims) = (Vec::new(), BTreeSet::new());
        while nodes.len() < usize::from(self.shape.nodes) {
            let added = |found: &VictimSet| {
                let more = found.victims.iter().filter(|token| !victims.contains(*token));
                more.fold(Cost::default(), |sum, token| sum.plus(self.cost[token]))
            };
            *steps += left.len() as u64 / 8;
            let (at, _) = left.iter().enumerate().min_by_key(|(_, found)| (added(found), found.node))?;
            let found = left.swap_remove(at);
            nodes.push(found.node);
            victims.extend(found.victims);
        }
        nodes.sort_by_key(|id| rank_order_key(self.machines.state, *id));
        let mut kept: Vec<Token> = victims.into_iter().collect();
        kept.sort_by_key(|token| std::cmp::Reverse((self.cost[token], *token)));
        for token in kept.clone() {
            let others: Vec<Token> = kept.iter().copied().filter(|other| *other != token).collect();
            *steps += nodes.len() as u64;
            if nodes.iter().all(|node| self.fits(cache, *node, &others)) {
                kept = others;
            }
        }
        Some((nodes, kept))
    }

    /// Machines in service that the task may use and that could have its GPUs.
    fn nodes(&self, fleet: &mut Fleet, steps: &mut u64) -> Vec<NodeId> {
        let nodes = &self.machines.state.nodes;
        let is_usable = |id: NodeId, node: &Node| {
            node.admin == NodeAdmin::Ready
                && !self.machines.unheard.contains(&id)
                && self.machines.is_open(id)
                && self.could_have_gpus(id, node)
                && self.machines.window_on(id, self.until_ms).is_none()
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

    /// The cheapest set of victims there, if it costs less than `bound`.
    fn on_node(&mut self, cache: &mut Cache, node: NodeId, bound: Cost, steps: &mut u64) -> Option<VictimSet> {
        *steps += 1;
        if self.fits(cache, node, &[]) {
            return (Cost::default() < bound).then_some(VictimSet { node, victims: Vec::new(), cost: Cost::default() });
        }
        let mut able = self.able_on(node, steps);
        if able.is_empty() {
            return None;
        }
        able.sort_unstable_by_key(|token| (self.cost[token], *token));
        let costs: Vec<Cost> = able.iter().map(|token| self.cost[token]).collect();
        // Any set costs at least as much as the cheapest lease.
        *steps += 1;
        if costs[0] >= bound || !self.fits(cache, node, &able) {
            return None;
        }
        let mut looks = 0;
        let mut best = self.greedy(cache, node, &able, &mut looks);
        let mut cost = self.cost_of(&best);
        let mut walk = BranchAndBound { able: &able, costs: &costs, chosen: Vec::new(), looks };
        if cost > bound {
            (cost, best) = (bound, Vec::new());
        }
        self.walk(cache, node, &mut walk, 0, Cost::default(), (&mut cost, &mut best));
        *steps += u64::from(walk.looks);
        (!best.is_empty() && cost < bound).then_some(VictimSet { node, victims: best, cost })
    }

    /// The machine would have enough healthy GPUs of the type if every lease ended that may be ended.
    fn could_have_gpus(&self, id: NodeId, node: &Node) -> bool {
        let Some(gpu_type) = self.gpu_type else { return true };
        let mut most = self.open.most.borrow_mut();
        let most = *most.entry(id).or_insert_with(|| self.open.most_gpus(self.machines.state, id, self.task));
        (most & fit::healthy_gpus(node, &[gpu_type])).count_ones() >= self.shape.whole_gpus_per_node()
    }

    /// The leases that may be ended on a machine. Notes their costs.
    fn able_on(&mut self, node: NodeId, steps: &mut u64) -> Vec<Token> {
        let state = self.machines.state;
        let open = self.open.by_node.get(&node).map(Vec::as_slice).unwrap_or_default();
        *steps += open.len() as u64;
        let by_ms = latest_start_ms(state, self.spec, node);
        let leaves_in_time = |token: &Token| {
            by_ms == u64::MAX
                || state.leases.get(token).is_some_and(|lease| state.preempted_end_ms(&lease.value) <= by_ms)
        };
        let able: Vec<Token> =
            open.iter().copied().filter(|token| self.may_end(*token) && leaves_in_time(token)).collect();
        for token in &able {
            if let Some(lease) = state.leases.get(token) {
                self.cost.entry(*token).or_insert_with(|| Cost::for_lease(state, &lease.value));
            }
        }
        able
    }

    /// Adds the cheapest leases until the task fits, then spares needless ones, the costliest first.
    fn greedy(&self, cache: &mut Cache, node: NodeId, able: &[Token], looks: &mut u32) -> Vec<Token> {
        let mut chosen: Vec<Token> = Vec::new();
        for token in able {
            chosen.push(*token);
            *looks += 1;
            if self.fits(cache, node, &chosen) {
                break;
            }
        }
        for token in chosen.clone().into_iter().rev() {
            let others: Vec<Token> = chosen.iter().copied().filter(|other| *other != token).collect();
            *looks += 1;
            if self.fits(cache, node, &others) {
                chosen = others;
            }
        }
        chosen
    }

    /// Branch and bound over the candidates from `at` on, the cheapest first.
    fn walk(
        &self,
        cache: &mut Cache,
        node: NodeId,
        walk: &mut BranchAndBound<'_>,
        at: usize,
        cost: Cost,
        best: (&mut Cost, &mut Vec<Token>),
    ) {
        for next in at..walk.able.len() {
            let more = cost.plus(walk.costs[next]);
            // The others cost no less.
            if more >= *best.0 || walk.looks >= MAX_VICTIM_SETS {
                return;
            }
            walk.looks += 1;
            walk.chosen.push(walk.able[next]);
            if self.fits(cache, node, &walk.chosen) {
                *best.0 = more;
                *best.1 = walk.chosen.clone();
            } else {
                self.walk(cache, node, walk, next + 1, more, (&mut *best.0, &mut *best.1));
            }
            walk.chosen.pop();
        }
    }

    /// A part of the shape fits on the machine once these victims and all earlier ones are gone. A task on one machine
    /// must also be within its tenants' limits then.
    fn fits(&self, cache: &mut Cache, node: NodeId, victims: &[Token]) -> bool {
        self.is_within_limits(node, victims)
            && self.room(node, victims).is_some_and(|alloc| {
                self.machines.takes_lease_beside(node, alloc.leases.len(), self.task)
                    && self.fits_in(cache, node, &alloc)
            })
    }

    fn is_within_limits(&self, node: NodeId, victims: &[Token]) -> bool {
        if self.shape.nodes > 1 || !self.headroom.is_bounded() {
            return true;
        }
        let Some(node) = self.machines.state.nodes.get(&node) else { return true };
        let (cores, mem_mib) = fit::request_on(&node.value, self.shape);
        let gpu_milli = self.gpu_type.map(|of| (of, self.shape.gpu_milli_on(&node.value, of))).into_iter().collect();
        self.headroom.hit(&Amounts { gpu_milli, cores, mem_mib }, victims).is_none()
    }

    fn fits_in(&self, cache: &mut Cache, id: NodeId, alloc: &Alloc) -> bool {
        let Some(node) = self.machines.state.nodes.get(&id) else { return false };
        is_candidate(self.machines, cache, (self.shape, self.gpu_type), (&node.value, alloc))
    }

    /// What is free on the machine then, less what this cycle gave to other tasks. `None` if that has too few GPUs.
    fn room(&self, node: NodeId, victims: &[Token]) -> Option<Alloc> {
        let state = self.machines.state;
        let leaving = victims.iter().chain(self.spoken_for).copied();
        let here: Vec<Token> = leaving.filter(|token| is_on(state, *token, node)).collect();
        let enough = |alloc: &Alloc| alloc.free_gpus.count_ones() >= self.shape.whole_gpus_per_node();
        let mut alloc = if here.is_empty() {
            self.open.drained(state, node, self.task).as_ref().filter(|alloc| enough(alloc))?.clone()
        } else {
            state.free_after(node, &here, self.task).filter(enough)?
        };
        self.machines.take_planned(node, &mut alloc);
        Some(alloc)
    }

    /// The first victim that is protected once those before it have ended.
    fn protected_among(&self, (_, victims): &(Vec<NodeId>, Vec<Token>)) -> Option<Token> {
        let mut rights = self.rights.clone();
        victims.iter().copied().find(|token| {
            let refused = rights.against(*token).is_err();
            rights.count(*token);
            refused
        })
    }

    fn build_result(&self, cache: &mut Cache, (nodes, victims): (Vec<NodeId>, Vec<Token>)) -> Option<(Cost, Preempt)> {
        if victims.len() > MAX_VICTIMS {
            return None;
        }
        let part = |id: &NodeId| -> Option<PlacementPart> {
            let node = &self.machines.state.nodes.get(id)?.value;
            let alloc = self.room(*id, &victims)?;
            self.machines.part(&mut cache.choices, (*id, node, &alloc), self.shape, self.gpu_type)
        };
        let parts: Option<Vec<PlacementPart>> = nodes.iter().map(part).collect();
        let cost = self.cost_of(&victims);
        let parts = parts?;
        let amounts = self.machines.state.amounts_of(parts.iter().map(PlacementPart::takes));
        if self.headroom.hit(&amounts, &victims).is_some() {
            return None;
        }
        let preempt = Preempt { task: self.task, victims, parts };
        is_in_time(self.machines.state, &preempt).then_some((cost, preempt))
    }
}

struct BranchAndBound<'a> {
    able: &'a [Token],
    costs: &'a [Cost],
    chosen: Vec<Token>,
    looks: u32,
}

fn is_on(state: &State, token: Token, node: NodeId) -> bool {
    state.leases.get(&token).is_some_and(|lease| lease.value.parts.iter().any(|part| part.node == node))
}
