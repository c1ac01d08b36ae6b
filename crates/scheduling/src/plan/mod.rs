//! One planning cycle: which waiting tasks start now, and where. A pure function of the state, the silent nodes and
//! the limits. `apply` checks each placement again, and may refuse it.
//!
//! `queue::fair_share` orders the tasks. The first blocked task of each pool gets a *planned start* (EASY backfill,
//! Lifka 1995): the earliest time at which it fits, given the time limits of running jobs. Its nodes are reserved from
//! then on. Later tasks start only if they end before that time or avoid the reserved resources, so none delays it.
//! Every cycle recomputes these starts, under these rules:
//!
//! - No start is planned more than a day ahead, or behind jobs without a time limit, until the job has aged
//!   (`should_reserve`) or is overtaken (`starvation`).
//! - No start relies on GPUs that other tenants will keep using within their guarantees (`guaranteed_demand`).
//! - A job without a time limit does not overtake a job of its tenant and priority that has a planned start
//!   (`tenant_queue`), because that start would become unknown.
//! - Caps (`cap_reservations`), licenses (`licenses`) and room within a guarantee (`guarantee_headroom`)
//!   are reserved likewise for the first job that they block.
//!
//! An operator's reservation keeps its nodes for its own jobs (`reservations`). Other jobs start there only if they
//! end before it begins, and a job that names it runs only there, in its time.
//!
//! A blocked task may preempt running jobs (`victims`), regardless of planned starts. It claims their resources and
//! starts once all of them are free. If preemption is not enough yet, its planned start assumes a later one
//! (`preemption::deferred`).
//!
//! After a node failure, the resources that a task releases are reserved until it is requeued (`requeued_jobs`). A
//! planned start whose node falls silent is not recomputed, but held for a short time (`held_starts`).

pub(crate) mod cache;
pub(crate) mod cycle;
pub(crate) mod outcome;
pub(crate) mod recover_carryover;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use statemachine::command::{PlacementPart, TaskPlacement};
use statemachine::jobs::preemption::MAX_ARRAY_CLAIMS;
use statemachine::nodes::fit;
use statemachine::record::{Claim, Job, Task};
use statemachine::rules::caps::{Held, QuotaHit};
use statemachine::spec::{JobSpec, Shape};
use statemachine::state::QueueKey;
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey, Token};

use crate::backfill::guarantee_headroom::{HeadJob, HeadroomCause};
use crate::explain::bottleneck::bottleneck;
use crate::explain::reason::Reason;
use crate::explain::requirements::requirements_of;
use crate::explain::unplaced::reason_for_job;
use crate::placement::allocations::lease_end_ms;
use crate::placement::candidates::{Candidates, is_still_unplaceable};
use crate::placement::capped_types::Sizes;
use crate::placement::gang_layout::ShapeArena;
use crate::placement::reservations;
use crate::preemption::victims::{self, EarlierDecisions, PreemptibleLeases};
use crate::queue::fair_share::{Order, OrderContext, waiting_task};
use crate::queue::ledger::{Accounts, Beside};
pub use crate::queue::tenant_queue::Carryover;
pub use cache::Cache;
pub use cycle::Limits;
use cycle::{Cycle, PlacementKey, cap_group};
pub use outcome::{Plan, PlannedStart};

/// Maximum number of tasks for which one cycle preempts. The next cycle sees the effect.
const MAX_PREEMPTORS_PER_CYCLE: usize = 16;

/// Plans one cycle. The nodes in `silent_nodes` have been silent for too long and get nothing new.
///
/// The same arguments give the same plan, whatever the cache holds.
pub fn plan(state: &State, cache: &mut Cache, limits: &Limits, silent_nodes: &BTreeSet<NodeId>) -> Plan {
    let arena = ShapeArena::default();
    Cycle::new(state, cache, &arena, limits, silent_nodes).run(limits, None).plan
}

/// Why placements that had room were refused, for any size of one task.
#[derive(Default)]
struct Refusals {
    /// The chosen nodes exceed a limit that no waiting lifts, so other nodes may be worth a try.
    is_forbidden_there: bool,
    /// The quota is free now, but reserved for an earlier job's planned start.
    is_quota_reserved: bool,
}

impl<'a> Cycle<'a> {
    /// Examines the tasks in queue order, stopping after `last` if it is reached.
    pub(crate) fn run(mut self, limits: &Limits, last: Option<TaskKey>) -> Self {
        let state = self.nodes.state;
        if state.is_restore_unconfirmed() {
            return self;
        }
        let from = limits.after.clone().unwrap_or_default();
        let mut planned: Vec<QueueKey> = Vec::new();
        let capacity = self.cache.fleet.capacity().clone();
        let mut known: BTreeMap<&Shape, bool> = BTreeMap::new();
        let mut could_run = |spec: &'a JobSpec| {
            let look = || {
                let reason = bottleneck(&self.nodes, self.cache, &state.smallest_layout(spec));
                reason == Reason::Soon || reason.ends_with_time()
            };
            *known.entry(&spec.shape).or_insert_with(look)
        };
        let known = OrderContext { capacity, could_run: &mut could_run, carryover: limits.carryover.clone() };
        let mut order = Order::with_context(state, from.clone(), known);
        self.reserve_for_requeued();
        self.serve_claims(&mut order);
        self.reserve_for_requeuing();
        // Tasks that got a planned start in an earlier cycle come first, so that later tasks cannot delay them.
        let mut again = from.planned.into_iter();
        let mut examined = 0usize;
        loop {
            // At least one task, so that even the smallest budget gets through the queue.
            let exhausted = self.steps >= limits.steps && examined > 0;
            if exhausted || self.plan.places.len() >= limits.places || self.plan.reasons.len() >= limits.passed {
                self.plan.unfinished = order.has_more();
                break;
            }
            let front = again.next();
            let is_again = front.is_some();
            examined += usize::from(!is_again);
            let still_waits = |key: QueueKey| (key, waiting_task(state, key.task).map(|(job, _)| job));
            let Some((mut key, job)) = front.map(still_waits).or_else(|| order.next_job()) else { break };
            if job.is_some_and(|job| job.array().is_some()) {
                // Use the array's next task that this plan has not started.
                let placed = self.array_starts(key.task.job).placed;
                key.task = state.task_to_start(key.task.job, placed).unwrap_or(key.task);
            }
            if let Some(job) = job {
                self.reserve_held_starts_before(key.task.job, job);
            }
            let (kept, claimed) = (self.plan.planned_starts.len(), self.array_starts(key.task.job).claimed);
            self.must_plan_start = is_again || order.released_held_jobs(key.tenant);
            self.steps += 1;
            let takes = job.and_then(|job| self.try_start(key.task, job));
            if let Some(job) = job.filter(|_| self.is_start_held(key.task.job)) {
                match takes {
                    Some(_) => drop(self.take_unreserved(key.task.job)),
                    None => self.renew_held_start(key.task.job, job),
                }
            }
            let coming = self.array_starts(key.task.job);
            if let Some(job) = job.filter(|_| takes.is_some() || coming.claimed > claimed) {
                let takes = takes.unwrap_or_default();
                order.started(key, job, &takes, coming);
                order.placed(key.tenant, &takes);
            }
            if self.plan.planned_starts.len() > kept {
                planned.push(key);
            }
            if last == Some(key.task) {
                self.plan.unfinished = order.has_more();
                break;
            }
        }
        self.reserve_held_starts();
        self.plan.steps = self.steps;
        let mut reached = order.position();
        reached.planned = planned;
        self.plan.reached = (examined > 0).then_some(reached);
        self
    }

    /// Starts the task if it has room, and returns what it takes. Every task in the order waits, so its own record is
    /// read only when it could be placed.
    fn try_start(&mut self, task: TaskKey, job: &'a Job) -> Option<Amounts> {
        let state = self.nodes.state;
        if !self.skipped.is_empty() && self.skipped.contains(&state.body_id(task.job)) {
            return None;
        }
        self.idling.take_if(|(first, _)| *first == task.job);
        let claimant = self.claimant(task, job)?;
        self.nodes.set_job(&job.spec);
        let sizes = self.sizes_of(task.job, job);
        let sizes = self.within_type_caps(job, sizes);
        self.try_sizes(task, claimant, job, sizes)
    }

    /// Starts the largest of the job's `sizes` that fits. Otherwise records why the task waits for the smallest, and
    /// preempts or reserves for that one.
    fn try_sizes(&mut self, task: TaskKey, claimant: TaskKey, job: &'a Job, sizes: Sizes<'a>) -> Option<Amounts> {
        let (smallest, larger) = sizes.to_place.split_last()?;
        if let Some(reason) = self.blocked_before_placement(task, job, smallest) {
            self.plan.reasons.push((task, reason));
            return None;
        }
        let mut refusals = Refusals::default();
        for size in larger {
            if let Some(Ok(place)) = self.place_within_limits(task, job, size, &mut refusals) {
                return Some(self.record_start(job, place));
            }
        }
        let reason = match self.place_within_limits(task, job, smallest, &mut refusals)? {
            Ok(place) => return Some(self.record_start(job, place)),
            Err(reason) => reason,
        };
        if refusals.is_forbidden_there
            && let Some(to_place) = self.permitted_sizes(job, sizes.to_place)
        {
            return self.try_sizes(task, claimant, job, Sizes { to_place, ..sizes });
        }
        let is_held = self.is_start_held(task.job);
        if reason.preemption_may_help() && !is_held {
            let mut shapes = std::iter::once(smallest).chain(sizes.to_preempt_for);
            if let Some(preempting) = shapes.find_map(|shape| self.try_preempt(claimant, job, shape)) {
                self.plan.reasons.push((task, Arc::new(preempting)));
                return None;
            }
        }
        match &*reason {
            _ if reason.ends_with_time() && !is_held => self.reserve_start_or_headroom(task, job, smallest),
            Reason::Quota { hit, .. } if !hit.account.is_shared() => self.reserve_user_caps(job, smallest, hit),
            Reason::Quota { hit, .. } if !refusals.is_quota_reserved => self.reserve_caps(task, job, smallest, hit),
            _ => {}
        }
        let state = self.nodes.state;
        let reason = reason_for_job(state, job, self.layouts.reason_as_requested(state, &job.spec, reason));
        self.plan.reasons.push((task, reason));
        None
    }

    /// The first obstacle that no choice of nodes could avoid. Reserves what that obstacle allows.
    fn blocked_before_placement(&mut self, task: TaskKey, job: &'a Job, shape: &'a Shape) -> Option<Arc<Reason>> {
        let (state, spec) = (self.nodes.state, &job.spec);
        // Checked first: nothing is reserved or preempted for a job that its budget blocks.
        if let Some(shortfall) = self.budgets.shortfall(state, job, shape.gpu_milli().into()) {
            return Some(Arc::new(Reason::Budget(shortfall)));
        }
        if let Some(reason) = self.files_quota.hit(state, task, job) {
            return Some(reason);
        }
        if let Some(reason) = reservations::pending_reason(state, spec) {
            let reason = self.infeasibility_in_reservation(spec, shape).unwrap_or_else(|| Arc::new(reason));
            if reason.ends_with_time() && self.may_plan_start(job, shape) {
                self.plan_start(task, job, shape, 0);
            }
            return Some(reason);
        }
        // No nodes are reserved and nothing is preempted for a job that its user's cap blocks.
        if let Some(hit) = self.user_cap_on_shape(job, shape) {
            self.reserve_user_caps(job, shape, &hit);
            return Some(Arc::new(self.ledger.reason(state, hit)));
        }
        if let Some(reason) = self.licenses.lack(&self.nodes, spec) {
            self.reserve_licenses(task, job, shape);
            return Some(Arc::new(reason));
        }
        let head_job = self.blocking_head_job(job, shape)?;
        Some(self.behind_head_job((spec, shape), head_job))
    }

    /// Finds nodes for one size of the job. Limits are checked before, to save the search, and after, because the nodes
    /// decide what the job takes. `None` if the task no longer waits.
    fn place_within_limits(
        &mut self,
        task: TaskKey,
        job: &'a Job,
        size: &'a Shape,
        refusals: &mut Refusals,
    ) -> Option<Result<TaskPlacement, Arc<Reason>>> {
        let state = self.nodes.state;
        let capacity = self.cache.fleet.capacity();
        if let Some(hit) = self.ledger.hit_by_shape(state, job, (size, capacity), Accounts::Shared, Beside::Started) {
            return Some(Err(Arc::new(self.ledger.reason(state, hit))));
        }
        let until_ms = self.nodes.room_until(&job.spec);
        let bar = self.nodes.bar(until_ms);
        if let Some((failed_bar, reason)) = self.failed.get(&PlacementKey::new(self.nodes.inside(), size))
            && *failed_bar <= bar
        {
            return Some(Err(reason.clone()));
        }
        let (_, record) = waiting_task(state, task)?;
        let mut place = match self.place(task, (&job.spec, size), record, bar) {
            Ok(place) => place,
            Err(no_room) => return Some(Err(no_room)),
        };
        self.adjust_unrequested(job, size, &mut place.parts, until_ms);
        let over_limit = self
            .over_budget(job, &place.parts)
            .or_else(|| self.over_user_caps(job, &place.parts))
            .or_else(|| self.over_caps(job, &place.parts, Accounts::Shared, Beside::Promised));
        if let Some(reason) = over_limit {
            refusals.is_forbidden_there |= reason.is_infeasible();
            return Some(Err(Arc::new(reason)));
        }
        if let Some(reason) = self.over_caps(job, &place.parts, Accounts::Shared, Beside::Reserved(until_ms)) {
            refusals.is_quota_reserved = true;
            return Some(Err(Arc::new(reason)));
        }
        Some(Ok(place))
    }

    /// Adds the placement to the plan and to every total that later tasks are checked against. Returns what it takes.
    fn record_start(&mut self, job: &Job, place: TaskPlacement) -> Amounts {
        let (state, tenant, spec) = (self.nodes.state, job.tenant, &job.spec);
        let (_, end) = self.nodes.length_of(spec);
        let until_ms = self.nodes.room_until(spec);
        let takes = state.amounts_of(place.parts.iter().map(PlacementPart::takes));
        self.budgets.commit(state, job, takes.charged_milli());
        self.ledger.start(state, job, &takes, until_ms);
        for usage in [&mut self.planned, &mut self.promised, &mut self.coming] {
            usage.add(state, tenant, &takes);
        }
        self.licenses.take(&self.nodes, spec);
        self.guarantee_headroom.take(tenant, takes.gpu_milli.values().sum(), until_ms);
        for part in &place.parts {
            self.nodes.take(part, end, tenant);
        }
        if job.array().is_some() {
            self.arrays.entry(place.task.job).or_default().placed += 1;
        }
        self.plan.places.push(place);
        takes
    }

    /// A placement can cost more than the job's smallest shape: the job may be elastic, or request a share by memory.
    pub(crate) fn over_budget(&mut self, job: &Job, parts: &[PlacementPart]) -> Option<Reason> {
        let state = self.nodes.state;
        self.budgets.lowest(state, job.tenant)?;
        let takes = state.amounts_of(parts.iter().map(PlacementPart::takes));
        self.budgets.shortfall(state, job, takes.charged_milli()).map(Reason::Budget)
    }

    /// The cap of its user that keeps the job from starting now on any nodes.
    fn user_cap_on_shape(&mut self, job: &Job, shape: &Shape) -> Option<QuotaHit> {
        let state = self.nodes.state;
        if !self.ledger.has_accounts(state, job, Accounts::PerUser) {
            return None;
        }
        let beside = Beside::AllUntil(self.nodes.room_until(&job.spec));
        self.ledger.hit_by_shape(state, job, (shape, self.cache.fleet.capacity()), Accounts::PerUser, beside)
    }

    /// Like `over_budget`, for the caps of the job's user.
    fn over_user_caps(&mut self, job: &Job, parts: &[PlacementPart]) -> Option<Reason> {
        self.over_caps(job, parts, Accounts::PerUser, Beside::AllUntil(self.nodes.room_until(&job.spec)))
    }

    fn over_caps(&mut self, job: &Job, parts: &[PlacementPart], accounts: Accounts, beside: Beside) -> Option<Reason> {
        let hit = self.cap_hit_by(job, parts, accounts, beside)?;
        Some(self.ledger.reason(self.nodes.state, hit))
    }

    pub(crate) fn cap_hit_by(
        &mut self,
        job: &Job,
        parts: &[PlacementPart],
        accounts: Accounts,
        beside: Beside,
    ) -> Option<QuotaHit> {
        let state = self.nodes.state;
        if !self.ledger.has_accounts(state, job, accounts) {
            return None;
        }
        let takes = Held::of_job(state.amounts_of(parts.iter().map(PlacementPart::takes)));
        self.ledger.hit(state, job, &takes, accounts, beside)
    }

    /// The task to preempt for; `None` if it already has a claim. For an array, the first task without one.
    fn claimant(&self, task: TaskKey, job: &Job) -> Option<TaskKey> {
        if job.array().is_none() || !self.nodes.state.has_many_claims(task.job) {
            return (!self.nodes.state.claims.contains(&task)).then_some(task);
        }
        self.nodes.state.task_to_start(task.job, self.array_starts(task.job).all())
    }

    fn place(
        &mut self,
        task: TaskKey,
        (spec, shape): (&'a JobSpec, &'a Shape),
        record: Option<&Task>,
        bar: u64,
    ) -> Result<TaskPlacement, Arc<Reason>> {
        let inside = self.nodes.inside();
        self.cache.fleet.follow(&self.nodes);
        let is_cacheable = self.is_cacheable(shape);
        let (candidates, cost, is_new) = match self.candidates.entry((inside, shape, bar)) {
            Entry::Occupied(known) => {
                let candidates = known.into_mut();
                let cost = candidates.refresh(&self.nodes, self.cache);
                (candidates, cost, false)
            }
            Entry::Vacant(_) if is_cacheable && is_still_unplaceable(&self.nodes, self.cache, shape) => {
                self.steps += self.unplaceable_cost(shape);
                return Err(self.mark_unplaceable((spec, shape), bar, Some(0)));
            }
            Entry::Vacant(new) => {
                let (candidates, cost) = Candidates::new(&self.nodes, self.cache, shape, bar);
                (new.insert(candidates), cost, true)
            }
        };
        let none = VecDeque::new();
        let idling = self.idling.as_ref().filter(|_| shape.nodes == 1).map(|(_, machines)| machines);
        let avoid = record.map(|task| &task.avoid).filter(|failed_on| !failed_on.is_empty()).or(idling);
        let picked = candidates.pick(&self.cache.fleet, avoid.unwrap_or(&none));
        self.steps += if is_cacheable && is_new && picked.is_none() { self.unplaceable_cost(shape) } else { cost };
        let part = |(id, gpu_type): (NodeId, Option<GpuTypeId>)| {
            let (node, alloc) = self.nodes.beside(id, bar)?;
            self.nodes.part(&mut self.cache.choices, (id, node, &alloc), shape, gpu_type)
        };
        let full_from = picked.is_none().then_some(bar);
        let parts: Option<Vec<PlacementPart>> = picked.and_then(|nodes| nodes.into_iter().map(part).collect());
        match parts {
            Some(parts) => Ok(TaskPlacement { task, attempt: next_attempt(record), parts }),
            None => Err(self.mark_unplaceable((spec, shape), bar, full_from)),
        }
    }

    /// Starts each task whose claim is entirely free, and reserves the resources of the other claims.
    fn serve_claims(&mut self, order: &mut Order<'_>) {
        let state = self.nodes.state;
        for (task, claim) in state.claims.iter() {
            self.steps += 1 + claim.parts.len() as u64;
            let Some((job, record)) = waiting_task(state, *task) else { continue };
            let is_array = state.has_many_claims(task.job);
            let (tenant, spec) = (job.tenant, &job.spec);
            match self.startable_parts(*task, job, claim) {
                Some(mut parts) => {
                    self.fill_claimed_nodes(job, &mut parts);
                    let (_, end) = self.nodes.length_of(spec);
                    let takes = state.amounts_of(parts.iter().map(PlacementPart::takes));
                    order.placed(tenant, &takes);
                    self.planned.add(state, tenant, &takes);
                    self.promised.add(state, tenant, &takes);
                    self.ledger.start_on_claim(state, job, &takes, &claim.amounts);
                    self.licenses.take(&self.nodes, spec);
                    parts.iter().for_each(|part| self.nodes.take_claimed(part, end, tenant));
                    let mut task = *task;
                    if is_array {
                        // Array tasks start in order, on whichever claim is free first.
                        let coming = self.arrays.entry(task.job).or_default();
                        task = state.task_to_start(task.job, coming.placed).unwrap_or(task);
                        coming.placed += 1;
                    }
                    self.plan.places.push(TaskPlacement { task, attempt: next_attempt(record), parts });
                }
                None => {
                    if is_array {
                        self.arrays.entry(task.job).or_default().claimed += 1;
                    }
                    let until_ms = self.room_until_ms(job);
                    claim.parts.iter().for_each(|part| self.nodes.reserve_claim(part, until_ms, false));
                    let gpus = claim.parts.iter().map(|part| part.gpu_order.len()).sum();
                    let (shape, before) = (spec.shape_of(claim.parts.len(), gpus), self.promised.by_tenant());
                    let first = shape
                        .filter(|_| gpus > 0)
                        .and_then(|shape| HeadJob::clearing(state, (task.job, job, &shape), before));
                    let end_ms = |token: &Token| lease_end_ms(state, &state.leases.get(token)?.value);
                    let start_ms = claim.victims.iter().filter_map(end_ms).max().or(Some(state.meta.clock_ms));
                    if let Some(first) = first {
                        self.guarantee_headroom.keep(tenant, HeadroomCause::Claimed, HeadJob { start_ms, ..first });
                    }
                    self.promised.add(state, tenant, &claim.amounts);
                    let (start_ms, parts) = (state.meta.clock_ms, claim.parts.clone());
                    self.licenses.keep(&self.nodes, (task.job, spec), (start_ms, false));
                    self.plan.planned_starts.push(PlannedStart { task: *task, start_ms, parts, victims: Vec::new() });
                }
            }
        }
    }

    /// The parts of a claim, if they are free and no limit keeps its task from starting.
    fn startable_parts(&mut self, task: TaskKey, job: &Job, claim: &Claim) -> Option<Vec<PlacementPart>> {
        let parts = self.free_parts(task, claim, &job.spec)?;
        let claimed_milli = claim.amounts.charged_milli();
        let is_allowed = self.budgets.claim_shortfall(self.nodes.state, job, claimed_milli, claimed_milli).is_none()
            && self.licenses.lack(&self.nodes, &job.spec).is_none()
            && self.cap_hit_by(job, &parts, Accounts::All, Beside::Started).is_none();
        is_allowed.then_some(parts)
    }

    /// The parts of a claim, if all of them are free.
    fn free_parts(&self, task: TaskKey, claim: &Claim, spec: &JobSpec) -> Option<Vec<PlacementPart>> {
        let state = self.nodes.state;
        let gpus = claim.parts.iter().map(|part| part.gpu_order.len()).sum();
        let shape = spec.shape_of(claim.parts.len(), gpus)?;
        let part = |part: &PlacementPart| {
            let node = &state.nodes.get(&part.node)?.value;
            let free = state.free_beside_claims(part.node, state.allocs.get(&part.node)?, task);
            let part = PlacementPart { epoch: node.epoch, ..part.clone() };
            let may = self.nodes.takes_lease_of(part.node, task) && state.may_use(spec, part.node).is_ok();
            let fits = may && fit::fit(node, &free, &shape, &part).is_ok();
            fits.then_some(part)
        };
        if !state.are_near_enough(&shape, claim.parts.iter().map(|part| part.node)) {
            return None;
        }
        claim.parts.iter().map(part).collect()
    }

    /// Preempts for the task, if that is allowed and sufficient, and returns its new pending reason.
    fn try_preempt(&mut self, task: TaskKey, job: &'a Job, shape: &'a Shape) -> Option<Reason> {
        let state = self.nodes.state;
        let (tenant, spec) = (job.tenant, &job.spec);
        let claimed = self.array_starts(task.job).claimed;
        if !state.may_preempt(job)
            || self.plan.preempts.len() >= MAX_PREEMPTORS_PER_CYCLE
            || claimed >= MAX_ARRAY_CLAIMS
        {
            return None;
        }
        let length_ms = if state.reservations.is_empty() { None } else { spec.length_ms() };
        let priority = state.preemption_priority(job);
        let turn_at = state.may_take_turn(task, job).then(|| (state.class_value(job), priority));
        let key = (self.nodes.inside(), shape, length_ms, cap_group(job), state.preempts_by_class(job), turn_at);
        if self.hopeless.get(&key).is_some_and(|highest| priority <= *highest) {
            return None;
        }
        let open = self.open.get_or_insert_with(|| PreemptibleLeases::new(state, &mut self.steps));
        self.plan.preempts_from = open.next_ms;
        let before = EarlierDecisions {
            victims: &self.victims,
            coming: self.coming.by_tenant(),
            in_accounts: self.ledger.coming(),
        };
        let request = (task, spec, shape);
        let preempt = victims::choose_victims(&self.nodes, self.cache, (open, before), request, &mut self.steps);
        let Some(preempt) = preempt else {
            // A deadline rules out victims that other jobs can wait for. Instances and clients spare their own servers.
            if spec.latest_start_wall_ms().is_none() && job.service().is_none() && !spec.is_client() {
                self.hopeless.insert(key, priority);
            }
            return None;
        };
        if self.turn_overtakes(job, &preempt) || self.starts_by_reclaim(task, job) {
            return None;
        }
        if let Some(reason) = self.over_budget(job, &preempt.parts).or_else(|| self.over_user_caps(job, &preempt.parts))
        {
            return Some(reason);
        }
        if let Some(first) = HeadJob::clearing(state, (task.job, job, shape), self.coming.by_tenant()) {
            self.reserve_headroom(tenant, HeadroomCause::Clearing, first);
        }
        self.victims.extend(&preempt.victims);
        let takes = state.amounts_of(preempt.parts.iter().map(PlacementPart::takes));
        self.promised.add(state, tenant, &takes);
        self.coming.add(state, tenant, &takes);
        self.budgets.commit(state, job, takes.charged_milli());
        self.ledger.promise(state, job, &takes);
        self.licenses.keep(&self.nodes, (task.job, spec), (state.meta.clock_ms, false));
        let until_ms = self.room_until_ms(job);
        preempt.parts.iter().for_each(|part| self.nodes.reserve_claim(part, until_ms, true));
        let victims = u32::try_from(preempt.victims.len()).unwrap_or(u32::MAX);
        self.plan.preempts.push(preempt);
        if state.has_many_claims(task.job) {
            self.arrays.entry(task.job).or_default().claimed += 1;
        }
        Some(Reason::Preempting { needs: requirements_of(state, shape, self.cache.fleet.allowed(shape)), victims })
    }

    /// When the resources that this job preempts for are free again. Urgent jobs get no end, since others follow them.
    /// A job that reclaims its tenant's guarantee is assumed to start and then end by its time limit.
    fn room_until_ms(&self, job: &Job) -> u64 {
        let (state, (length_ms, _)) = (self.nodes.state, self.nodes.length_of(&job.spec));
        let is_guaranteed = state.tenant_chain(job.tenant).any(|(_, above)| !above.policy.guaranteed.is_empty());
        let starts_ms = state.meta.clock_ms.saturating_add(state.meta.settings.planning.claim_ms);
        length_ms.filter(|_| is_guaranteed).map_or(u64::MAX, |length| starts_ms.saturating_add(length))
    }

    /// The shape in which the job waits: the smallest that it takes.
    pub(crate) fn shape_of(&mut self, id: JobId, job: &'a Job) -> &'a Shape {
        self.sizes_of(id, job).last().unwrap_or(&job.spec.shape)
    }
}

fn next_attempt(task: Option<&Task>) -> u32 {
    task.map_or(0, |task| task.attempt).saturating_add(1)
}
