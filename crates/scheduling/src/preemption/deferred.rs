//! Plans the start of a task that can preempt enough jobs only after others have finished. Otherwise it would be
//! planned behind all their time limits, and later jobs would take its nodes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use statemachine::jobs::preemption::{Ground, PreemptionRights, Reach, mask_of};
use statemachine::record::{Job, Lease};
use statemachine::spec::Shape;
use statemachine::{GpuTypeId, State, TaskKey, Token};

use super::victims::{asks, types_of};
use crate::backfill::earliest_start::FutureStart;
use crate::backfill::guarantee_headroom::without_backfill;
use crate::compact::{CompactCollect, CompactSort};
use crate::placement::allocations::{ENDLESS_MS, lease_end_ms};
use crate::plan::cycle::Cycle;

impl<'a> Cycle<'a> {
    /// Finds a start before `by_ms` that preempts running jobs at that time. Returns it with the victims.
    pub(crate) fn start_by_deferred_preemption(
        &mut self,
        (task, job): (TaskKey, &Job),
        shape: &Shape,
        by_ms: u64,
    ) -> Option<(FutureStart, Vec<Token>)> {
        let state = self.nodes.state;
        // An earlier start of its tenant may use up the guarantee.
        let is_own = |task: TaskKey| state.jobs.get(&task.job).is_some_and(|other| other.value.tenant == job.tenant);
        if self.nodes.optimistic
            || !state.may_preempt(job)
            || self.plan.planned_starts.iter().any(|start| is_own(start.task))
        {
            return None;
        }
        let types = types_of(&self.cache.fleet, shape).into_iter().flatten();
        let starts = types.filter_map(|gpu_type| self.deferred_start_for_type((task, job), shape, gpu_type));
        starts.filter(|(start, _)| start.at_ms < by_ms.min(ENDLESS_MS)).min_by_key(|(start, _)| start.at_ms)
    }

    fn deferred_start_for_type(
        &mut self,
        (task, job): (TaskKey, &Job),
        shape: &Shape,
        gpu_type: GpuTypeId,
    ) -> Option<(FutureStart, Vec<Token>)> {
        let state = self.nodes.state;
        let filled = without_backfill(state, (job, shape), gpu_type);
        let (from_ms, then) = filled.as_ref().map_or((0, state), |(within_ms, then)| (*within_ms, then));
        let mut rights =
            PreemptionRights::new(then, task, &asks(state, shape, Some(gpu_type)), self.coming.by_tenant())?;
        rights.set_reach(Reach::Borrowed);
        self.victims.iter().for_each(|token| rights.count(*token));
        let open = self.open.as_ref()?.leases();
        self.steps += open.len() as u64;
        let has_type = |token: &Token| lease(state, *token).is_some_and(|lease| lease.amounts.milli_of(gpu_type) > 0);
        let mut others: Vec<Token> =
            open.iter().copied().filter(|token| has_type(token) && !self.victims.contains(token)).collect();
        others.sort_compact(|token| Reverse(*token));
        let mut together = rights.clone();
        let cleared: BTreeSet<Token> = others.into_iter().filter(|token| take(&mut together, *token)).collect_compact();
        if cleared.is_empty() {
            return None;
        }

        self.nodes.cleared = cleared;
        let availability = std::mem::take(&mut self.availability);
        let start = self.find_start((task.job, job), (shape, from_ms), true);
        self.availability = availability;
        let cleared = std::mem::take(&mut self.nodes.cleared);
        let start = start?;

        let has_ended = |lease: &Lease| lease_end_ms(state, lease).is_some_and(|end_ms| end_ms <= start.at_ms);
        let has_its_gpus = |lease: &Lease| {
            let mut pairs = lease.parts.iter().flat_map(|held| start.parts.iter().map(move |part| (held, part)));
            pairs.any(|(held, part)| held.node == part.node && held.gpus & mask_of(part) != 0)
        };
        let is_overdue = |lease: &Lease| lease.verdict.is_none() && has_ended(lease) && has_its_gpus(lease);
        let is_now = start.at_ms <= state.meta.clock_ms.saturating_add(1);
        if is_now && filled.is_none() && !state.leases.iter().any(|(_, lease)| is_overdue(&lease.value)) {
            // If preemption alone were enough, it would already have happened.
            return None;
        }
        let is_in_way = |lease: &Lease| !has_ended(lease) && has_its_gpus(lease);
        let victims: Vec<Token> =
            cleared.into_iter().filter(|token| lease(state, *token).is_some_and(is_in_way)).collect();
        // A job stops borrowing once older jobs of its tenant have ended.
        self.steps += state.leases.len() as u64;
        let ended =
            state.leases.iter().filter(|(token, lease)| has_ended(&lease.value) && !self.victims.contains(token));
        ended.for_each(|(token, _)| rights.count(*token));
        rights.set_nodes(start.parts.iter().map(|part| part.node));
        let may_end = !victims.is_empty() && victims.iter().rev().all(|token| take(&mut rights, *token));
        may_end.then_some((start, victims))
    }
}

fn lease(state: &State, token: Token) -> Option<&Lease> {
    state.leases.get(&token).map(|lease| &lease.value)
}

/// Counts the lease as a victim if it may be preempted. Time slicing does not qualify: that right may lapse by then.
fn take(rights: &mut PreemptionRights<'_>, token: Token) -> bool {
    let may_end = rights.against(token).is_ok_and(|ground| ground != Ground::Turn);
    if may_end {
        rights.count(token);
    }
    may_end
}
