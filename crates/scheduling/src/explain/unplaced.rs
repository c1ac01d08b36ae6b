//! Builds the reason for a task that a cycle could not place: in detail, or in brief for the leader, whose reasons no
//! user sees.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use statemachine::command::PlacementPart;
use statemachine::nodes::fit;
use statemachine::record::{Job, Tenant};
use statemachine::spec::{JobSpec, Shape};
use statemachine::{NodeId, State, TenantId};

use super::bottleneck::bottleneck;
use super::reason::Reason;
use super::requirements::requirements_of;
use crate::backfill::guarantee_headroom::HeadJob;
use crate::backfill::guaranteed_demand::fits_guarantee;
use crate::compact::CompactSort;
use crate::placement::allocations::ENDLESS_MS;
use crate::placement::candidates::{Candidates, has_enough};
use crate::placement::free_resources::PlanNodes;
use crate::placement::reservations::Window;
use crate::plan::cycle::{Cycle, PlacementKey};
use crate::plan::outcome::PlannedStart;
use crate::queue::fair_share::is_within_guarantee;
use crate::topology::network_domains::{Path, domain_for};

impl<'a> Cycle<'a> {
    /// Whether a lack of candidates for this shape may be cached between cycles.
    pub(crate) fn is_cacheable(&self, shape: &Shape) -> bool {
        self.nodes.inside().is_none() && shape.required_level().is_none()
    }

    /// The steps charged for first examining a shape with too few candidates, equal for a cache hit and a miss. A gang
    /// without a required domain then has fewer nodes listed than it needs.
    pub(crate) fn unplaceable_cost(&self, shape: &Shape) -> u64 {
        self.cache.fleet.len() as u64 + u64::from(shape.nodes)
    }

    /// Notes for the rest of the cycle that the shape has no room at this bar, and returns the reason. No node is a
    /// candidate for it from `full_from` on.
    pub(crate) fn mark_unplaceable(
        &mut self,
        request: (&'a JobSpec, &'a Shape),
        bar: u64,
        full_from: Option<u64>,
    ) -> Arc<Reason> {
        let (_, shape) = request;
        let cost = self.explanation_cost(shape);
        self.steps += cost;
        let reason = self.no_room(request, bar, full_from);
        self.failed.insert(PlacementKey::new(self.nodes.inside(), shape), (bar, reason.clone()));
        reason
    }

    fn no_room(&mut self, (spec, shape): (&JobSpec, &'a Shape), bar: u64, full_from: Option<u64>) -> Arc<Reason> {
        let is_cacheable = full_from.is_some() && self.is_cacheable(shape);
        let allowed = self.cache.fleet.allowed(shape);
        let cache = &mut *self.cache;
        // For a shape that must be in one domain the full reason is needed in any case.
        let brief = self.brief.as_ref().filter(|_| shape.required_level().is_none());
        // The shape is known to be feasible, so the job waits for busy or reserved nodes.
        let would_do = brief.is_some() && is_cacheable && cache.able.is_known(shape);
        let reason = match would_do {
            true if full_from == Some(0) || !has_enough(&self.nodes, cache, shape) => None,
            true => Some(Reason::Soon),
            false => Some(bottleneck(&self.nodes, cache, shape)),
        };
        let fits = reason == Some(Reason::Soon);
        if !fits && is_cacheable {
            cache.unplaceable.note(shape, cache.fleet.moves());
        }
        if fits && bar > 0 {
            return self.reserved_reason((spec, shape), bar, allowed);
        }
        match (brief, reason) {
            (Some(brief), None) => brief.busy.clone(),
            (Some(brief), Some(reason)) if reason.ends_with_time() => brief.busy.clone(),
            (_, reason) => Arc::new(reason.unwrap_or(Reason::Soon)),
        }
    }

    /// The reason for a job behind its tenant's head job. It names the head job only if this one would otherwise fit.
    pub(crate) fn behind_head_job(&mut self, (spec, shape): (&'a JobSpec, &'a Shape), first: HeadJob) -> Arc<Reason> {
        let state = self.nodes.state;
        if self.brief.is_none() {
            let look = || Arc::new(bottleneck(&self.nodes, self.cache, shape));
            let lack = self.lacks.entry(PlacementKey::new(self.nodes.inside(), shape)).or_insert_with(look).clone();
            if *lack != Reason::Soon {
                return self.layouts.reason_as_requested(state, spec, lack);
            }
        }
        let needs = requirements_of(state, shape, self.cache.fleet.allowed(shape));
        let starts_in_ms = first.start_ms.map(|start_ms| start_ms.saturating_sub(state.meta.clock_ms));
        Arc::new(Reason::Reserved {
            needs,
            job: first.job,
            starts_in_ms,
            fits_ms: None,
            may_end: false,
            in_guarantee: true,
        })
    }

    /// Why the nodes of the job's reservation could never run it, if that has not begun.
    pub(crate) fn infeasibility_in_reservation(&mut self, spec: &'a JobSpec, shape: &'a Shape) -> Option<Arc<Reason>> {
        let nodes = self.nodes.window_nodes()?;
        let ask = PlacementKey::new(self.nodes.inside(), shape);
        let reason = match self.failed.get(&ask) {
            Some((_, reason)) => reason.clone(),
            None => {
                self.steps += nodes.len() as u64;
                let reason = Arc::new(bottleneck(&self.nodes, self.cache, shape));
                self.failed.insert(ask, (0, reason.clone()));
                reason
            }
        };
        reason.is_infeasible().then(|| self.layouts.reason_as_requested(self.nodes.state, spec, reason))
    }

    /// The cost of an explanation: per group of nodes, or per node if the shape needs one domain or a reservation.
    fn explanation_cost(&mut self, shape: &Shape) -> u64 {
        let by_node = shape.required_level().is_some() || self.nodes.inside().is_some();
        let fleet = &mut self.cache.fleet;
        if by_node { fleet.machines() as u64 } else { fleet.scan_cost(shape) }
    }

    /// The planned starts at this bar or earlier.
    fn barred(&self, bar: u64) -> impl Iterator<Item = &PlannedStart> {
        self.plan.planned_starts.iter().filter(move |kept| kept.start_ms <= bar)
    }

    /// Names the job or the reservation that holds the nodes, and the time limit with which this job would fit.
    /// `allowed` is as in `Requirements`.
    fn reserved_reason(
        &mut self,
        (spec, shape): (&JobSpec, &'a Shape),
        bar: u64,
        allowed: Option<(u32, u32)>,
    ) -> Arc<Reason> {
        let (state, is_kept) = (self.nodes.state, self.barred(bar).next().is_some());
        let aside = set_aside(&self.nodes, (spec, shape));
        let aside = aside.filter(|(_, others_have_room)| !is_kept || !others_have_room).map(|(window, _)| window);
        if let Some(brief) = self.brief.as_ref().filter(|_| is_kept && aside.is_none()) {
            return brief.kept.clone();
        }
        let now_ms = state.meta.clock_ms;
        let ends_ms = if self.brief.is_some() { None } else { self.ends_by(shape, bar) };
        let fits_ms = ends_ms.and_then(|ends_ms| ends_ms.saturating_sub(now_ms).checked_sub(spec.kill_grace_ms));
        let needs = requirements_of(state, shape, allowed);
        if let Some(window) = aside {
            return Arc::new(Reason::SetAside {
                needs,
                name: window.record.name.clone(),
                maintenance: window.record.is_maintenance(),
                starts_in_ms: window.from_ms.saturating_sub(now_ms),
                ends_in_ms: window.until_ms.saturating_sub(now_ms),
                fits_ms,
            });
        }
        let has_room = |part: &PlacementPart| {
            let machine = self.nodes.node(part.node);
            machine.is_some_and(|(node, alloc)| fit::room_for(node, alloc, shape).is_ok())
        };
        let first = self.barred(bar).find(|kept| kept.parts.iter().any(has_room)).or_else(|| self.barred(bar).next());
        let Some(first) = first else { return Arc::new(Reason::Soon) };
        let start_ms = first.known_start_ms().filter(|_| !self.is_start_held(first.task.job));
        let starts_in_ms = start_ms.map(|start| start.saturating_sub(now_ms));
        Arc::new(Reason::Reserved {
            needs,
            job: first.task.job,
            starts_in_ms,
            fits_ms,
            may_end: false,
            in_guarantee: false,
        })
    }

    /// For a shape without room at this bar, the time by which it must end in order to start now. That is the start of
    /// a reserved part. `None` if any known end will do, or none.
    fn ends_by(&mut self, shape: &'a Shape, bar: u64) -> Option<u64> {
        let times = self.nodes.bars(bar.min(ENDLESS_MS - 1));
        // Nothing is reserved before the first time, and free resources shrink at each, so a binary search works.
        let later = times.get(1..)?.partition_point(|until_ms| {
            let (mut candidates, _) = Candidates::new(&self.nodes, self.cache, shape, self.nodes.bar(*until_ms));
            candidates.pick(&self.cache.fleet, &VecDeque::new()).is_some()
        });
        times.get(later).copied()
    }
}

/// Adapts a shared reason to this job: no time limit is suggested if the job with the planned start may preempt it.
pub(crate) fn reason_for_job(state: &State, job: &Job, reason: Arc<Reason>) -> Arc<Reason> {
    let (first, fits) = match &*reason {
        Reason::Reserved { job, fits_ms: Some(fits), .. } => (state.jobs.get(job), *fits),
        _ => return reason,
    };
    // An attempt cannot be preempted during its minimum run time.
    let is_safe = fits <= state.meta.settings.planning.min_run_ms;
    if is_safe || first.is_none_or(|first| !may_end(state, &first.value, job)) {
        return reason;
    }
    let mut adapted = Reason::clone(&reason);
    if let Reason::Reserved { fits_ms, may_end, .. } = &mut adapted {
        (*fits_ms, *may_end) = (None, true);
    }
    Arc::new(adapted)
}

/// Whether `first` may preempt `other` once that runs, by priority or by its tenant's guarantee.
fn may_end(state: &State, first: &Job, other: &Job) -> bool {
    let by_class = state.preempts_by_class(first)
        && state.is_preemptible(other)
        && state.preemption_priority(other) < state.preemption_priority(first);
    let is_within = |(_, above): &(TenantId, &Tenant)| is_within_guarantee(above, &above.used, &first.spec.shape);
    let guaranteed = state.tenant_chain(first.tenant).find(is_within).map(|(id, _)| id);
    let is_other = |id: TenantId| state.tenant_chain(other.tenant).all(|(above, _)| above != id);
    let borrows = || !fits_guarantee(state, (other.tenant, &other.spec.shape), &BTreeMap::new());
    state.may_preempt(first) && (by_class || guaranteed.is_some_and(is_other) && borrows())
}

/// The reservation that keeps the job from nodes with room, if one does, and whether enough other nodes have
/// room.
fn set_aside<'a>(nodes: &PlanNodes<'a>, (spec, shape): (&JobSpec, &Shape)) -> Option<(Window<'a>, bool)> {
    let until_ms = nodes.room_until(spec);
    if !nodes.has_windows_before(until_ms) {
        return None;
    }
    let has_room = |id: &NodeId| {
        let machine = nodes.node(*id).filter(|_| nodes.is_open(*id) && nodes.takes_leases(*id));
        machine.is_some_and(|(node, alloc)| fit::room_for(node, alloc, shape).is_ok())
    };
    let needed = usize::from(shape.nodes);
    let mut by_domain: BTreeMap<Path<'_>, Vec<Option<Window<'a>>>> = BTreeMap::new();
    for (id, node) in nodes.state.nodes.iter().filter(|(id, _)| has_room(id)) {
        if let Some(domain) = domain_for(&node.value, shape) {
            by_domain.entry(domain).or_default().push(nodes.window_on(*id, until_ms));
        }
    }
    // The domain that comes nearest, if the gang must be in one.
    let room = |windows: &Vec<Option<Window<'_>>>| {
        (windows.len() >= needed, windows.iter().filter(|window| window.is_none()).count())
    };
    let first = by_domain.into_values().max_by_key(room).unwrap_or_default();
    let others = first.iter().filter(|window| window.is_none()).count();
    let mut barred: Vec<Window<'a>> = first.into_iter().flatten().collect();
    // The reservations that begin last leave the most time.
    barred.sort_compact(|window| Reverse(window.from_ms));
    let binding = barred.get(needed.saturating_sub(others + 1)).or(barred.last())?;
    Some((*binding, others >= needed))
}
