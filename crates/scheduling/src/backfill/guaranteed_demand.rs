//! Predicts which GPUs stay unavailable to a job after their leases end, because other tenants use them within their
//! guarantees and have more jobs pending, which go first. Neither planned starts nor estimates rely on those GPUs.
//!
//! For example, a gang waits for a node whose job ends in an hour. If that job's tenant is within its guarantee and has
//! more jobs pending, the next of them gets the node, so the gang's start must be planned elsewhere.
//!
//! [`GuaranteedDemand`] adds up those pending jobs once per cycle. For each job that needs a start, it yields the
//! [`CompetingTenants`], which the search asks whether a node can be taken without leaving them short.
//!
//! Short pending jobs are ignored, since they delay a start by only minutes. Without a planned start, a job with no
//! time limit could take a node forever.
//!
//! A tenant reuses no more GPUs than its pending jobs request. Once GPUs are held idle for a job, a tenant competes
//! only if those jobs would refill all that it uses of its guarantee: a single borrowing job must not take the reserved
//! nodes.
//!
//! GPUs are counted in thousandths, also in GPU time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use statemachine::record::{Job, Tenant};
use statemachine::spec::Shape;
use statemachine::state::QueueKey;
use statemachine::tenants::budget::Budgets;
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, JobId, State, TaskKey, TenantId};

use crate::compact::CompactCollect;
use crate::placement::allocations::{Allocation, ENDLESS_MS, Holdings};
use crate::plan::outcome::Plan;
use crate::queue::demand::Demand;
use crate::queue::fair_share::{is_within_guarantee, waiting_tenants};
use crate::queue::files_quota::FilesQuota;
use crate::queue::ledger::{Accounts, Beside, Ledger};
use crate::queue::quota::{has_guarantees, used};

/// Waiting jobs count if they keep the GPUs that their tenant uses of its guarantee busy for longer than this, in ms.
const MIN_DEMAND_DURATION_MS: u64 = 600_000;
/// Maximum number of waiting jobs of a tenant that are added up. With more of them it has `UNBOUNDED_GPU_MS`.
const MAX_JOBS_SCANNED: usize = 64;
/// More GPU time in ms than `MAX_JOBS_SCANNED` jobs can take.
const UNBOUNDED_GPU_MS: u128 = 1 << 110;

/// Whether the shape fits the guarantee of the tenant or of an ancestor, on top of the plan's placements.
pub(crate) fn fits_guarantee(
    state: &State,
    (tenant, shape): (TenantId, &Shape),
    planned: &BTreeMap<TenantId, Amounts>,
) -> bool {
    state.tenant_chain(tenant).any(|(id, above)| is_within_guarantee(above, &used(planned, id, above), shape))
}

/// The tenants with a guarantee that have jobs waiting, and how much those jobs need. Call [`Self::follow`] before
/// [`Self::rivals`], since the plan serves some of the jobs during the cycle.
#[derive(Default)]
pub(crate) struct GuaranteedDemand<'a> {
    /// For each tenant with pending jobs, the topmost tenant in its chain with a guarantee, which covers those below.
    tenants: BTreeMap<TenantId, &'a Tenant>,
    /// Maps each tenant to its entry in `tenants`: itself or an ancestor.
    above: BTreeMap<TenantId, TenantId>,
    /// GPU time in ms that the waiting jobs of each of `tenants` take.
    work: BTreeMap<TenantId, u128>,
    /// The GPUs that each tenant's pending jobs request.
    wants: BTreeMap<TenantId, u32>,
    /// For each counted job: the tenant charged, and one task's GPU time and GPUs.
    jobs: BTreeMap<JobId, (TenantId, u128, u32)>,
    /// How many of the plan's placements, preemptions and planned starts `follow` has processed.
    read: (usize, usize, usize),
}

impl<'a> GuaranteedDemand<'a> {
    pub fn new(state: &'a State) -> Self {
        let mut demand = Self::default();
        if !has_guarantees(state) {
            return demand;
        }
        let mut budgets = Budgets::default();
        for waiting in waiting_tenants(state) {
            let guaranteed = state.tenant_chain(waiting).filter(|(_, above)| !above.policy.guaranteed.is_empty());
            if let Some((id, tenant)) = guaranteed.last() {
                demand.tenants.insert(id, tenant);
                demand.add_work(state, &mut budgets, waiting, id);
            }
        }
        for (id, _) in state.tenants.iter() {
            let covering = state.tenant_chain(*id).find(|(above, _)| demand.tenants.contains_key(above));
            if let Some((above, _)) = covering {
                demand.above.insert(*id, above);
            }
        }
        demand
    }

    /// Adds the pending jobs of tenant `waiting` to the demand of tenant `guaranteed`.
    fn add_work(&mut self, state: &State, budgets: &mut Budgets, waiting: TenantId, guaranteed: TenantId) {
        let mut jobs = first_pending_jobs(state, waiting, MAX_JOBS_SCANNED + 1);
        let has_more = jobs.len() > MAX_JOBS_SCANNED;
        remove_blocked_jobs(state, budgets, &mut jobs);
        let (mut work, mut wants) = if has_more && !jobs.is_empty() { (UNBOUNDED_GPU_MS, u32::MAX) } else { (0, 0) };
        for id in jobs {
            let Some(job) = state.jobs.get(&id).map(|job| &job.value) else { continue };
            let (of_task, tasks) = (gpu_ms(job), job.array().map_or(1, |(array, progress)| progress.unheld(array)));
            self.jobs.insert(id, (guaranteed, of_task, job.spec.shape.gpu_milli()));
            wants = wants.saturating_add(job.spec.shape.gpu_milli().saturating_mul(tasks));
            work = work.saturating_add(of_task * u128::from(tasks));
        }
        let sum = self.work.entry(guaranteed).or_default();
        *sum = sum.saturating_add(work);
        let sum = self.wants.entry(guaranteed).or_default();
        *sum = sum.saturating_add(wants);
    }

    /// Subtracts the tasks that the plan has since placed, preempted for or given a start: their resources are known.
    pub fn follow(&mut self, plan: &Plan) {
        let (places, preempts, starts) = self.read;
        let placed = plan.places[places..].iter().map(|place| place.task);
        let claimed = plan.preempts[preempts..].iter().map(|made| made.task);
        let planned = plan.planned_starts[starts..].iter().map(|start| start.task);
        for TaskKey { job, .. } in placed.chain(claimed).chain(planned) {
            if let Some((tenant, of_task, gpus)) = self.jobs.get(&job)
                && let Some(work) = self.work.get_mut(tenant)
            {
                *work = work.saturating_sub(*of_task);
                self.wants.entry(*tenant).and_modify(|wants| *wants = wants.saturating_sub(*gpus));
            }
        }
        self.read = (plan.places.len(), plan.preempts.len(), plan.planned_starts.len());
    }

    /// The tenants outside this tenant's chain that have lasting demand, with their usage including `planned`.
    pub fn others(
        &self,
        state: &State,
        tenant: TenantId,
        planned: &BTreeMap<TenantId, Amounts>,
    ) -> Vec<(TenantId, &'a Tenant, Amounts)> {
        let own: BTreeSet<TenantId> = state.tenant_chain(tenant).map(|(id, _)| id).collect_compact();
        let others = self.tenants.iter().filter(|(id, _)| !own.contains(id));
        let others = others.map(|(id, other)| (*id, *other, used(planned, *id, other)));
        others.filter(|(id, other, used)| self.lasts(*id, other, used)).collect()
    }

    /// Whether the tenant's pending jobs keep what it uses of its guarantee busy for over `MIN_DEMAND_DURATION_MS`.
    fn lasts(&self, id: TenantId, tenant: &Tenant, used: &Amounts) -> bool {
        let guaranteed = tenant.policy.guarantees_milli();
        let due: u64 = guaranteed.map(|(gpu_type, most)| u64::from(used.milli_of(gpu_type).min(most))).sum();
        self.work.get(&id).is_some_and(|work| *work > u128::from(due) * u128::from(MIN_DEMAND_DURATION_MS))
    }

    /// The tenants that compete with a job. `None` if there are none, or if the job is within a guarantee itself.
    /// `is_promised`: GPUs are held idle for it.
    pub fn rivals(
        &self,
        state: &State,
        (tenant, shape): (TenantId, &Shape),
        planned: &BTreeMap<TenantId, Amounts>,
        is_promised: bool,
    ) -> Option<CompetingTenants<'_>> {
        if self.tenants.is_empty() || shape.gpus() == 0 || fits_guarantee(state, (tenant, shape), planned) {
            return None;
        }
        let mut uses = BTreeMap::new();
        for (id, other, used) in self.others(state, tenant, planned) {
            for (gpu_type, guaranteed) in other.policy.guarantees_milli() {
                let gpus = used.milli_of(gpu_type);
                let (due, wants) = (gpus.min(guaranteed), self.wants.get(&id).copied().unwrap_or(0));
                if !is_promised || wants >= due {
                    uses.insert((id, gpu_type), GuaranteeUse { gpus, due, wants });
                }
            }
        }
        (!uses.is_empty()).then(|| CompetingTenants { above: &self.above, uses, free: BTreeMap::new() })
    }
}

/// The jobs of the tenant's first `limit` entries in the queue.
fn first_pending_jobs(state: &State, tenant: TenantId, limit: usize) -> Vec<JobId> {
    let keys = state.index.queue.range(QueueKey::first_of(tenant)..).map(|(key, ())| key);
    keys.take_while(|key| key.tenant == tenant).take(limit).map(|key| key.task.job).collect()
}

/// A job that its budget or a limit of its user blocks cannot take the GPUs that others free, unless it has a claim.
fn remove_blocked_jobs(state: &State, budgets: &mut Budgets, jobs: &mut Vec<JobId>) {
    let mut ledger = Ledger::new(state);
    let mut files_quota = FilesQuota::new(false);
    jobs.retain(|id| {
        if state.claims.contains(&state.front_task(*id)) {
            return true;
        }
        let Some(job) = state.jobs.get(id).map(|job| &job.value) else { return false };
        let gpu_milli = job.spec.shape.gpu_milli().into();
        budgets.shortfall(state, job, gpu_milli).is_none()
            && ledger.hit(state, job, &Demand::of_shape(&job.spec.shape), Accounts::PerUser, Beside::Started).is_none()
            && files_quota.hit(state, state.front_task(*id), job).is_none()
    });
}

/// One task's GPU time in ms. A long task counts as endless, since it can't be spread over more GPUs.
fn gpu_ms(job: &Job) -> u128 {
    let length_ms = job.spec.length_ms().filter(|length| *length <= MIN_DEMAND_DURATION_MS).unwrap_or(ENDLESS_MS);
    u128::from(job.spec.shape.gpu_milli()) * u128::from(length_ms)
}

/// A tenant's GPUs of one type: how many it uses, and how many it may reuse at once when its jobs end.
#[derive(Clone, Copy)]
struct GuaranteeUse {
    gpus: u32,
    /// The part of `gpus` that its guarantee covered before the job displaced any.
    due: u32,
    /// The GPUs that its pending jobs request.
    wants: u32,
}

impl GuaranteeUse {
    /// The GPUs that the tenant needs elsewhere if it can't reuse `lost` of its own.
    fn shortfall(&self, lost: u32) -> u32 {
        let kept = self.gpus.saturating_sub(lost);
        self.due.saturating_sub(kept).min(self.wants)
    }
}

/// The tenants whose guaranteed jobs go before a given job, and the GPUs that it leaves them. For each part of
/// the job, the search tries nodes with [`Self::beside`], and commits its choice with [`Self::take`].
#[derive(Clone)]
pub(crate) struct CompetingTenants<'o> {
    above: &'o BTreeMap<TenantId, TenantId>,
    uses: BTreeMap<(TenantId, GpuTypeId), GuaranteeUse>,
    /// Free, unreserved GPUs by type. The successors of tasks that have just ended can run there.
    pub free: BTreeMap<GpuTypeId, u32>,
}

/// The GPUs that one part of the job takes from competing tenants.
pub(crate) struct DisplacedGpus {
    gpu_type: GpuTypeId,
    /// The GPUs that each tenant can no longer reuse.
    lost: BTreeMap<TenantId, u32>,
    /// `CompetingTenants::free` from then on.
    free: u32,
}

impl CompetingTenants<'_> {
    /// The GPUs that the job displaces by starting on a node after `ended`; `None` if a tenant is left with less than
    /// it is due. `now` and `then` count the node's free GPUs of the type, at present and with the job placed. A search
    /// calls this for every node and time, so it avoids cloning `self`.
    pub fn beside(
        &self,
        (gpu_type, slots): (GpuTypeId, u128),
        ended: &[(u64, &Allocation)],
        (now, then): (u32, u32),
    ) -> Option<DisplacedGpus> {
        let mut lost: BTreeMap<TenantId, u32> = BTreeMap::new();
        for (_, holding) in ended {
            if let Some((tenant, _)) = self.key_of(holding, gpu_type) {
                *lost.entry(tenant).or_default() += holding.gpu_milli(slots);
            }
        }
        let free = self.free.get(&gpu_type).copied().unwrap_or(0).saturating_sub(now).saturating_add(then);
        let mut shortfall: u32 = 0;
        for ((tenant, of_type), uses) in &self.uses {
            if *of_type == gpu_type {
                shortfall = shortfall.saturating_add(uses.shortfall(lost.get(tenant).copied().unwrap_or(0)));
            }
        }
        (shortfall <= free).then_some(DisplacedGpus { gpu_type, lost, free })
    }

    /// Commits one part, before the search for the job's next one.
    pub fn take(&mut self, DisplacedGpus { gpu_type, lost, free }: DisplacedGpus) {
        for (tenant, gpus) in lost {
            if let Some(uses) = self.uses.get_mut(&(tenant, gpu_type)) {
                uses.gpus = uses.gpus.saturating_sub(gpus);
            }
        }
        self.free.insert(gpu_type, free);
    }

    /// Chooses up to `most` of these slots for competing tenants to keep, preferring the parts that end last.
    pub fn stay(&self, gpu_type: GpuTypeId, mut holdings: Holdings<'_>, slots: u128, mut most: u32) -> u128 {
        holdings.sort_by_key(|(end, _)| Reverse(*end));
        let mut stay = 0;
        for (_, holding) in holdings.into_iter().filter(|(_, holding)| self.key_of(holding, gpu_type).is_some()) {
            let gpus = holding.gpus() & slots & !stay;
            if let Some(rest) = most.checked_sub(gpus.count_ones()) {
                (most, stay) = (rest, stay | gpus);
            }
        }
        stay
    }

    /// The competing tenant that holds this allocation, if any.
    fn key_of(&self, holding: &Allocation, gpu_type: GpuTypeId) -> Option<(TenantId, GpuTypeId)> {
        let key = (*self.above.get(&holding.tenant())?, gpu_type);
        self.uses.contains_key(&key).then_some(key)
    }
}
