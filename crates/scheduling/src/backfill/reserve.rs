//! Reserves nodes, caps and licenses for a blocked job, from its planned start on.

use statemachine::command::PlacementPart;
use statemachine::nodes::selector::Selector;
use statemachine::record::Job;
use statemachine::rules::caps::Held;
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::{JobId, State, TaskKey, TenantId, Token};

use crate::backfill::earliest_start::{FutureStart, earliest};
use crate::backfill::guarantee_headroom::{self, HeadJob, HeadroomCause};
use crate::backfill::guaranteed_demand::{GuaranteedDemand, fits_guarantee};
use crate::backfill::owned_nodes::nodes_awaited_by_owners;
use crate::backfill::starvation::has_idle;
use crate::placement::allocations::{ENDLESS_MS, runs_indefinitely};
use crate::placement::unrequested::least_amounts;
use crate::plan::cycle::{Cycle, Pool, ReservationScope};
use crate::plan::outcome::PlannedStart;
use crate::queue::fair_share::is_aged;
use crate::queue::ledger::Accounts;
use crate::queue::tenant_queue::has_endless_below;

/// Extra planned starts per pool for jobs whose tenant has lower-priority pending jobs without a time limit. Those
/// would otherwise take the needed GPUs forever.
const MAX_STARTS_ABOVE_ENDLESS: u32 = 4;

/// Nodes are reserved only for starts within this time. For a later start they would idle too long.
pub(super) const BACKFILL_HORIZON_MS: u64 = 24 * 3_600_000;

impl<'a> Cycle<'a> {
    /// Plans the start of a blocked task. If it is its tenant's first and gets no start, reserves guarantee headroom.
    pub(crate) fn reserve_start_or_headroom(&mut self, task: TaskKey, job: &'a Job, shape: &'a Shape) {
        let (state, before) = (self.nodes.state, self.plan.planned_starts.len());
        if self.may_plan_start(job, shape) {
            if let Some(hit) = self.user_cap_on_all_nodes(job, shape) {
                return self.reserve_user_caps(job, shape, &hit);
            }
            self.plan_start(task, job, shape, 0);
        }
        // The smallest request cannot be overtaken, and an optimistic estimate ends all running jobs at once.
        if !self.nodes.can_be_overtaken(shape)
            || self.nodes.optimistic
            || job.array().is_some()
            || !self.guarantee_headroom.is_first(job.tenant)
        {
            return;
        }
        let start = self.plan.planned_starts.get(before);
        let may = start.is_none() && self.starts_per_pool > 0 && state.meta.settings.planning.order == OrderBy::Fair;
        let within = may.then(|| guarantee_headroom::within(state, job, shape, &mut self.steps)).flatten();
        let within = within.filter(|(at_ms, _)| is_near(state, *at_ms));
        let planned = self.planned.by_tenant();
        let staying =
            || HeadJob::staying(state, (task, job, shape), start, planned).filter(|_| self.starts_per_pool > 0);
        // What this plan has started for the tenant may hold the spare GPUs.
        let started: u32 = planned.get(&job.tenant).map_or(0, |takes| takes.gpu_milli.values().sum());
        let beyond = |(at_ms, spare): (u64, u32)| HeadJob::beyond(task.job, (at_ms, spare.saturating_sub(started)));
        if let Some(first) = within.map(beyond).or_else(staying) {
            self.reserve_headroom(job.tenant, HeadroomCause::InOrder, first);
        }
    }

    /// Reserves room within the tenant's guarantee.
    pub(crate) fn reserve_headroom(&mut self, tenant: TenantId, kept: HeadroomCause, first: HeadJob) {
        self.plan.firsts.push(first.job);
        self.guarantee_headroom.keep(tenant, kept, first);
    }

    /// The head job of its tenant whose guarantee headroom this job would take.
    pub(crate) fn blocking_head_job(&self, job: &Job, shape: &Shape) -> Option<HeadJob> {
        let state = self.nodes.state;
        let job_of = |first: &HeadJob| state.jobs.get(&first.job).map(|first| &first.value);
        // An urgent job does not wait for the grace of another one's victims.
        let stands_before = |first: &HeadJob| {
            !state.preempts_by_class(job) && job_of(first).is_some_and(|first| first.spec.priority >= job.spec.priority)
        };
        let is_kept_from = |first: &HeadJob| {
            let is_itself = || job_of(first).is_some_and(|first| first.seq == job.seq);
            shape.gpu_milli() > first.spare && !is_itself() && self.nodes.room_until(&job.spec) > first.within_ms
        };
        let before = self
            .guarantee_headroom
            .for_tenant(job.tenant)
            .filter(|(kept, first)| kept.is_by_order() || stands_before(first));
        before.map(|(_, first)| first).find(is_kept_from)
    }

    /// Whether the job's pool allows another planned start. One within a guarantee does not use up another tenant's.
    pub(crate) fn may_plan_start(&mut self, job: &Job, shape: &Shape) -> bool {
        let tries = self.pools.entry(pool_of(self.nodes.inside(), &job.spec.shape)).or_default();
        let is_beside = tries.owed.is_some_and(|first| first != job.tenant);
        let most = self.starts_per_pool.saturating_add(u32::from(is_beside));
        let made = tries.made;
        let may_be_more = self.starts_per_pool > 0 && made < most.saturating_add(MAX_STARTS_ABOVE_ENDLESS);
        self.must_plan_start || tries.may_succeed(shape) && (made < most || may_be_more && self.is_above_endless(job))
    }

    /// Jobs of a lower priority and without a time limit wait in the job's tenant.
    fn is_above_endless(&mut self, job: &Job) -> bool {
        let state = self.nodes.state;
        let known = self.above_endless.entry((job.tenant, job.spec.priority));
        *known.or_insert_with(|| has_endless_below(state, job))
    }

    /// Plans the task's start from `from_ms` on and reserves the nodes, if `should_reserve` allows it or the job was
    /// overtaken. Returns whether it did.
    pub(crate) fn plan_start(&mut self, task: TaskKey, job: &Job, shape: &'a Shape, from_ms: u64) -> bool {
        if self.is_start_held(task.job) {
            return false;
        }
        let (state, pool) = (self.nodes.state, pool_of(self.nodes.inside(), &job.spec.shape));
        let tries = self.pools.entry(pool.clone()).or_default();
        let may_protect =
            self.must_plan_start || tries.overtaken < self.starts_per_pool && !tries.has_failed_for(shape);
        let shared = may_protect.then(|| self.start_after_shares(task.job, job, shape)).flatten();
        let regular = self.reserve_from(task, job, (shape, from_ms), true);
        let is_regular = regular.is_ok();
        if let (Ok(planned), Some((turnover, start))) = (&regular, shared)
            && !has_idle(state, &planned.parts)
        {
            self.reserve_after(turnover, (task.job, job), &start);
        }
        if let Some(planned) = regular.as_ref().ok().filter(|_| is_aged(state, task)) {
            self.await_nodes(job, &planned.parts);
        }
        if is_regular && shape.gpus() == 0 {
            self.keep_position(task.job, job);
        }
        let made = regular.or_else(|found_ms| {
            found_ms
                .filter(|_| may_protect)
                .and_then(|_| self.reserve_for_overtaken(task, job, shape, from_ms))
                .ok_or(found_ms)
        });
        let tries = self.pools.entry(pool).or_default();
        match made {
            Ok(start) => {
                tries.made += u32::from(is_regular);
                tries.overtaken += u32::from(!is_regular);
                if tries.owed.is_none() && fits_guarantee(state, (job.tenant, shape), self.planned.by_tenant()) {
                    tries.owed = Some(job.tenant);
                }
                let quota_ms = if is_regular { start.start_ms } else { start.start_ms.min(horizon_ms(state)) };
                self.reserve_limits(job, &start.parts, quota_ms);
                self.plan.planned_starts.push(start);
                true
            }
            Err(found_ms) => {
                tries.failed += 1;
                if found_ms.is_some_and(|found_ms| found_ms >= ENDLESS_MS) {
                    tries.endless.push(shape);
                }
                self.unplanned.push((task, self.plan.promises()));
                false
            }
        }
    }

    /// Reserves what these parts take of the job's caps from `from_ms` on, and of its budget.
    pub(super) fn reserve_limits(&mut self, job: &Job, parts: &[PlacementPart], from_ms: u64) {
        let state = self.nodes.state;
        let takes = Held::of_job(least_amounts(state, &job.spec.shape, parts));
        self.ledger.reserve(state, job, &takes, from_ms, Accounts::All, &mut self.steps);
        // Otherwise later jobs could spend the balance, and the nodes would have idled for nothing.
        self.budgets.commit(state, job, takes.amounts.charged_milli());
    }

    fn reserve_for_overtaken(&mut self, task: TaskKey, job: &Job, shape: &Shape, from_ms: u64) -> Option<PlannedStart> {
        let turnover = self.turnover(task.job, job)?;
        let start = self.start_after(turnover, (task.job, job), shape, from_ms)?;
        if self.over_budget(job, &start.parts).is_some() {
            return None;
        }
        self.await_nodes(job, &start.parts);
        if !has_idle(self.nodes.state, &start.parts) {
            return None;
        }
        self.reserve_after(turnover, (task.job, job), &start);
        let from_ms = start.at_ms.min(horizon_ms(self.nodes.state));
        self.licenses.keep(&self.nodes, (task.job, &job.spec), (from_ms, false));
        Some(PlannedStart { task, start_ms: start.at_ms, parts: start.parts, victims: Vec::new() })
    }

    /// Renews a planned start while backfilled jobs hold its quota or licenses until `from_ms`. Otherwise the job
    /// could lose these and its nodes in turn, forever.
    pub(super) fn renew_start(&mut self, task: TaskKey, job: &Job, shape: &'a Shape, from_ms: u64) -> bool {
        let was_planned = self.carryover.planned.contains(&task.job) && job.array().is_none();
        was_planned
            && is_near(self.nodes.state, from_ms)
            && self.may_plan_start(job, shape)
            && self.plan_start(task, job, shape, from_ms)
    }

    /// Reserves licenses for the first job that lacks them, from the time at which enough are free.
    pub(crate) fn reserve_licenses(&mut self, task: TaskKey, job: &Job, shape: &'a Shape) {
        if !job.spec.licenses().is_some_and(|licenses| self.licenses.is_first(licenses)) {
            return;
        }
        let Some(at_ms) = self.licenses.free_from(&self.nodes, &job.spec, &mut self.steps) else { return };
        if self.renew_start(task, job, shape, at_ms) {
            return;
        }
        let state = self.nodes.state;
        if !is_near(state, at_ms)
            && let Some(turnover) = self.turnover(task.job, job)
            && turnover.frees_licenses(state, job)
            && self.start_after(turnover, (task.job, job), shape, 0).is_some()
        {
            self.licenses.keep(&self.nodes, (task.job, &job.spec), (horizon_ms(state), true));
            self.plan.overtaken.push(task.job);
        } else if should_reserve(state, job, &FutureStart { at_ms, parts: Vec::new() }) {
            self.licenses.keep(&self.nodes, (task.job, &job.spec), (at_ms, true));
            self.keep_position(task.job, job);
        }
    }

    /// Finds the task's earliest start and reserves the nodes from then on: if `is_planned`, only when `should_reserve`
    /// allows it; otherwise always, for an estimate. The error holds the time of the rejected start, if one was found.
    pub(crate) fn keep(
        &mut self,
        task: TaskKey,
        job: &Job,
        shape: &Shape,
        is_planned: bool,
    ) -> Result<PlannedStart, Option<u64>> {
        self.reserve_from(task, job, (shape, 0), is_planned)
    }

    fn reserve_from(
        &mut self,
        task: TaskKey,
        job: &Job,
        (shape, from_ms): (&Shape, u64),
        is_planned: bool,
    ) -> Result<PlannedStart, Option<u64>> {
        let state = self.nodes.state;
        let by_limits = self.find_start((task.job, job), (shape, from_ms), is_planned);
        let by_ms = by_limits.as_ref().map_or(u64::MAX, |start| start.at_ms);
        let sooner = is_planned.then(|| self.start_by_deferred_preemption((task, job), shape, by_ms)).flatten();
        let sooner = sooner.filter(|(start, _)| start.at_ms >= from_ms);
        let Some((start, victims)) = sooner.or(by_limits.map(|start| (start, Vec::new()))) else { return Err(None) };
        if is_planned && (!should_reserve(state, job, &start) || self.over_budget(job, &start.parts).is_some()) {
            return Err(Some(start.at_ms));
        }
        let (length_ms, _) = self.nodes.length_of(&job.spec);
        let until_ms = length_ms.map_or(u64::MAX, |length| start.at_ms.saturating_add(length));
        for part in &start.parts {
            self.nodes.keep(start.at_ms, until_ms, part.clone());
        }
        self.licenses.keep(&self.nodes, (task.job, &job.spec), (start.at_ms, false));
        Ok(PlannedStart { task, start_ms: start.at_ms, parts: start.parts, victims })
    }

    /// The earliest time from `from_ms` on at which nodes have room for the job, and these nodes.
    pub(crate) fn find_start(
        &mut self,
        (id, job): (JobId, &Job),
        (shape, from_ms): (&Shape, u64),
        is_planned: bool,
    ) -> Option<FutureStart> {
        let (state, spec) = (self.nodes.state, &job.spec);
        let from_ms = from_ms.max(self.licenses.free_from(&self.nodes, spec, &mut self.steps)?);
        let from_ms = self.blocking_head_job(job, shape).map_or(from_ms, |first| from_ms.max(first.within_ms));
        self.nodes.set_job(spec);
        self.nodes.set_earliest_start(from_ms);
        self.nodes.awaited_by_owners =
            if is_planned { nodes_awaited_by_owners(state, job.tenant) } else { Default::default() };
        let room_ms = self.nodes.room_ms(spec);
        let owed = self.owed.get_or_insert_with(|| GuaranteedDemand::new(state));
        owed.follow(&self.plan);
        // An optimistic estimate ends all running jobs at once, so no tenant competes.
        let is_optimistic = self.nodes.optimistic;
        let is_promised = self.carryover.is_promised(id);
        let mut rivals =
            owed.rivals(state, (job.tenant, shape), self.planned.by_tenant(), is_promised).filter(|_| !is_optimistic);
        if let Some(rivals) = rivals.as_mut().filter(|_| is_planned) {
            // Estimates skip this: they run after the cycle, which has already given those tenants the free GPUs.
            self.cache.fleet.follow(&self.nodes);
            rivals.free = self.cache.fleet.free(&self.nodes);
        }
        let known = (&mut *self.cache, &mut self.availability);
        earliest(&self.nodes, known, (shape, room_ms), rivals.as_ref(), &mut self.steps)
    }
}

/// Whether to reserve nodes for a start: normally only if it is less than a day away. An aged or pushed job also
/// gets a later start, or one behind jobs without a time limit that have run for less than a day. Older ones are unlikely to end
/// soon.
pub(crate) fn should_reserve(state: &State, job: &Job, start: &FutureStart) -> bool {
    let aged_after_ms = state.meta.settings.planning.aged_after_ms;
    if job.push().is_none() && (aged_after_ms == 0 || state.in_line_ms(job) < aged_after_ms) {
        return is_near(state, start.at_ms);
    }
    let is_old = |token: &Token| state.leases.get(token).is_some_and(|lease| runs_indefinitely(state, &lease.value));
    let holds =
        |part: &PlacementPart| state.allocs.get(&part.node).is_some_and(|alloc| alloc.leases.iter().any(is_old));
    // A time-sliced job gets no planned start at an unknown time, because the nodes would idle.
    start.at_ms < ENDLESS_MS || !state.takes_turns(job) && !start.parts.iter().any(holds)
}

pub(crate) fn is_near(state: &State, at_ms: u64) -> bool {
    at_ms < horizon_ms(state)
}

/// An overtaken job's quota and licenses are reserved from this time on, so that backfill counts on no later end.
pub(crate) fn horizon_ms(state: &State) -> u64 {
    state.meta.clock_ms.saturating_add(BACKFILL_HORIZON_MS)
}

pub(super) fn pool_of(inside: ReservationScope, shape: &Shape) -> Pool {
    let mut types = shape.gpu_types.to_vec();
    types.sort_unstable();
    // Ignore the nodes that lack the user's account, or every such user would get a separate pool.
    let relevant = |it: &Selector| Selector {
        server_nodes: it.server_nodes.clone(),
        partitions: it.partitions.clone(),
        ..it.user_specified()
    };
    let nodes = shape.node_selector.as_deref().filter(|selector| has_pool_of_its_own(selector)).map(relevant);
    (inside, shape.gpus_per_node() == 0, types, nodes)
}

/// Most jobs have a selector only for their account or their cores, and copying it for each would dominate a cycle.
fn has_pool_of_its_own(selector: &Selector) -> bool {
    let Selector { constraint, only, without, devices, gpu_memory, server_nodes, partitions, .. } = selector;
    let names_nodes = !only.is_empty() || !without.is_empty() || !server_nodes.is_empty();
    names_nodes
        || !constraint.is_empty()
        || !devices.is_empty()
        || *gpu_memory != Default::default()
        || *partitions != Default::default()
}
