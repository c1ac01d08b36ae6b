//! DeployService creates a service or starts its next generation, and RollbackService does so with the previous working
//! one. Only the owner may, since the template runs in their name. RemoveService cancels the instances, and deletes the
//! record with its tokens. For a service that is already removed, it frees the name.
//!
//! Refuses NOT_FOUND, NOT_OWNER, INVALID_SPEC, LIMIT, CONFLICT (nothing to roll back to, or an input is not ready), and whatever a submission of the
//! template would be refused for.

use super::{kept_names, managed, owned, scale};
use crate::apply::cluster::tenant;
use crate::apply::jobs::dependencies;
use crate::apply::uploads;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, DeployService, Rejection, Reply, SubmitJob};
use crate::record::{PreviousGeneration, Role, Service, ServiceSettings};
use crate::services::MAX_INSTANCES;
use crate::spec::{After, AfterKind, JobInput, MAX_LIMIT_MS};
use crate::state::State;

const MAX_SERVICES: usize = 1_000;
const MAX_SERVICES_PER_USER: usize = 50;
const MAX_NAME_BYTES: usize = 63;
/// Replicas report demand once a second.
const MIN_IDLE_MS: u64 = 1_000;

pub(crate) fn apply(state: &mut State, ctx: &Ctx<'_>, deploy: DeployService) -> Result<Reply, Rejection> {
    let DeployService { name, template, settings, starts_now } = deploy;
    check_fields(&name, &template, &settings, state.meta.level)?;
    let existing = if state.services.contains(&name) {
        Some(owned(state, &name, ctx.actor)?)
    } else {
        kept_names::check_available(state, &name, ctx.actor)?;
        check_room(state, ctx.actor)?;
        None
    };
    if !settings.allowed_tenant.is_empty() {
        tenant::find(state, &settings.allowed_tenant)?;
    }
    let mut template = Box::new(SubmitJob { request_digest: None, ..template });
    template.spec.name = name.as_str().into();
    // The service replaces a failed instance, after a backoff of its own.
    template.spec.retry.max = 0;
    check_template(state, ctx, &template)?;

    let service = match existing {
        Some(existing) => Service { starts_now, ..next_generation(state, existing, template, settings) },
        None => Service {
            owner: ctx.actor.to_owned(),
            template,
            settings,
            generation: 1,
            // Random, so that a decision about a removed service does not apply to a new one of the same name.
            sequence: ctx.salt,
            created_wall_ms: state.meta.wall_ms,
            deployed_wall_ms: state.meta.wall_ms,
            instances: Default::default(),
            last_instance: None,
            failure: None,
            tokens: Default::default(),
            has_worked: false,
            previous: None,
            starts_now,
        },
    };
    state.kept_service_names.remove(&name);
    store(state, name, service);
    DONE
}

pub(crate) fn roll_back(state: &mut State, ctx: &Ctx<'_>, name: String) -> Result<Reply, Rejection> {
    let existing = owned(state, &name, ctx.actor)?;
    let Some(target) = existing.previous.as_deref() else {
        return Err(Rejection::new(Code::Conflict, format!("service {name} has no earlier generation that was ready")));
    };
    check_template(state, ctx, &target.template)?;
    // A rollback must not give back access that was withdrawn.
    let allowed_tenant = existing.settings.allowed_tenant.clone();
    let settings = ServiceSettings { allowed_tenant, ..target.settings.clone() };
    let mut service = next_generation(state, existing, target.template.clone(), settings);
    service.previous.take_if(|previous| previous.generation == target.generation);
    // They already run this template, so they need no successors.
    for instance in service.instances.values_mut().filter(|instance| instance.generation == target.generation) {
        instance.generation = service.generation;
    }
    // Otherwise the rejected generation would stand in for it, and the next deployment would forget it.
    service.has_worked = true;
    store(state, name, service);
    DONE
}

/// A dry run, so that validation cannot drift from that of jobs.
fn check_template(state: &State, ctx: &Ctx<'_>, template: &SubmitJob) -> Result<(), Rejection> {
    let mut ctx = Ctx::new(state, ctx.salt, ctx.actor, None);
    ctx.job_kind = Some(crate::rules::JobKind::Service);
    uploads::submit_and_pin(&mut state.clone(), &mut ctx, Box::new(template.clone()))?;
    // Otherwise each instance might be skipped as soon as it is submitted.
    match dependencies::first_unmet(state, &template.spec) {
        None => Ok(()),
        Some(source) if state.may_still_run(source) => {
            Err(Rejection::new(Code::Conflict, format!("the input's job {source} has not ended: wait for it first")))
        }
        Some(source) => {
            let detail =
                format!("the input's job {source} did not end as required; --after afterany:{source} accepts any end");
            Err(Rejection::new(Code::Conflict, detail))
        }
    }
}

fn next_generation(state: &State, service: &Service, template: Box<SubmitJob>, settings: ServiceSettings) -> Service {
    let previous = if state.meta.level >= 5 && state.has_worked(service) {
        let (template, settings) = (service.template.clone(), service.settings.clone());
        Some(PreviousGeneration { generation: service.generation, template, settings, failure: None })
    } else {
        service.previous.as_deref().map(|previous| PreviousGeneration { failure: None, ..previous.clone() })
    };
    Service {
        template,
        settings,
        generation: service.generation.saturating_add(1),
        sequence: service.sequence.wrapping_add(1),
        deployed_wall_ms: state.meta.wall_ms,
        failure: None,
        has_worked: false,
        previous: previous.map(Box::new),
        starts_now: false,
        ..service.clone()
    }
}

fn store(state: &mut State, name: String, service: Service) {
    if let Some(replaced) = state.services.get_arc(&name) {
        uploads::count_service_pin(state, &replaced, -1);
        state.index.remove_service_inputs(&name, &replaced);
    }
    state.index.add_service_inputs(&name, &service);
    uploads::count_service_pin(state, &service, 1);
    state.services.insert(name, service);
}

pub(crate) fn remove(state: &mut State, ctx: &mut Ctx<'_>, name: &str) -> Result<Reply, Rejection> {
    if kept_names::try_to_free(state, name, ctx.actor) {
        return DONE;
    }
    let service = managed(state, name, ctx.actor, Role::Admin)?.clone();
    kept_names::keep(state, name, &service.owner);
    state.services.remove(&name.to_owned());
    uploads::count_service_pin(state, &service, -1);
    state.index.remove_service_inputs(name, &service);
    let by = format!("{}, who removed service {name}", ctx.actor);
    service.instances.keys().for_each(|job| scale::stop(state, ctx, *job, &by));
    DONE
}

fn check_room(state: &State, owner: &str) -> Result<(), Rejection> {
    let (all, own) = (state.services.len(), state.services.iter().filter(|(_, it)| it.owner == owner).count());
    if all < MAX_SERVICES && own < MAX_SERVICES_PER_USER {
        return Ok(());
    }
    let detail = format!(
        "there are {all} services, {own} of them {owner}'s; the limits are {MAX_SERVICES} and {MAX_SERVICES_PER_USER}"
    );
    Err(Rejection::new(Code::Limit, detail))
}

/// A name is a segment of a URL, and must not be mistaken for a job on the command line.
fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'))
        && name.split('_').next() != Some("last")
}

fn check_fields(name: &str, template: &SubmitJob, settings: &ServiceSettings, level: u16) -> Result<(), Rejection> {
    let (SubmitJob { spec, body, .. }, mut errors) = (template, Vec::new());
    if !is_valid_name(name) {
        errors.push(format!(
            "a service's name must be 1 to {MAX_NAME_BYTES} of a-z 0-9 . _ -, start with a letter, and not be last or last_*"
        ));
    }
    if body.ready.is_empty() {
        errors.push("a service needs a readiness probe, such as --ready /health".to_owned());
    }
    let ranges: [(&str, u64, u64, u64); 5] = [
        ("min_instances", settings.min_instances.into(), 0, settings.max_instances.into()),
        ("max_instances", settings.max_instances.into(), 1, MAX_INSTANCES.into()),
        ("concurrency", settings.concurrency.into(), 1, u32::MAX.into()),
        ("idle_ms", settings.idle_ms, MIN_IDLE_MS, MAX_LIMIT_MS),
        ("keep_warm_ms", settings.keep_warm_ms, MIN_IDLE_MS, MAX_LIMIT_MS),
    ];
    for (field, value, min, max) in ranges.into_iter().filter(|(_, value, min, max)| !(min..=max).contains(&value)) {
        errors.push(format!("{field} is {value}, must be {min} to {max}"));
    }
    let is_of_input = |after: &After| {
        let names_source = |input: &JobInput| input.awaited() == after.job;
        level >= 6
            && (after.kind == AfterKind::Ok || after.kind.accepts_failure())
            && body.inputs.iter().any(names_source)
    };
    let unsupported = [
        (spec.array().is_some(), "be an array"),
        (!spec.after().iter().all(is_of_input), "have dependencies"),
        (template.hold, "start on hold"),
        (spec.begin_wall_ms() != 0 || spec.deadline_wall_ms() != 0, "have a begin time or a deadline"),
        (spec.federation_policy().is_some(), "run in other clusters"),
        (body.terminal || body.input, "have a terminal or standard input"),
    ];
    errors.extend(unsupported.iter().filter(|(is_set, _)| *is_set).map(|(_, what)| format!("a service cannot {what}")));
    if errors.is_empty() { Ok(()) } else { Err(Rejection::new(Code::InvalidSpec, errors.join("; "))) }
}
