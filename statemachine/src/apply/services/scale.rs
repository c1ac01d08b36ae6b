//! ScaleService: the controller's decisions about one service. An instance is submitted like any job of the owner's; a
//! refusal becomes the service's failure.
//!
//! Refuses NOT_FOUND, and CONFLICT if the service has changed since the decision.

use super::find;
use crate::apply::jobs::{cancel, update};
use crate::apply::uploads;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply, ScaleAction, SubmitJob, UpdateJob};
use crate::id::JobId;
use crate::record::{DrainCause, Instance, Service, ServiceFailure};
use crate::services::{InstancePhase, MAX_LIVE_INSTANCES};
use crate::state::State;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    name: String,
    sequence: u64,
    actions: &[ScaleAction],
) -> Result<Reply, Rejection> {
    if find(state, &name)?.sequence != sequence {
        return Err(Rejection::new(Code::Conflict, format!("service {name} has changed since this decision")));
    }
    state.services.update(&name, |service| service.sequence = sequence.wrapping_add(1));
    for action in actions {
        perform(state, ctx, &name, *action);
    }
    DONE
}

/// Returns `None` if the action does not apply.
fn perform(state: &mut State, ctx: &mut Ctx<'_>, name: &str, action: ScaleAction) -> Option<()> {
    let (name, clock_ms) = (&name.to_owned(), state.meta.clock_ms);
    let service = state.services.get_arc(name)?;
    match action {
        ScaleAction::Start if service.backoff().is_some() => None,
        ScaleAction::Start => start(state, ctx, (name, &service), service.generation, &service.template),
        ScaleAction::StartFallback => {
            let fallback = service.fallback().filter(|fallback| fallback.backoff().is_none())?;
            start(state, ctx, (name, &service), fallback.generation, &fallback.template)
        }
        ScaleAction::SetLimit(job, limit_ms) => set_limit(state, ctx, (name, &service), job, limit_ms),
        ScaleAction::SetDelayed(job, is_delayed) => state.services.update(name, |service| {
            service.instances.entry(job).and_modify(|instance| instance.is_delayed = is_delayed);
        }),
        ScaleAction::Drain(job, cause) => state.services.update(name, |service| {
            service.instances.entry(job).and_modify(|instance| instance.drain = cause);
        }),
        ScaleAction::SetIdle(job, is_idle) => state.services.update(name, |service| {
            service.instances.entry(job).and_modify(|instance| instance.is_idle = is_idle);
        }),
        ScaleAction::Stop(job) => {
            let cause = service.instances.get(&job)?.drain.unwrap_or(DrainCause::Unneeded);
            stop(state, ctx, job, &format!("service {name} ({})", cause.name()));
            Some(())
        }
        ScaleAction::Fail(job) => {
            let instance = service.instances.get(&job)?;
            let (what, at_startup) = match state.instance_phase(job, instance) {
                InstancePhase::Pending => ("could not be launched", true),
                InstancePhase::Starting => ("did not become ready", true),
                InstancePhase::Unready => ("stopped answering its readiness probe", false),
                InstancePhase::Ready | InstancePhase::Draining | InstancePhase::Stopping => return None,
            };
            stop(state, ctx, job, &format!("service {name} (it {what})"));
            let message = format!("job {job} {what}");
            state.services.update(name, |service| {
                service.record_failure(instance.generation, Some(job), &message, at_startup, clock_ms);
            })
        }
        ScaleAction::EndBackoff => state.services.update(name, |service| end_backoff(&mut service.failure)),
        ScaleAction::EndFallbackBackoff => state.services.update(name, |service| {
            service.previous.iter_mut().for_each(|previous| end_backoff(&mut previous.failure));
        }),
    }
}

fn end_backoff(failure: &mut Option<ServiceFailure>) {
    failure.iter_mut().for_each(|failure| failure.retry_ms = None);
}

fn start(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    (name, service): (&String, &Service),
    generation: u32,
    template: &SubmitJob,
) -> Option<()> {
    if service.instances.len() >= MAX_LIVE_INSTANCES || state.is_suspended(service) {
        return None;
    }
    let (job, clock_ms) = (JobId(state.meta.next_job), state.meta.clock_ms);
    let mut as_owner = Ctx { actor: &service.owner, request: None, starts_instance: true, changes: Vec::new(), ..*ctx };
    as_owner.job_kind = Some(crate::rules::JobKind::Service);
    if let Err(refusal) = uploads::submit_and_pin(state, &mut as_owner, Box::new(template.clone())) {
        let message = format!("a new instance was refused with {}: {}", refusal.code.name(), refusal.detail);
        return state.services.update(name, |it| it.record_failure(generation, None, &message, true, clock_ms));
    }
    ctx.changes.append(&mut as_owner.changes);
    state.jobs.update(&job, |job| job.value.rare.get_or_insert_default().service = Some(name.as_str().into()));
    state.services.update(name, |service| {
        service.instances.insert(job, Instance { generation, ..Instance::default() });
        service.last_instance = Some(job);
    })
}

/// Does what the owner could do with `UpdateJob`, but never grants more time than the submission did.
fn set_limit(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    (name, service): (&String, &Service),
    job: JobId,
    shorter_ms: Option<u64>,
) -> Option<()> {
    let instance = service.instances.get(&job).filter(|it| state.instance_phase(job, it) == InstancePhase::Pending)?;
    let full_ms = instance.full_limit_ms.unwrap_or(state.jobs.get(&job)?.value.spec.limit_ms);
    if shorter_ms.is_some_and(|ms| ms == 0 || (1..=ms).contains(&full_ms)) {
        return None;
    }
    let change = UpdateJob { job, limit_ms: shorter_ms.or(Some(full_ms)), ..UpdateJob::default() };
    let mut as_owner = Ctx { actor: &service.owner, request: None, changes: Vec::new(), ..*ctx };
    // If the tenant no longer allows the full limit, the job keeps its present one for good.
    let is_changed = update::apply(state, &mut as_owner, &change).is_ok();
    ctx.changes.append(&mut as_owner.changes);
    let full_limit_ms = (is_changed && shorter_ms.is_some()).then_some(full_ms);
    state.services.update(name, |service| {
        service.instances.entry(job).and_modify(|instance| instance.full_limit_ms = full_limit_ms);
    })
}

pub(super) fn stop(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, by: &str) {
    if state.jobs.get(&id).is_some_and(|job| job.value.stop().is_none()) {
        state.change_job(ctx, id, |state, ctx| cancel::stop_job(state, ctx, id, by));
    }
}
