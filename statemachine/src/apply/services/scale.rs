//! ScaleService: the controller's decisions about one service. An instance is submitted like any job of the owner's; a
//! refusal becomes the service's failure.
//!
//! Refuses NOT_FOUND, and CONFLICT if the service has changed since the decision.

use super::find;
use crate::apply::jobs::cancel;
use crate::apply::uploads;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply, ScaleAction};
use crate::id::JobId;
use crate::record::{DrainCause, Instance};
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
        ScaleAction::Start => {
            let has_room = service.instances.len() < MAX_LIVE_INSTANCES;
            if !has_room || service.backoff().is_some() || state.is_suspended(&service) {
                return None;
            }
            let job = JobId(state.meta.next_job);
            let mut as_owner = Ctx { actor: &service.owner, request: None, changes: Vec::new(), ..*ctx };
            if let Err(refusal) = uploads::submit_and_pin(state, &mut as_owner, service.template.clone()) {
                let message = format!("a new instance was refused with {}: {}", refusal.code.name(), refusal.detail);
                return state.services.update(name, |service| service.record_failure(None, &message, true, clock_ms));
            }
            ctx.changes.append(&mut as_owner.changes);
            state.jobs.update(&job, |job| job.value.rare.get_or_insert_default().service = Some(name.as_str().into()));
            state.services.update(name, |service| {
                service.instances.insert(job, Instance { generation: service.generation, drain: None, is_idle: false });
                service.last_instance = Some(job);
            })
        }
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
            if instance.generation == service.generation {
                let message = format!("job {job} {what}");
                state
                    .services
                    .update(name, |service| service.record_failure(Some(job), &message, at_startup, clock_ms));
            }
            Some(())
        }
        ScaleAction::EndBackoff => state
            .services
            .update(name, |service| service.failure.iter_mut().for_each(|failure| failure.retry_ms = None)),
    }
}

pub(super) fn stop(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, by: &str) {
    if state.jobs.get(&id).is_some_and(|job| job.value.stop().is_none()) {
        state.change_job(ctx, id, |state, ctx| cancel::stop_job(state, ctx, id, by));
    }
}
