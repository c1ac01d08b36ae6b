//! Tenants: list, set and delete.

use api_model::view;
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::policy::IdlePolicyChange;
use super::resource::{Changed, NamePath, Resource, accept_fields_of, store};
use super::settings::{add_fields_of, request_from};
use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::{Created, Json};
use crate::rpc::{RpcClient, call};

/// Omitted fields are unchanged, or take their defaults in a new tenant.
#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(transform = add_fields_of::<v1::SetTenantRequest>, transform = accept_fields_of::<Changed<view::Tenant>>)]
pub(super) struct TenantChange {
    idle: Option<IdlePolicyChange>,
    #[serde(flatten)]
    #[schemars(skip)]
    settings: Map<String, Value>,
}

impl Resource for view::Tenant {
    const SINGULAR: &str = "tenant";
    const PLURAL: &str = "tenants";
    type Change = TenantChange;
    type Reply = v1::SetTenantReply;

    fn name(&self) -> &str {
        &self.name
    }

    async fn list(rpc: &RpcClient) -> Result<Vec<Self>, Problem> {
        let reply = rpc.read(call!(tenants, list_tenants, v1::ListTenantsRequest::default())).await?;
        Ok(reply.tenants.iter().map(Self::new).collect())
    }

    async fn set(cx: &Context, name: String, change: TenantChange, create: bool) -> Result<Self::Reply, Problem> {
        let request = v1::SetTenantRequest {
            request_id: cx.request_id()?,
            name,
            create,
            idle: change.idle.map(IdlePolicyChange::into_proto),
            ..request_from(change.settings)?
        };
        cx.rpc.require_level_of(&request).await?;
        cx.rpc.change(call!(tenants, set_tenant, request)).await
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Tenants {
    tenants: Vec<view::Tenant>,
}

pub(super) async fn list(cx: Context) -> Result<Json<Tenants>, Problem> {
    Ok(Json(Tenants { tenants: view::Tenant::list(&cx.rpc).await? }))
}

pub(super) async fn put(
    cx: Context,
    path: Params<NamePath>,
    body: JsonBody<TenantChange>,
) -> Result<Created<Changed<view::Tenant>>, Problem> {
    let (Created { is_new, location, body }, reply) = store::<view::Tenant>(cx, path, body).await?;
    Ok(Created { is_new, location, body: Changed::new(body, reply.exceeding) })
}

pub(super) async fn delete(cx: Context, Params(NamePath { name }): Params<NamePath>) -> Result<NoContent, Problem> {
    let request = v1::RemoveTenantRequest { request_id: cx.request_id()?, name };
    cx.rpc.change(call!(tenants, remove_tenant, request)).await.map(|_| NoContent)
}
