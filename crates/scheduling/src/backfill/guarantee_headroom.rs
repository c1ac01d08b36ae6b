//! Reserves room within a tenant's guarantee for its head job. A tenant at its guarantee gets back each GPU that it
//! frees, and its small jobs would take these forever. A larger job ahead of them would never fit the guarantee, and
//! behind other tenants it gets no planned start. So later jobs wait until it fits, and it then preempts borrowers.
//!
//! A head job that already fits the guarantee is protected if its start depends on that: one more GPU for a later job
//! would remove its right to preempt. So is a job whose victims are stopping: a later job would become the older
//! attempt, and this one would count as borrowing.
//!
//! GPUs are counted in thousandths.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use statemachine::record::{Job, Lease};
use statemachine::spec::Shape;
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, JobId, State, TaskKey, TenantId};

use crate::placement::allocations::lease_end_ms;
use crate::plan::outcome::PlannedStart;
use crate::queue::fair_share::waiting_tenants;
use crate::queue::quota::used;

/// How long to expect a failed node to return: the duration of a slow reboot.
const REBOOT_TIMEOUT_MS: u64 = 1_800_000;

/// Why headroom is reserved for a job. A tenant has at most one job per cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HeadroomCause {
    /// It is the tenant's first job that found no room.
    InOrder,
    /// This plan preempts for the job.
    Clearing,
    /// The job's victims are stopping.
    Claimed,
    /// The job is being requeued after a node failure.
    Returning,
    /// The job has been requeued after a node failure.
    Returned,
}

impl HeadroomCause {
    /// Whether this cause arises in queue order. The others are found before the order is known.
    pub(crate) fn is_by_order(self) -> bool {
        self <= Self::Clearing
    }
}

/// The jobs for which a cycle reserves guarantee headroom.
#[derive(Default)]
pub(crate) struct GuaranteeHeadroom {
    kept: BTreeMap<(TenantId, HeadroomCause), HeadJob>,
    /// Tenants that have had a blocked job in this cycle.
    passed: BTreeSet<TenantId>,
}

impl GuaranteeHeadroom {
    /// True for the first call about a tenant.
    pub(crate) fn is_first(&mut self, tenant: TenantId) -> bool {
        self.passed.insert(tenant)
    }

    /// Reserves headroom. Of two jobs with the same cause, the one that leaves fewer spare GPUs wins.
    pub(crate) fn keep(&mut self, tenant: TenantId, cause: HeadroomCause, first: HeadJob) {
        let known = self.kept.entry((tenant, cause)).or_insert(first);
        if first.spare < known.spare {
            *known = first;
        }
    }

    pub(crate) fn for_tenant(&self, tenant: TenantId) -> impl Iterator<Item = (HeadroomCause, HeadJob)> {
        self.kept.range(Self::all_of(tenant)).map(|((_, cause), first)| (*cause, *first))
    }

    /// Counts a job of the tenant that starts now, and holds its GPUs until this time.
    pub(crate) fn take(&mut self, tenant: TenantId, gpus: u32, until_ms: u64) {
        for (_, first) in self.kept.range_mut(Self::all_of(tenant)).filter(|(_, first)| until_ms > first.within_ms) {
            first.spare = first.spare.saturating_sub(gpus);
        }
    }

    fn all_of(tenant: TenantId) -> RangeInclusive<(TenantId, HeadroomCause)> {
        (tenant, HeadroomCause::InOrder)..=(tenant, HeadroomCause::Returned)
    }
}

/// The job that its tenant's later jobs must leave room for.
#[derive(Clone, Copy)]
pub(crate) struct HeadJob {
    pub job: JobId,
    /// Cluster time from which it needs its room within the guarantee.
    pub within_ms: u64,
    /// Its latest start, if that is known.
    pub start_ms: Option<u64>,
    /// GPUs of the guarantee that jobs behind it may hold beyond `within_ms`.
    pub spare: u32,
}

impl HeadJob {
    /// For a job that fits the guarantee only from `within_ms`, and then leaves `spare` GPUs of it.
    pub(crate) fn beyond(job: JobId, (within_ms, spare): (u64, u32)) -> Self {
        Self { job, within_ms, start_ms: Some(within_ms), spare }
    }

    /// For a job within the guarantee whose planned start preempts others, or whose node has just failed.
    pub(crate) fn staying(
        state: &State,
        (task, job, shape): (TaskKey, &Job, &Shape),
        start: Option<&PlannedStart>,
        planned: &BTreeMap<TenantId, Amounts>,
    ) -> Option<Self> {
        let clearing_ms = start.filter(|start| !start.victims.is_empty()).map(|start| start.start_ms);
        let within_ms = clearing_ms.into_iter().chain(back_ms(state, task)).min()?;
        let mut gone = Amounts::default();
        backfilled_leases(state, job)
            .iter()
            .filter(|(end_ms, _)| *end_ms <= within_ms)
            .for_each(|(_, lease)| gone.add(&lease.amounts));
        let spare = spare(state, (job, shape), planned, &gone)?;
        Some(Self { job: task.job, within_ms, start_ms: start.and_then(PlannedStart::known_start_ms), spare })
    }

    /// For a job that is requeued at `back_ms`, and fits the guarantee once it has released `holds`.
    pub(crate) fn returning(
        state: &State,
        (id, job, shape): (JobId, &Job, &Shape),
        (back_ms, holds): (u64, &Amounts),
        coming: &BTreeMap<TenantId, Amounts>,
    ) -> Option<Self> {
        Some(Self { job: id, within_ms: back_ms, start_ms: None, spare: spare(state, (job, shape), coming, holds)? })
    }

    /// For a job within the guarantee that is preempting, already or in this plan. Placements are applied first, and
    /// must not remove that right.
    pub(crate) fn clearing(
        state: &State,
        (id, job, shape): (JobId, &Job, &Shape),
        coming: &BTreeMap<TenantId, Amounts>,
    ) -> Option<Self> {
        Some(Self::beyond(id, (state.meta.clock_ms, spare(state, (job, shape), coming, &Amounts::default())?)))
    }
}

/// The backfilled leases: those of the job's tenant that were submitted after it and have a known end, sorted by end.
fn backfilled_leases<'a>(state: &'a State, job: &Job) -> Vec<(u64, &'a Lease)> {
    let is_later = |other: &Job| other.tenant == job.tenant && other.seq > job.seq;
    let leases = state.leases.iter().map(|(_, lease)| &lease.value);
    let later = leases.filter(|lease| state.jobs.get(&lease.task.job).is_some_and(|other| is_later(&other.value)));
    let mut found: Vec<_> = later.filter_map(|lease| Some((lease_end_ms(state, lease)?, lease))).collect();
    found.sort_by_key(|(end_ms, _)| *end_ms);
    found
}

/// If only backfilled jobs push this one over its guarantee, returns when enough of them have ended, and a state
/// without their usage.
pub(crate) fn without_backfill(
    state: &State,
    (job, shape): (&Job, &Shape),
    gpu_type: GpuTypeId,
) -> Option<(u64, State)> {
    let tenant = state.tenants.get(&job.tenant)?;
    let most = tenant.policy.guaranteed_milli(gpu_type)?.checked_sub(shape.gpu_milli())?;
    let lacking = tenant.used.milli_of(gpu_type).checked_sub(most).filter(|lacking| *lacking > 0)?;
    let mut gone = Amounts::default();
    let (within_ms, _) = backfilled_leases(state, job).into_iter().find(|(_, lease)| {
        gone.add(&lease.amounts);
        gone.milli_of(gpu_type) >= lacking
    })?;
    let mut then = state.clone();
    for (id, _) in state.tenant_chain(job.tenant) {
        then.tenants.update(&id, |tenant| tenant.used.take(&gone));
    }
    Some((within_ms, then))
}

/// The remainder of the tenant's guarantee with this job and `planned`, minus `gone`. `None` if the job does not fit.
fn spare(
    state: &State,
    (job, shape): (&Job, &Shape),
    planned: &BTreeMap<TenantId, Amounts>,
    gone: &Amounts,
) -> Option<u32> {
    let tenant = state.tenants.get(&job.tenant).filter(|tenant| !tenant.policy.guaranteed.is_empty())?;
    let used = used(planned, job.tenant, tenant);
    let used = |of: GpuTypeId| used.milli_of(of).saturating_sub(gone.milli_of(of));
    let accepted = tenant.policy.guarantees_milli().filter(|(gpu_type, _)| shape.accepts(*gpu_type));
    accepted.filter_map(|(of, most)| most.checked_sub(used(of).saturating_add(shape.gpu_milli()))).max()
}

/// Until when the node that failed the task's last attempt is expected to return.
fn back_ms(state: &State, task: TaskKey) -> Option<u64> {
    let last = state.tasks.get(&task)?.value.attempts.back().filter(|last| last.verdict.is_of_machine())?;
    let left_ms = REBOOT_TIMEOUT_MS.checked_sub(state.meta.real_ms().saturating_sub(last.ended_ms))?;
    Some(state.meta.clock_ms.saturating_add(left_ms))
}

/// When the job will fit its tenant's guarantee, given the time limits of the tenant's running jobs, and the GPUs to
/// spare then. `None` if it already fits, the time is unknown, the tenant borrows, or no other tenant waits.
pub(crate) fn within(state: &State, job: &Job, shape: &Shape, steps: &mut u64) -> Option<(u64, u32)> {
    let (tenant, gpus) = (state.tenants.get(&job.tenant)?, shape.gpu_milli());
    let lacks = |(gpu_type, guaranteed): (GpuTypeId, u32)| {
        let left = guaranteed.checked_sub(tenant.used.milli_of(gpu_type))?;
        (shape.accepts(gpu_type) && gpus <= guaranteed).then_some((gpus.saturating_sub(left), gpu_type))
    };
    let (mut lacking, gpu_type) = tenant.policy.guarantees_milli().filter_map(lacks).min()?;
    if lacking == 0 || waiting_tenants(state).nth(1).is_none() {
        return None;
    }
    *steps += state.leases.len() as u64;
    let is_own = |id: JobId| state.jobs.get(&id).is_some_and(|other| other.value.tenant == job.tenant);
    let own = state.leases.iter().map(|(_, lease)| &lease.value).filter(|lease| is_own(lease.task.job));
    let mut ends: Vec<(u64, u32)> =
        own.filter_map(|lease| Some((lease_end_ms(state, lease)?, lease.amounts.milli_of(gpu_type)))).collect();
    ends.sort_unstable();
    ends.into_iter().find_map(|(end_ms, freed)| {
        let spare = freed.checked_sub(lacking);
        lacking = lacking.saturating_sub(freed);
        spare.map(|spare| (end_ms, spare))
    })
}
