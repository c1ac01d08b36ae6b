//! Keeps each user within the per-user limits of tenants during one cycle.
//!
//! A user's own small jobs could refill the limit forever and starve a larger job. So a job with a planned start, and
//! the first one that the limit blocks, reserve their part of it. Later jobs of that user start only if they end before
//! then or fit beside the reservation. Other users are never affected.

use std::collections::BTreeMap;

use statemachine::record::{Job, MILLI_PER_GPU};
use statemachine::spec::Shape;
use statemachine::tenants::quota::{QuotaHit, Resource};
use statemachine::tenants::user_limits::{GrantedByUser, UserUsage};
use statemachine::{State, TenantId, UserId};

use super::quota::reason_with_usage;
use crate::backfill::reserve::{horizon_ms, is_near};
use crate::compact::CompactSort;
use crate::explain::bottleneck::bottleneck;
use crate::explain::reason::{Reason, is_permanent_limit};
use crate::placement::allocations::lease_end_ms;
use crate::plan::cycle::Cycle;

#[derive(Default)]
pub(crate) struct UserLimits {
    accounts: BTreeMap<(TenantId, UserId), Account>,
    /// Counts as `apply` does. The accounts already include the claims, so these are checked here when they are served.
    pub served_claims: GrantedByUser,
}

/// One user's usage within one limiting tenant.
#[derive(Default)]
struct Account {
    /// Open leases.
    running: UserUsage,
    /// `running`, plus claims and this plan's placements and preemptions.
    committed: UserUsage,
    /// The parts of `committed` that end at a known time.
    endings: Vec<(u64, UserUsage)>,
    /// The reserved starts, each with the usage at that time including its own.
    reserved: Vec<(u64, UserUsage)>,
    /// The limit has blocked a job for which a reservation was considered.
    has_blocked_job: bool,
}

impl Account {
    fn load(state: &State, tenant: TenantId, user: UserId) -> Self {
        let mut account = Self::default();
        for lease in state.leases_of_user(tenant, user) {
            let end_ms = lease_end_ms(state, lease).unwrap_or(u64::MAX);
            account.take(UserUsage::of_job(lease.amounts.all_milli()), end_ms);
        }
        account.running = account.committed;
        for (task, claim) in state.claims.iter() {
            let job = state.jobs.get(&task.job).map(|job| &job.value);
            if job.is_some_and(|job| job.user == user && state.is_within(job.tenant, tenant)) {
                account.take(UserUsage::of_job(claim.amounts.all_milli()), u64::MAX);
            }
        }
        account
    }

    fn take(&mut self, usage: UserUsage, until_ms: u64) {
        self.committed = self.committed.plus(usage);
        if until_ms < u64::MAX {
            self.endings.push((until_ms, usage));
        }
        for (_, then) in self.reserved.iter_mut().filter(|(start_ms, _)| *start_ms < until_ms) {
            *then = then.plus(usage);
        }
    }

    fn reserve(&mut self, usage: UserUsage, start_ms: u64) {
        let ended = self.endings.iter().filter(|(end_ms, _)| *end_ms <= start_ms);
        let left = ended.fold(self.committed, |left, (_, ending)| left.minus(*ending));
        self.reserved.push((start_ms, left.plus(usage)));
    }

    /// The first time at which the remaining usage satisfies `fits`; `None` if jobs without a time limit prevent that.
    fn first_time(&mut self, fits: impl Fn(UserUsage) -> bool) -> Option<u64> {
        self.endings.sort_compact(|(end_ms, _)| *end_ms);
        let mut left = self.committed;
        for (end_ms, ending) in &self.endings {
            left = left.minus(*ending);
            if fits(left) {
                return Some(*end_ms);
            }
        }
        None
    }
}

impl UserLimits {
    /// The limit that keeps the job from holding these GPUs from now until `until_ms`. A permanent one comes first.
    pub fn hit(&mut self, state: &State, job: &Job, gpu_milli: u64, until_ms: u64) -> Option<Reason> {
        if let Some(reason) = permanent_hit(state, job, gpu_milli) {
            return Some(reason);
        }
        for (id, tenant) in state.user_limiting_tenants(job.tenant) {
            let account = self.account(state, id, job.user);
            let overlapped = account.reserved.iter().filter(|(start_ms, _)| *start_ms < until_ms);
            let mut usages = [account.committed].into_iter().chain(overlapped.map(|(_, then)| *then));
            if let Some(hit) = usages.find_map(|used| tenant.user_hit((id, job.user), used, gpu_milli)) {
                let is_of_jobs = matches!(hit.what, Resource::UserJobs(_));
                let running = if is_of_jobs { account.running.jobs } else { account.running.gpu_milli };
                return Some(reason_with_usage(state, hit, running));
            }
        }
        None
    }

    /// Counts a job that starts now, or that others are preempted for.
    pub fn take(&mut self, state: &State, job: &Job, gpu_milli: u64, until_ms: u64) {
        for (id, _) in state.user_limiting_tenants(job.tenant) {
            self.account(state, id, job.user).take(UserUsage::of_job(gpu_milli), until_ms);
        }
    }

    /// Counts more GPUs for a job that is counted already, if the limits allow it. Returns whether they do.
    pub fn add_gpus(&mut self, state: &State, job: &Job, gpu_milli: u64) -> bool {
        for (id, tenant) in state.user_limiting_tenants(job.tenant) {
            let used = UserUsage { jobs: 0, ..self.account(state, id, job.user).committed };
            if tenant.user_hit((id, job.user), used, gpu_milli).is_some() {
                return false;
            }
        }
        for (id, _) in state.user_limiting_tenants(job.tenant) {
            self.account(state, id, job.user).take(UserUsage { gpu_milli, jobs: 0 }, u64::MAX);
        }
        true
    }

    /// Keeps room for the job from `start_ms` on.
    pub fn reserve(&mut self, state: &State, job: &Job, gpu_milli: u64, start_ms: u64) {
        for (id, _) in state.user_limiting_tenants(job.tenant) {
            self.account(state, id, job.user).reserve(UserUsage::of_job(gpu_milli), start_ms);
        }
    }

    fn account(&mut self, state: &State, tenant: TenantId, user: UserId) -> &mut Account {
        self.accounts.entry((tenant, user)).or_insert_with(|| Account::load(state, tenant, user))
    }
}

/// The limit per user that the job would exceed even if its user ran nothing else.
pub(crate) fn permanent_hit(state: &State, job: &Job, gpu_milli: u64) -> Option<Reason> {
    let mut tenants = state.user_limiting_tenants(job.tenant);
    let hit = tenants.find_map(|(id, tenant)| tenant.user_hit((id, job.user), UserUsage::default(), gpu_milli))?;
    Some(reason_with_usage(state, hit, 0))
}

/// What the job's user still holds in attempts that started before the job was submitted.
fn usage_before(state: &State, tenant: TenantId, job: &Job) -> UserUsage {
    let older = state.leases_of_user(tenant, job.user).filter(|lease| lease.granted_ms < job.submitted_clock_ms);
    older.map(|lease| UserUsage::of_job(lease.amounts.all_milli())).fold(UserUsage::default(), UserUsage::plus)
}

impl Cycle<'_> {
    /// Reserves its user's limit for the first job that this limit blocks: from its start if that is within a day, or
    /// else from a day ahead, once only jobs that have overtaken it are in its way.
    pub(crate) fn reserve_user_limit(&mut self, job: &Job, shape: &Shape, hit: &QuotaHit) {
        let state = self.nodes.state;
        // A job of one GPU takes the first that its user frees, so it cannot be overtaken.
        let can_be_overtaken = matches!(hit.what, Resource::UserGpus(_)) && hit.asks > MILLI_PER_GPU.into();
        if !can_be_overtaken || is_permanent_limit(hit) || self.nodes.optimistic {
            return;
        }
        let Some(tenant) = state.tenants.get(&hit.tenant) else { return };
        let account = self.user_limits.account(state, hit.tenant, job.user);
        if std::mem::replace(&mut account.has_blocked_job, true) || !account.reserved.is_empty() {
            return;
        }
        let fits = |used: UserUsage| tenant.user_hit((hit.tenant, job.user), used, hit.asks).is_none();
        let near_ms = account.first_time(fits).filter(|start_ms| is_near(state, *start_ms));
        let when_overtaken = || fits(usage_before(state, hit.tenant, job)).then(|| horizon_ms(state));
        let Some(start_ms) = near_ms.or_else(when_overtaken) else { return };
        // A job that no nodes can run must not hold back the others.
        if !bottleneck(&self.nodes, self.cache, shape).outlasts_jobs() {
            self.user_limits.reserve(state, job, hit.asks, start_ms);
        }
    }
}
