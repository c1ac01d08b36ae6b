//! Room within a tenant's guarantee for its first job. At its guarantee a tenant gets each GPU back that it frees, and its small
//! jobs would take these for ever: a larger one before them would never be within the guarantee, and behind other tenants no
//! machines are kept for it. So the jobs behind it wait until it is within; it then ends jobs that borrow.

use statemachine::record::Job;
use statemachine::spec::Shape;
use statemachine::{GpuTypeId, JobId, State};

use crate::holding::lease_end_ms;
use crate::order::waiting_tenants;

/// The job for which a tenant's others wait.
#[derive(Clone, Copy)]
pub(crate) struct First {
    pub job: JobId,
    /// Cluster time from which it is within the guarantee at the latest.
    pub within_ms: u64,
}

/// When the job is within its tenant's guarantee, by the time limits of the tenant's running jobs. `None` if it is already, if that
/// is unknown, if the tenant borrows, or if no other tenant waits.
pub(crate) fn within_ms(state: &State, job: &Job, shape: &Shape, steps: &mut u64) -> Option<u64> {
    let (tenant, gpus) = (state.tenants.get(&job.tenant)?, shape.gpus());
    let lacks = |(gpu_type, guaranteed): (&GpuTypeId, &u32)| {
        let left = guaranteed.checked_sub(tenant.used.of_type(*gpu_type))?;
        (shape.accepts(*gpu_type) && gpus <= *guaranteed).then_some((gpus.saturating_sub(left), *gpu_type))
    };
    let (mut lacking, gpu_type) = tenant.policy.guaranteed.iter().filter_map(lacks).min()?;
    if lacking == 0 || waiting_tenants(state).nth(1).is_none() {
        return None;
    }
    *steps += state.leases.len() as u64;
    let is_own = |id: JobId| state.jobs.get(&id).is_some_and(|other| other.value.tenant == job.tenant);
    let own = state.leases.iter().map(|(_, lease)| &lease.value).filter(|lease| is_own(lease.task.job));
    let mut ends: Vec<(u64, u32)> =
        own.filter_map(|lease| Some((lease_end_ms(state, lease)?, lease.amounts.of_type(gpu_type)))).collect();
    ends.sort_unstable();
    ends.into_iter().find_map(|(end_ms, freed)| {
        lacking = lacking.saturating_sub(freed);
        (lacking == 0).then_some(end_ms)
    })
}
