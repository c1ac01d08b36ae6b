//! PinImage: records the version of an image that a job runs, so that a tag which moves cannot split the job. The first
//! pin stands, and a later one changes nothing. The tasks of an array share it, as do the instances of a service's
//! generation.
//!
//! Refuses TOKEN_STALE, and INVALID_SPEC (a job without an image, a malformed pin).

use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply, stale};
use crate::id::{JobId, Token};
use crate::spec::ImagePin;
use crate::state::State;

/// Enough for SHA-512.
const MAX_DIGEST_BYTES: usize = 160;

pub(crate) fn apply(state: &mut State, token: Token, pin: &ImagePin) -> Result<Reply, Rejection> {
    let job = state.leases.get(&token).ok_or_else(|| stale(token))?.value.task.job;
    let Some(body) = state.body(job).filter(|body| !body.container.image.is_empty()) else {
        return Err(Rejection::new(Code::InvalidSpec, format!("job {job} has no image")));
    };
    if pin.digest_or_id().is_empty() || !is_well_formed(&pin.digest) || !is_well_formed(&pin.id) {
        return Err(Rejection::new(Code::InvalidSpec, "a pin needs a digest or an ID, such as sha256:0f..."));
    }
    if body.image_pin.is_none() {
        pin_job(state, job, pin);
        pin_generation(state, job, pin);
    }
    DONE
}

/// Nodes pass it to their container engines as an argument.
fn is_well_formed(digest: &str) -> bool {
    digest.len() <= MAX_DIGEST_BYTES && digest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b':')
}

fn pin_job(state: &mut State, job: JobId, pin: &ImagePin) {
    let id = state.body_id(job);
    state.bodies.update(&id, |body| body.image_pin = Some(Box::new(pin.clone())));
}

/// If the job is an instance: pins the others of its generation, and the template from which later ones start.
fn pin_generation(state: &mut State, job: JobId, pin: &ImagePin) {
    let Some(name) = state.jobs.get(&job).and_then(|job| job.value.service()).map(str::to_owned) else { return };
    let Some(service) = state.services.get_arc(&name) else { return };
    let Some(generation) = service.instances.get(&job).map(|instance| instance.generation) else { return };
    for (sibling, _) in service.instances.iter().filter(|(_, instance)| instance.generation == generation) {
        pin_job(state, *sibling, pin);
    }
    state.services.update(&name, |service| {
        let template = match &mut service.previous {
            _ if generation == service.generation => &mut service.template,
            Some(previous) if generation == previous.generation => &mut previous.template,
            _ => return,
        };
        template.body.image_pin = Some(Box::new(pin.clone()));
    });
}
