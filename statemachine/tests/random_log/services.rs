//! Services in random logs. The other operations place, fail and cancel their instances.

use statemachine::command::ScaleAction;
use statemachine::record::{DrainCause, StoredUpload, Upload};
use statemachine::spec::{After, AfterKind, JobInput};
use statemachine::{Command, JobId, State};

use super::generators::tenant_name;
use super::pick;
use crate::world::services::deployment;

pub fn command(state: &State, what: u8, nth: u8) -> Command {
    let (name, token) = ("llm".to_owned(), (nth % 2).to_string());
    let Some(service) = state.service(&name).filter(|_| what > 0) else { return deploy(state, nth) };
    let job = pick(&Vec::from_iter(service.instances.keys().copied()), nth).unwrap_or(JobId(1));
    let actions = match what {
        1 if nth.is_multiple_of(2) && state.meta.level >= 5 => return Command::RollbackService { name },
        1 => return Command::RemoveService { name },
        2 => return Command::CreateServiceToken { service: name, name: token, secret: [nth; 32], lasts_ms: 9_000 },
        3 => return Command::RevokeServiceToken { service: name, name: token },
        4 if nth.is_multiple_of(2) && state.meta.level >= 5 => vec![
            ScaleAction::SetLimit(job, (!nth.is_multiple_of(3)).then_some(u64::from(nth) * 1_000)),
            ScaleAction::SetDelayed(job, nth.is_multiple_of(5)),
            ScaleAction::EndFallbackBackoff,
            ScaleAction::StartFallback,
        ],
        4 => vec![ScaleAction::Drain(job, pick(&DrainCause::ALL, nth))],
        5 => vec![ScaleAction::Stop(job), ScaleAction::Start],
        6 => vec![ScaleAction::Fail(job), ScaleAction::Start],
        _ => vec![ScaleAction::EndBackoff, ScaleAction::Start, ScaleAction::Start],
    };
    Command::ScaleService { name, sequence: service.sequence, actions }
}

fn deploy(state: &State, nth: u8) -> Command {
    let mut deploy = deployment(0, 2);
    if state.meta.level >= 7 {
        deploy.template.body.container.image = "debian".into();
    }
    let tenant = |nth| Some(tenant_name(nth)).filter(|name| state.index.tenant_by_name.contains_key(*name));
    deploy.template.tenant = tenant(nth % 3).unwrap_or("default").into();
    deploy.settings.allowed_tenant = tenant(nth % 5).unwrap_or_default().into();
    let stored = state.uploads.get(&StoredUpload::key("ada", &(nth % 2).to_string())).filter(|it| it.is_durable);
    deploy.template.body.upload = stored.map(|it| Upload { digest: it.digest.clone(), ..Upload::default() }.into());
    if let Some(job) = pick(&Vec::from_iter(state.jobs.iter().map(|(id, _)| *id)), nth).filter(|_| nth % 4 == 3) {
        deploy.template.body.inputs = vec![JobInput { job, path: "out".into(), ..Default::default() }];
        deploy.template.spec.terms.get_or_insert_default().after = vec![After { kind: AfterKind::Any, job }];
    }
    Command::DeployService(deploy.into())
}
