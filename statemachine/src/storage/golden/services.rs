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
    DeployService { name: "qwen".into(), template, settings }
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

pub(super) fn records(golden: &mut Golden) {
    let DeployService { name, template, settings } = deployment();
    let instance = Instance { generation: 1, drain: Some(DrainCause::Silent), is_idle: true };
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
    };
    golden.record("service", &service);
    golden.record("job_extras.service", &JobExtras { service: Some(name.into()), ..JobExtras::default() });
}
