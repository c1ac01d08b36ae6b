//! The RPCs that deploy, roll back, list and remove services, and manage their tokens.

pub(super) mod feasibility;
mod view;

use futures::stream::BoxStream;
use proto::error::invalid_fields;
use proto::{error, reason, v1};
use scheduling::plan::Cache;
use statemachine::command::{Command, DeployService};
use statemachine::record::{Service, ServiceSettings};
use statemachine::{Cmd, JobId, State};
use tonic::{Request, Response, Status, Streaming};

use super::security::users::MAX_TOKEN_TTL_MS;
use super::{Api, requests};
use crate::api::jobs::submissions::join_warnings;
use crate::auth::authenticate::{AuthMethod, Person};
use crate::auth::rbac::explain_rejection;
use crate::leader::services::DemandReport;

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl v1::services_server::Services for Api {
    type TunnelStream = BoxStream<'static, Result<v1::ForwardChunk, Status>>;

    async fn deploy_service(&self, request: Request<v1::DeployServiceRequest>) -> Reply<v1::DeployServiceReply> {
        let (person, v1::DeployServiceRequest { request_id, user, spec, starts_now }) = requests::split_caller(request);
        let person = person.as_ref();
        let v1::ServiceSpec {
            name,
            job,
            min_instances,
            max_instances,
            concurrency,
            keep_warm_ms,
            idle_after_ms: idle_ms,
            recreate,
            allow_tenant: allowed_tenant,
        } = spec.unwrap_or_default();
        let is_unchanged =
            |state: &State| state.service(&name).is_some_and(|it| it.settings.allowed_tenant == allowed_tenant);
        if !allowed_tenant.is_empty() && !self.replica.with_state(is_unchanged) {
            refuse_job_pass(person, "open a service to a tenant")?;
        }
        let settings = ServiceSettings {
            min_instances,
            max_instances,
            concurrency,
            idle_ms,
            keep_warm_ms,
            allowed_tenant,
            recreate,
        };
        let template = self.new_job(&requests::user(person, &user)?, job.unwrap_or_default())?;
        let warning = self.submission_warning(person, template.spec.nice().into(), template.spec.lease_ttl_ms);
        let deploy = DeployService { name: name.clone(), template, settings, starts_now };
        let of_checks = self.commit_as(person, &request_id, &user, Command::DeployService(Box::new(deploy))).await?;
        let state = self.state_now();
        let service = find(&state, &name)?;
        let infeasible = feasibility::infeasible_instance(&state, &mut Cache::with(&self.tables), service);
        Ok(Response::new(v1::DeployServiceReply {
            service: Some(self.service_view(&state, person, (&name, service), true)),
            infeasible: infeasible.map(|reason| reason.to_string()).unwrap_or_default(),
            sends_mail: self.board.mailer.is_some(),
            warning: join_warnings(warning, of_checks),
        }))
    }

    async fn rollback_service(&self, request: Request<v1::RollbackServiceRequest>) -> Reply<v1::RollbackServiceReply> {
        let (person, v1::RollbackServiceRequest { request_id, user, name }) = requests::split_caller(request);
        self.commit_as(person.as_ref(), &request_id, &user, Command::RollbackService { name: name.clone() }).await?;
        let state = self.state_now();
        let service = self.service_view(&state, person.as_ref(), (&name, find(&state, &name)?), true);
        Ok(Response::new(v1::RollbackServiceReply { service: Some(service) }))
    }

    async fn list_services(&self, request: Request<v1::ListServicesRequest>) -> Reply<v1::ListServicesReply> {
        let (person, v1::ListServicesRequest { read, name }) = requests::split_caller(request);
        let (state, reader) = (self.read(read).await?, person.as_ref());
        let services = if name.is_empty() {
            state.services.iter().map(|(name, it)| self.service_view(&state, reader, (name, it), false)).collect()
        } else {
            vec![self.service_view(&state, reader, (&name, find(&state, &name)?), true)]
        };
        Ok(Response::new(v1::ListServicesReply { services }))
    }

    async fn remove_service(&self, request: Request<v1::RemoveServiceRequest>) -> Reply<v1::RemoveServiceReply> {
        let (person, v1::RemoveServiceRequest { request_id, user, name }) = requests::split_caller(request);
        self.commit_as(person.as_ref(), &request_id, &user, Command::RemoveService { name }).await?;
        Ok(Response::new(v1::RemoveServiceReply {}))
    }

    async fn create_service_token(
        &self,
        request: Request<v1::CreateServiceTokenRequest>,
    ) -> Reply<v1::CreateServiceTokenReply> {
        let (person, request) = requests::split_caller(request);
        let v1::CreateServiceTokenRequest { request_id, user, service, name, secret_hash, ttl_ms } = request;
        if person.is_none() {
            return Err(error::refusal(reason::CONFLICT, "this cluster is open: its services need no token"));
        }
        refuse_job_pass(person.as_ref(), "create tokens")?;
        let invalid = |field: &str, what: &str| invalid_fields(&[(field.to_owned(), what.to_owned())]);
        let secret: [u8; 32] =
            secret_hash.as_ref().try_into().map_err(|_| invalid("secret_hash", "must have 32 bytes"))?;
        if !(1..=MAX_TOKEN_TTL_MS).contains(&ttl_ms) {
            return Err(invalid("ttl_ms", "must be above zero and at most ten years"));
        }
        let name = if name.is_empty() { format!("token-{}", hex::encode(&secret[..4])) } else { name };
        let create =
            Command::CreateServiceToken { service: service.clone(), name: name.clone(), secret, lasts_ms: ttl_ms };
        self.commit_as(person.as_ref(), &request_id, &user, create).await?;
        let state = self.state_now();
        let token = view::tokens(&state, find(&state, &service)?).into_iter().find(|token| token.name == name);
        Ok(Response::new(v1::CreateServiceTokenReply { token }))
    }

    async fn revoke_service_token(
        &self,
        request: Request<v1::RevokeServiceTokenRequest>,
    ) -> Reply<v1::RevokeServiceTokenReply> {
        let (person, request) = requests::split_caller(request);
        let v1::RevokeServiceTokenRequest { request_id, user, service, name } = request;
        self.commit_as(person.as_ref(), &request_id, &user, Command::RevokeServiceToken { service, name }).await?;
        Ok(Response::new(v1::RevokeServiceTokenReply {}))
    }

    async fn tunnel(&self, request: Request<Streaming<v1::ForwardChunk>>) -> Reply<Self::TunnelStream> {
        self.connect_to_service(request).await
    }

    async fn report_demand(&self, request: Request<v1::ReportDemandRequest>) -> Reply<v1::ReportDemandReply> {
        self.record_demand(request.into_inner())?;
        Ok(Response::new(v1::ReportDemandReply {}))
    }
}

/// Access that a job grants would outlive its attempt, which may run code that its user does not trust.
fn refuse_job_pass(person: Option<&Person>, action: &str) -> Result<(), Status> {
    if matches!(person, Some(Person { by: AuthMethod::Job(..), .. })) {
        return Err(error::refusal(reason::ROLE_NEEDED, format!("a job's pass cannot {action}")));
    }
    Ok(())
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Service, Status> {
    state.service(name).ok_or_else(|| error::refusal(reason::NOT_FOUND, format!("there is no service {name:?}")))
}

impl Api {
    /// Commits a user's command, after the same checks as a submission. Returns their warning, which may be empty.
    async fn commit_as(
        &self,
        person: Option<&Person>,
        request_id: &[u8],
        stated_user: &str,
        body: Command,
    ) -> Result<String, Status> {
        let (id, actor) = (requests::request_id(request_id)?, requests::user(person, stated_user)?);
        let cmd = self.restricted(person, Cmd { request: Some(id), actor, body })?;
        let warning = self.check_before_proposing(person, &cmd).await?;
        self.committed(self.replica.propose(cmd).await).map_err(|refusal| explain_rejection(refusal, person))?;
        Ok(warning)
    }

    /// The service's status, with the planner's explanation if it waits for a queued instance.
    pub(crate) async fn why_service(
        &self,
        state: State,
        reader: Option<Person>,
        name: &str,
    ) -> Result<v1::Why, Status> {
        let (status, _) = feasibility::checked_status(&state, &mut Cache::with(&self.tables), find(&state, name)?);
        let why = match status.waiting {
            Some(job) => self.why(state, reader, job).await?,
            None => v1::Why::default(),
        };
        Ok(match why.code.is_empty() {
            true => v1::Why { code: status.phase.name().to_owned(), reason: status.reason, ..why },
            false => v1::Why { reason: format!("{}: {}", status.reason, why.reason), ..why },
        })
    }

    pub(crate) fn record_demand(&self, request: v1::ReportDemandRequest) -> Result<(), Status> {
        let v1::ReportDemandRequest { replica_id, applied_index, requests, active } = request;
        let active = active.into_iter().map(|(job, count)| (JobId(job), count)).collect();
        let report = DemandReport { applied_index, requests: requests.into_iter().collect(), active };
        self.context()?.report_demand(replica_id, report);
        Ok(())
    }
}
