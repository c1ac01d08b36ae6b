//! Predicts changes of the fair-share order. Once the blocking jobs end their tenants use less, so another job may go
//! first and move the estimated start.

use std::collections::BTreeSet;

use statemachine::record::Job;
use statemachine::settings::OrderBy;
use statemachine::{JobId, NodeId, State, TaskKey};

use super::Holder;
use super::jobs_ahead::JobsAhead;
use crate::compact::CompactCollect;
use crate::explain::reason::{id_of, span};
use crate::explain::start_estimate::{DEFAULT_BUDGET, ForecastContext, Start, TaskForecast};
use crate::plan::cache::Cache;
use crate::queue::fair_share::waiting_tenants;

/// Names the job of another tenant that may go before this one by then, or behind it, if that moves the start. `last`:
/// the last to end of the jobs in `holders`.
pub(crate) fn order_change_note(
    state: &State,
    cache: &mut Cache,
    known: ForecastContext<'_>,
    (task, job): (TaskKey, &Job),
    (forecast, earlier): (&TaskForecast, &JobsAhead<'_>),
    (last, holders): (JobId, &[Holder]),
) -> Option<String> {
    if state.meta.settings.planning.order == OrderBy::Fifo || waiting_tenants(state).nth(1).is_none() {
        return None;
    }
    let (then, last) = (without(state, holders), id_of(state, last));
    let other = TaskForecast::at(&then, cache, known, task, (DEFAULT_BUDGET, false));
    let by_then = JobsAhead::new(&then, (task, job), &other);
    if other.start() < forecast.start() {
        let (passed, _) = earlier.only_here(&by_then, job)?;
        return Some(format!("once job {last} has ended, fair share may move this job ahead of job {passed}"));
    }
    if other.start() == forecast.start() {
        return None;
    }
    let (id, first) = by_then.only_here(earlier, job)?;
    let tenant = &state.tenants.get(&first.tenant)?.name;
    let starts = match other.start() {
        Start::At(at_ms) => {
            format!("this one starts in {} at the latest", span(at_ms.saturating_sub(state.meta.clock_ms)))
        }
        _ => "the latest start of this one is unknown".to_owned(),
    };
    Some(format!(
        "once job {last} has ended, fair share may favour tenant {tenant}: then job {id} goes first, and {starts}"
    ))
}

/// A copy of the state in which these running jobs are no longer charged to their tenants. Their nodes stay allocated.
fn without(state: &State, holders: &[Holder]) -> State {
    let running = holders.iter().filter(|holder| !holder.waits);
    let ending: BTreeSet<(JobId, NodeId)> = running.map(|holder| (holder.job, holder.node)).collect_compact();
    let (mut then, usage) = (state.clone(), state.usage_now());
    for (_, lease) in state.leases.iter() {
        let lease = &lease.value;
        let is_ending = lease.parts.iter().any(|part| ending.contains(&(lease.task.job, part.node)));
        let Some(job) = state.jobs.get(&lease.task.job).filter(|_| is_ending) else { continue };
        for (id, _) in state.tenant_chain(job.value.tenant) {
            then.tenants.update(&id, |tenant| {
                tenant.usage = usage(tenant);
                tenant.used.take(&lease.amounts);
            });
        }
    }
    then
}
