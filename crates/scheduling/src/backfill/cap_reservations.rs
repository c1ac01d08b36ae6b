//! Reserves room under a cap for the first job that it blocks. Otherwise small jobs would refill the cap forever.
//!
//! A job that its user's cap blocks reserves only in that user's accounts, so other users are never affected. Once
//! those have room, it reserves in all of its accounts, or two caps could block it in turn.

use statemachine::TaskKey;
use statemachine::record::{Job, Lease};
use statemachine::rules::caps::{Held, QuotaHit};
use statemachine::spec::Shape;

use super::earliest_start::FutureStart;
use super::reserve::{horizon_ms, is_near, should_reserve};
use crate::explain::bottleneck::bottleneck;
use crate::placement::unrequested::least_amounts;
use crate::plan::cycle::Cycle;
use crate::queue::demand::Demand;
use crate::queue::ledger::{Accounts, Beside};

impl<'a> Cycle<'a> {
    /// Reserves its user's caps from the job's start if that is within a day, or else from a day ahead, once only jobs
    /// that have overtaken it are in its way.
    pub(crate) fn reserve_user_caps(&mut self, job: &Job, shape: &Shape, hit: &QuotaHit) {
        let state = self.nodes.state;
        // The smallest request takes the first that its user frees, so it cannot be overtaken.
        if hit.asks <= hit.what.unit()
            || hit.is_permanent()
            || self.nodes.optimistic
            || !self.ledger.is_first_blocked(hit.account)
        {
            return;
        }
        let takes = Demand::at_hit(shape, hit).to_held();
        let room_ms = self.ledger.room_from_ms(state, job, &takes, Accounts::PerUser, &mut self.steps);
        let is_older = |lease: &Lease| lease.granted_ms < job.submitted_clock_ms;
        let from_ms = match room_ms {
            Some(ms) if is_near(state, ms) => ms,
            _ if self.fits_beside(job, &takes, Accounts::PerUser, is_older) => horizon_ms(state),
            _ => return,
        };
        // A job that no nodes can run must not hold back the others.
        if !bottleneck(&self.nodes, self.cache, shape).outlasts_jobs() {
            self.ledger.reserve(state, job, &takes, from_ms, Accounts::PerUser, &mut self.steps);
        }
    }

    /// Reserves all its caps for a job that a shared one blocks, from the time at which it can start.
    pub(crate) fn reserve_caps(&mut self, task: TaskKey, job: &Job, shape: &'a Shape, hit: &QuotaHit) {
        // The smallest request cannot be overtaken, and an optimistic estimate ends all running jobs at once.
        let least = if self.nodes.has_shares() { 0 } else { hit.what.unit() };
        if hit.asks <= least
            || hit.is_permanent()
            || self.nodes.optimistic
            || !self.ledger.is_first_blocked(hit.account)
        {
            return;
        }
        let state = self.nodes.state;
        let Some(start) = self.find_start((task.job, job), (shape, 0), true) else { return };
        let takes = Held::of_job(least_amounts(state, shape, &start.parts));
        let room_ms = self.ledger.room_from_ms(state, job, &takes, Accounts::Shared, &mut self.steps);
        let Some(room_ms) = room_ms else { return };
        if self.renew_start(task, job, shape, room_ms) {
            return;
        }
        let start = FutureStart { at_ms: start.at_ms.max(room_ms), ..start };
        if !is_near(state, start.at_ms)
            && let Some(turnover) = self.turnover(task.job, job)
            && self.fits_beside(job, &takes, Accounts::Shared, |lease| turnover.stays(state, lease))
            && self.start_after(turnover, (task.job, job), shape, 0).is_some()
        {
            self.ledger.reserve(state, job, &takes, horizon_ms(state), Accounts::All, &mut self.steps);
            self.plan.overtaken.push(task.job);
        } else if should_reserve(state, job, &start) {
            self.ledger.reserve(state, job, &takes, start.at_ms, Accounts::All, &mut self.steps);
            self.keep_position(task.job, job);
        }
    }

    /// Whether `takes` fits these accounts beside those of their leases that stay.
    fn fits_beside(&mut self, job: &Job, takes: &Held, accounts: Accounts, stays: impl Fn(&Lease) -> bool) -> bool {
        let state = self.nodes.state;
        self.ledger.limits(state, job, accounts).into_iter().all(|limits| {
            if limits.account.is_shared() {
                self.steps += state.leases.len() as u64;
            }
            let mut used = Held::default();
            state.leases_in(limits.account).filter(|lease| stays(lease)).for_each(|lease| used.add_job(&lease.amounts));
            limits.hit(&used, takes).is_none()
        })
    }

    /// The cap of its user that the job would exceed on every node. Its cores, its memory and the GPUs that it blocks
    /// depend on the node, so the request alone may not show it, and no nodes must idle for such a job.
    pub(crate) fn user_cap_on_all_nodes(&mut self, job: &Job, shape: &'a Shape) -> Option<QuotaHit> {
        let state = self.nodes.state;
        if !self.ledger.has_accounts(state, job, Accounts::PerUser) {
            return None;
        }
        let demands = self.demands.entry(shape).or_insert_with(|| {
            self.steps += state.nodes.len() as u64;
            Demand::on_all_nodes(state, shape)
        });
        self.ledger.hit_by_all(state, job, demands.iter().copied(), Accounts::PerUser, Beside::Promised)
    }
}
