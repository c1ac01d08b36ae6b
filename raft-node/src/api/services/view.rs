//! A service as the API shows it.

use proto::v1;
use scheduling::Cache;
use statemachine::record::{Instance, Service};
use statemachine::services::{InstancePhase, ServicePhase};
use statemachine::{JobId, State};

use super::feasibility::checked_status;
use crate::api::jobs::view::unix_ms;
use crate::api::{Api, spec};
use crate::auth::authenticate::Person;

impl Api {
    /// The services that need somebody's attention.
    pub(in crate::api) fn failing_services<'a>(
        &self,
        state: &'a State,
    ) -> impl Iterator<Item = v1::ServiceGlance> + 'a {
        let mut cache = Cache::with(&self.tables);
        state.services.iter().filter_map(move |(name, service)| {
            let (status, deployment_failed) = checked_status(state, &mut cache, service);
            let mut phases = service.instances.iter().map(|(job, instance)| state.instance_phase(*job, instance));
            let has_unready = phases.any(|phase| phase == InstancePhase::Unready);
            if !deployment_failed && !has_unready && status.phase != ServicePhase::Failed {
                return None;
            }
            Some(v1::ServiceGlance { name: name.clone(), reason: status.reason })
        })
    }

    /// As for a job, other users see neither the body nor the labels, and nobody sees the values of variables.
    pub(super) fn service_view(
        &self,
        state: &State,
        reader: Option<&Person>,
        (name, service): (&str, &Service),
        with_body: bool,
    ) -> v1::Service {
        let Service { template, settings, .. } = service;
        let is_manager = reader.is_none_or(|reader| state.manages_service(service, reader.reader()));
        let body = (is_manager && with_body).then_some(&template.body);
        let mut job = v1::JobSpec {
            tenant: template.tenant.clone(),
            queue: template.queue.clone(),
            priority_class: template.priority_class.clone(),
            ..spec::fields(&template.spec, template.gpu_types.clone(), body)
        };
        if !is_manager {
            job.labels.clear();
        }
        let (status, deployment_failed) = checked_status(state, &mut Cache::with(&self.tables), service);
        v1::Service {
            spec: Some(v1::ServiceSpec {
                name: name.to_owned(),
                job: Some(job),
                min_instances: settings.min_instances,
                max_instances: settings.max_instances,
                concurrency: settings.concurrency,
                keep_warm_ms: settings.keep_warm_ms,
                idle_after_ms: settings.idle_ms,
                recreate: settings.recreate,
                allow_tenant: settings.allowed_tenant.clone(),
            }),
            user: service.owner.clone(),
            generation: service.generation,
            deployed_unix_ms: service.deployed_wall_ms,
            state: status.phase.name().to_owned(),
            reason: status.reason,
            url: self.proxy.url().map(|base| format!("{base}/{name}")).unwrap_or_default(),
            instances: service.instances.iter().map(|(job, it)| instance(state, *job, it)).collect(),
            last_job_id: service.last_instance.unwrap_or_default().0,
            waiting_job_id: status.waiting.unwrap_or_default().0,
            failure: service.failure.as_ref().map(|failure| v1::ServiceFailure {
                job_id: failure.job.unwrap_or_default().0,
                message: failure.message.clone(),
                count: failure.count,
                unix_ms: unix_ms(state, failure.clock_ms),
            }),
            has_worked: state.has_worked(service),
            deployment_failed,
            previous_generation: service.previous.as_ref().map_or(0, |previous| previous.generation),
            tokens: if is_manager { tokens(state, service) } else { Vec::new() },
        }
    }
}

fn instance(state: &State, job: JobId, instance: &Instance) -> v1::ServiceInstance {
    let part = state.lease_of(job).and_then(|token| state.leases.get(&token)?.value.parts.first());
    v1::ServiceInstance {
        job_id: job.0,
        generation: instance.generation,
        state: state.instance_phase(job, instance).name().to_owned(),
        node: part.map(|part| state.node_name(part.node).to_owned()).unwrap_or_default(),
    }
}

pub(super) fn tokens(state: &State, service: &Service) -> Vec<v1::ServiceToken> {
    let tokens = service.tokens.iter();
    tokens
        .map(|(name, it)| v1::ServiceToken { name: name.clone(), expires_unix_ms: unix_ms(state, it.ends_ms) })
        .collect()
}
