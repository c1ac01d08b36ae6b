//! Tiers: priority classes that rank across tenants, before fair share does.
//!
//! Tenants are compared by their first tasks, so a task in a positive tier must not stand behind one of its tenant that
//! has none: an aged one, or one with a higher number. Such tasks therefore queue in a *lane* of their own.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use statemachine::record::Job;
use statemachine::settings::OrderBy;
use statemachine::state::{QueueKey, UserLoad, Waiter};
use statemachine::{JobId, State, TaskKey, TenantId};

use super::fair_share::is_aged;
use super::tenant_queue::{Carryover, QueueCursor, TenantQueue};

/// Whether any class is a tier. Under `fifo` every priority ranks across tenants already.
pub(crate) fn has_tiers(state: &State) -> bool {
    state.meta.settings.planning.order == OrderBy::Fair
        && state.priorities.iter().any(|(_, class)| class.across_tenants)
}

/// The tier by which a waiting job ranks. Age lifts a negative one, which could otherwise starve.
pub(crate) fn tier_of(state: &State, id: JobId) -> i32 {
    let tier = state.jobs.get(&id).map_or(0, |job| state.tier(&job.value));
    if tier < 0 && is_aged(state, TaskKey::only(id)) { 0 } else { tier }
}

/// Which of its tenant's jobs a `TenantQueue` has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    All,
    /// Those in a positive tier.
    Ahead,
    Others,
}

impl Lane {
    pub fn has(self, state: &State, waiter: &Waiter) -> bool {
        // A tier is no higher than the priority, which saves most look-ups.
        let is_ahead = || waiter.kin.priority.0 > 0 && tier_of(state, waiter.job) > 0;
        self == Self::All || is_ahead() == (self == Self::Ahead)
    }

    pub fn may_have(self, priority: i32) -> bool {
        self != Self::Ahead || priority > 0
    }
}

/// A position in each of a tenant's lanes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LaneCursors {
    ahead: Option<QueueCursor>,
    others: Option<QueueCursor>,
}

/// The waiting jobs of one tenant: those in a positive tier, then the others.
pub(super) struct Lanes<'a> {
    state: &'a State,
    /// `None` in a cluster without tiers.
    ahead: Option<TenantQueue<'a>>,
    others: TenantQueue<'a>,
    released_held_jobs: bool,
}

impl<'a> Lanes<'a> {
    /// Resumes after `passed`, omitting the tasks in `skip`.
    pub fn new(
        state: &'a State,
        tenant: TenantId,
        passed: LaneCursors,
        skip: &BTreeSet<QueueKey>,
        carryover: &Arc<Carryover>,
    ) -> Self {
        let queue = |lane, passed| TenantQueue::new(state, tenant, lane, passed, skip, carryover.clone());
        let ahead = has_tiers(state).then(|| queue(Lane::Ahead, passed.ahead));
        let others = queue(if ahead.is_some() { Lane::Others } else { Lane::All }, passed.others);
        Self { state, ahead, others, released_held_jobs: false }
    }

    pub fn into_passed(self) -> LaneCursors {
        LaneCursors { ahead: self.ahead.map(TenantQueue::into_passed), others: Some(self.others.into_passed()) }
    }

    /// The first job in a positive tier.
    pub fn first_ahead(&self) -> Option<QueueKey> {
        self.ahead.as_ref()?.first()
    }

    pub fn first(&self) -> Option<QueueKey> {
        self.first_ahead().or_else(|| self.others.first())
    }

    pub fn first_matching(&self, fits: &dyn Fn(&Job) -> bool, skip: &BTreeSet<QueueKey>) -> VecDeque<QueueKey> {
        self.ahead.iter().chain([&self.others]).flat_map(|queue| queue.first_matching(fits, skip)).collect()
    }

    /// Advances past the first job and returns it.
    pub fn pass(&mut self, skip: &BTreeSet<QueueKey>) -> Option<&'a Job> {
        let queue = self.ahead.as_mut().filter(|ahead| ahead.first().is_some()).unwrap_or(&mut self.others);
        let job = queue.pass(skip);
        self.released_held_jobs = queue.released_held_jobs();
        job
    }

    /// Removes a task that was taken out of order. `skip` must contain it.
    pub fn leave(&mut self, key: QueueKey, skip: &BTreeSet<QueueKey>) {
        self.released_held_jobs = false;
        for queue in self.ahead.iter_mut().chain([&mut self.others]) {
            queue.leave(key, skip);
            self.released_held_jobs |= queue.released_held_jobs();
        }
    }

    /// Whether the last visited job held back jobs without a time limit, only by its planned start.
    pub fn released_held_jobs(&self) -> bool {
        self.released_held_jobs
    }

    /// Records a started task, which demotes its user in both lanes. An array that `goes_on` rejoins its own.
    pub fn start(&mut self, (id, job): (JobId, &'a Job), load: UserLoad, goes_on: bool) {
        let is_ahead = self.ahead.is_some() && self.state.tier(job) > 0;
        if let Some(ahead) = &mut self.ahead {
            ahead.start((id, job), load, goes_on && is_ahead);
        }
        self.others.start((id, job), load, goes_on && !is_ahead);
    }
}
