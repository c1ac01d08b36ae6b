//! Grace periods: how they count against limits, and the site's cap at a preemption.
//!
//! A job can work through its grace period, and can begin one itself by a cancel or a failing rank. So an attempt that
//! is already ending can still be preempted, which only shortens its grace period.

use std::collections::BTreeSet;

use super::lease::Ruling;
use crate::command::context::Ctx;
use crate::id::{JobId, TaskKey, Token};
use crate::record::{Claim, GraceCap, JobSpec, Lease, PlacementPart};
use crate::state::State;

impl JobSpec {
    /// The time that counts against budgets and maximum time limits at this feature level; 0 = no limit.
    pub fn counted_ms(&self, level: u16) -> u64 {
        if self.limit_ms == 0 { 0 } else { self.limit_ms.saturating_add(self.counted_grace_ms(level)) }
    }

    pub fn counted_grace_ms(&self, level: u16) -> u64 {
        if level < 4 { 0 } else { vocabulary::grace::counted_ms(self.kill_grace_ms) }
    }
}

impl State {
    /// The cluster time at which the attempt's grace period ends. Without a verdict, it is taken to begin now.
    pub fn grace_end_ms(&self, lease: &Lease) -> u64 {
        if let Some(cap) = lease.grace_cap {
            return cap.from_ms.saturating_add(cap.grace_ms);
        }
        let from_ms = lease.verdict.as_ref().map_or(self.meta.clock_ms, |verdict| verdict.clock_ms);
        from_ms.saturating_add(self.jobs.get(&lease.task.job).map_or(0, |job| job.value.spec.kill_grace_ms))
    }

    /// The cluster time at which the grace period would end if the attempt were preempted now.
    pub fn preempted_end_ms(&self, lease: &Lease) -> u64 {
        self.grace_cap_for(lease)
            .map_or_else(|| self.grace_end_ms(lease), |cap| cap.from_ms.saturating_add(cap.grace_ms))
    }

    /// The cap that a preemption would impose now, if it would shorten the grace period. An attempt is preempted once.
    pub fn grace_cap_for(&self, lease: &Lease) -> Option<GraceCap> {
        let (from_ms, grace_ms) = (self.meta.clock_ms, self.meta.settings.planning.preempt_grace_ms);
        let is_victim = lease.verdict.as_ref().is_some_and(|verdict| verdict.preemptor.is_some());
        let applies = grace_ms > 0 && !is_victim && !lease.killed && lease.grace_cap.is_none();
        (applies && from_ms.saturating_add(grace_ms) < self.grace_end_ms(lease))
            .then_some(GraceCap { from_ms, grace_ms })
    }

    /// The cluster time by which the victims are gone, and so is whatever else drains on the nodes of these parts.
    pub fn vacated_ms(&self, victims: &[Token], parts: &[PlacementPart]) -> u64 {
        let lease = |token: &Token| self.leases.get(token).map(|lease| &lease.value);
        let on_nodes = parts.iter().filter_map(|part| self.allocs.get(&part.node)).flat_map(|alloc| &alloc.leases);
        let draining = on_nodes.filter_map(lease).filter(|lease| self.meta.level >= 4 && self.is_draining(lease));
        let leaving = victims.iter().filter_map(lease).chain(draining);
        leaving.map(|lease| self.preempted_end_ms(lease)).fold(self.meta.clock_ms, u64::max)
    }

    /// Claims no longer wait for the grace period of this closed lease. One whose GPUs have failed meanwhile would
    /// otherwise keep its job from other nodes for hours.
    pub(super) fn shorten_claims(&mut self, closed: &Lease) {
        if self.meta.level < 4 || self.claims.is_empty() {
            return;
        }
        let on_node =
            |node| self.index.claims.range((node, TaskKey::only(JobId(0)))..).take_while(move |it| it.0 == node);
        let tasks: BTreeSet<TaskKey> = closed.parts.iter().flat_map(|part| on_node(part.node)).map(|it| it.1).collect();
        for task in tasks {
            let Some(claim) = self.claims.get(&task) else { continue };
            let until_ms =
                self.vacated_ms(&claim.victims, &claim.parts).saturating_add(self.meta.settings.planning.claim_ms);
            if until_ms < claim.until_ms {
                let claim = Claim { until_ms, ..claim.clone() };
                self.drop_claim(task);
                self.keep_claim(task, claim);
            }
        }
    }

    /// Stops an attempt within the site's cap. An earlier verdict stands. Must be called inside `change_job`.
    pub(crate) fn preempt_lease(&mut self, ctx: &Ctx<'_>, token: Token, ruling: Ruling) {
        if let Some(cap) = self.leases.get(&token).and_then(|lease| self.grace_cap_for(&lease.value)) {
            self.leases.update(&token, |lease| lease.value.grace_cap = Some(cap));
        }
        let _ = self.decide(ctx, token, ruling);
    }
}
