//! Samples of services.

use super::Golden;
use super::samples::{body, spec};
use crate::command::{Command, DeployService, ScaleAction, SubmitJob};
use crate::id::JobId;
use crate::record::*;

fn deployment() -> DeployService {
    let template = SubmitJob {
        tenant: "lab".into(),
        queue: "default".into(),
        gpu_types: vec!["h100".into()],
        spec: spec(),
        body: body(),
        hold: false,
        priority_class: "high".into(),
        request_digest: None,
        job_defaults: Vec::new(),
    };
    let settings = ServiceSettings {
        min_instances: 2,
        max_instances: 3,
        concurrency: 4,
        idle_ms: 300,
        keep_warm_ms: 70_000,
        allowed_tenant: "eval".into(),
        recreate: true,
    };
    DeployService { name: "qwen".into(), template, settings, starts_now: false }
}

pub(super) fn deploy() -> Command {
    Command::DeployService(Box::new(deployment()))
}

pub(super) fn scale() -> Command {
    let job = JobId(300);
    let mut actions = vec![ScaleAction::Start, ScaleAction::Stop(job), ScaleAction::Fail(job), ScaleAction::EndBackoff];
    actions.extend(DrainCause::ALL.map(|cause| ScaleAction::Drain(job, Some(cause))));
    actions.push(ScaleAction::SetIdle(job, true));
    Command::ScaleService { name: "qwen".into(), sequence: 70_000, actions }
}

pub(super) fn deploy_and_start() -> Command {
    Command::DeployService(Box::new(DeployService { starts_now: true, ..deployment() }))
}

pub(super) fn scale_at_level_5() -> Command {
    let actions = vec![
        ScaleAction::StartFallback,
        ScaleAction::EndFallbackBackoff,
        ScaleAction::SetLimit(JobId(300), Some(70_000)),
        ScaleAction::SetDelayed(JobId(300), true),
    ];
    Command::ScaleService { name: "qwen".into(), sequence: 70_000, actions }
}

pub(super) fn records(golden: &mut Golden) {
    let DeployService { name, template, settings, .. } = deployment();
    let instance = Instance { generation: 1, drain: Some(DrainCause::Silent), is_idle: true, ..Instance::default() };
    let job = Some(JobId(7));
    let failure =
        ServiceFailure { job, message: "m".into(), count: 8, at_startup: true, clock_ms: 9, retry_ms: Some(10) };
    let service = Service {
        owner: "ann".into(),
        template: template.into(),
        settings,
        generation: 2,
        sequence: 3,
        created_wall_ms: 4,
        deployed_wall_ms: 5,
        instances: [(JobId(300), instance)].into(),
        last_instance: Some(JobId(301)),
        failure: Some(failure),
        tokens: [("ci".into(), ServiceToken { secret: [9; 32], ends_ms: 11 })].into(),
        has_worked: false,
        previous: None,
        starts_now: false,
    };
    golden.record("service", &service);
    let Service { template, settings, failure, .. } = service.clone();
    let previous = Some(Box::new(PreviousGeneration { generation: 1, template, settings, failure }));
    golden.record("service.previous", &Service { has_worked: true, previous, starts_now: true, ..service });
    golden.record("instance.full_limit", &Instance { full_limit_ms: Some(70_000), is_delayed: true, ..instance });
    golden.record("job_extras.service", &JobExtras { service: Some(name.into()), ..JobExtras::default() });
}
