//! Services and their tokens. Requests to a service itself go to the proxy's listener.

use api_model::request::site_defaults::explicit_options;
use api_model::request::{JobRequest, ServiceOptions};
use api_model::view;
use axum::http::Method;
use axum::response::NoContent;
use proto::{reason, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::jobs::inputs;
use super::jobs::submission::{as_sent, is_request_field, job_spec};
use super::params::MAX_DURATION_MS;
use crate::extract::{Context, JsonBody, Params};
use crate::openapi::Operation;
use crate::problem::Problem;
use crate::response::{Created, Json};
use crate::rpc::{RpcClient, call};

#[derive(Deserialize, JsonSchema)]
pub(super) struct ServicePath {
    #[schemars(length(min = 1, max = 63), pattern("^[a-z][a-z0-9._-]*$"))]
    name: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Services {
    services: Vec<view::Service>,
}

/// An empty name selects all services.
async fn select(rpc: &RpcClient, name: &str) -> Result<Vec<view::Service>, Problem> {
    let request = v1::ListServicesRequest { name: name.to_owned(), ..Default::default() };
    let reply = rpc.read(call!(services, list_services, request)).await.map_err(with_advice)?;
    Ok(reply.services.iter().map(view::Service::new).collect())
}

fn with_advice(problem: Problem) -> Problem {
    match problem.reason == reason::NOT_FOUND.name {
        true => problem.with_advice("GET /v1/services lists the services and their tokens"),
        false => problem,
    }
}

pub(super) async fn list(cx: Context) -> Result<Json<Services>, Problem> {
    Ok(Json(Services { services: select(&cx.rpc, "").await? }))
}

pub(super) async fn show(
    cx: Context,
    Params(ServicePath { name }): Params<ServicePath>,
) -> Result<Json<view::Service>, Problem> {
    select(&cx.rpc, &name).await?.pop().map(Json).ok_or_else(|| Problem::missing("name", "there is no such service"))
}

/// A service's next generation. Omitted fields take their defaults, not their previous values.
#[derive(Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(super) struct Deployment {
    /// What each instance runs. It must set ready.
    job: JobRequest,
    #[serde(flatten)]
    options: ServiceOptions,
}

/// The service after a deployment.
#[derive(Serialize, JsonSchema)]
pub(super) struct Deployed {
    #[serde(flatten)]
    service: view::Service,
    /// Why an instance could not run even if all nodes were idle; null if it could.
    infeasible: Option<String>,
}

pub(super) async fn deploy(
    cx: Context,
    Params(ServicePath { name }): Params<ServicePath>,
    JsonBody(Deployment { job, options }, raw): JsonBody<Deployment>,
) -> Result<Created<Deployed>, Problem> {
    let sent = &raw.json["job"];
    let mut job = job_spec(&cx.rpc, job, &sent.to_string()).await.map_err(nest_job_fields)?;
    job.explicit_options = explicit_options(&|field| sent.get(field).is_some());
    let request_id = cx.request_id()?;
    inputs::pin(&cx, &mut job, &request_id).await?;
    let spec = Some(options.into_spec(name, job));
    let request = v1::DeployServiceRequest { request_id, user: cx.user.clone(), spec, starts_now: false };
    let reply = cx.rpc.change(call!(services, deploy_service, request)).await;
    let v1::DeployServiceReply { service, infeasible, .. } =
        reply.map_err(|problem| nest_job_fields(as_sent(problem, sent)).with_fields_of(&raw.json))?;
    let service = view::Service::new(&service.unwrap_or_default());
    let (is_new, infeasible) = (service.generation == 1, (!infeasible.is_empty()).then_some(infeasible));
    Ok(Created { is_new, location: None, body: Deployed { service, infeasible } })
}

pub(super) async fn roll_back(
    cx: Context,
    Params(ServicePath { name }): Params<ServicePath>,
) -> Result<Json<view::Service>, Problem> {
    let request = v1::RollbackServiceRequest { request_id: cx.request_id()?, user: cx.user.clone(), name };
    let reply = cx.rpc.change(call!(services, rollback_service, request)).await.map_err(with_advice)?;
    Ok(Json(view::Service::new(&reply.service.unwrap_or_default())))
}

/// `name` stays, since it is the service's.
fn nest_job_fields(mut problem: Problem) -> Problem {
    for (field, _) in &mut problem.fields {
        if field != "name" && field.split(['.', '[']).next().is_some_and(is_request_field) {
            field.insert_str(0, "job.");
        }
    }
    problem
}

pub(super) async fn remove(
    cx: Context,
    Params(ServicePath { name }): Params<ServicePath>,
) -> Result<NoContent, Problem> {
    let request = v1::RemoveServiceRequest { request_id: cx.request_id()?, user: cx.user.clone(), name };
    cx.rpc.change(call!(services, remove_service, request)).await.map(|_| NoContent).map_err(with_advice)
}

/// The caller generates the token, so that the request can be repeated.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewServiceToken {
    /// By default, a generated name.
    #[serde(default)]
    name: String,
    /// The SHA-256 of the token, which is ares-s- followed by at least 32 random hex digits.
    #[schemars(pattern("^[0-9a-fA-F]{64}$"))]
    sha256: String,
    #[schemars(range(min = 1, max = MAX_DURATION_MS))]
    ttl_ms: u64,
}

pub(super) async fn create_token(
    cx: Context,
    Params(ServicePath { name: service }): Params<ServicePath>,
    JsonBody(NewServiceToken { name, sha256, ttl_ms }, _): JsonBody<NewServiceToken>,
) -> Result<Json<view::ServiceToken>, Problem> {
    let hash = <[u8; 32] as hex::FromHex>::from_hex(&sha256);
    let secret_hash = hash.map_err(|_| Problem::invalid_field("sha256", "expected 64 hex digits"))?.to_vec().into();
    let (request_id, user) = (cx.request_id()?, cx.user.clone());
    let request = v1::CreateServiceTokenRequest { request_id, user, service, name, secret_hash, ttl_ms };
    let reply = cx.rpc.change(call!(services, create_service_token, request)).await.map_err(with_advice)?;
    Ok(Json(view::ServiceToken::new(&reply.token.unwrap_or_default())))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct TokenPath {
    /// The service's name.
    name: String,
    /// The token's name.
    token: String,
}

pub(super) async fn revoke_token(
    cx: Context,
    Params(TokenPath { name: service, token: name }): Params<TokenPath>,
) -> Result<NoContent, Problem> {
    let request = v1::RevokeServiceTokenRequest { request_id: cx.request_id()?, user: cx.user.clone(), service, name };
    cx.rpc.change(call!(services, revoke_service_token, request)).await.map(|_| NoContent).map_err(with_advice)
}

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/services", "listServices", list).summary("List services by name"),
        Operation::new(Method::GET, "/v1/services/{name}", "showService", show)
            .summary("Get a service with its instances"),
        Operation::new(Method::PUT, "/v1/services/{name}", "deployService", deploy)
            .summary("Create a service, or roll out its next generation")
            .idempotent(),
        Operation::new(Method::POST, "/v1/services/{name}/rollback", "rollBackService", roll_back)
            .summary("Deploy a service's previous working generation again")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/services/{name}", "removeService", remove)
            .summary("Delete a service, cancel its instances and revoke its tokens")
            .idempotent(),
        Operation::new(Method::POST, "/v1/services/{name}/tokens", "createServiceToken", create_token)
            .summary("Register a bearer token that can only call this service")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/services/{name}/tokens/{token}", "revokeServiceToken", revoke_token)
            .summary("Revoke a service's token")
            .idempotent(),
    ]
}
