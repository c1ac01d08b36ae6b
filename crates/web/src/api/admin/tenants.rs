//! Tenants: list, set and delete.

use std::collections::HashMap;

use api_model::view;
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::policy::IdlePolicyChange;
use super::resource::{Changed, NamePath, Resource, accept_fields_of, store};
use crate::api::params::MAX_DURATION_MS;
use crate::extract::{Context, JsonBody, Nullable, Params};
use crate::problem::Problem;
use crate::response::{Created, Json};
use crate::rpc::{RpcClient, call};

/// Omitted fields are unchanged, or take their defaults in a new tenant.
#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(transform = accept_fields_of::<Changed<view::Tenant>>)]
pub(super) struct TenantChange {
    /// null makes it a top-level tenant.
    parent: Nullable<String>,
    /// Its share relative to its siblings.
    #[schemars(range(min = 1, max = 1_000_000))]
    weight: Option<u32>,
    /// GPUs by type.
    guaranteed: Option<HashMap<String, u32>>,
    /// Maximum GPUs by type.
    limit_by_type: Option<HashMap<String, u32>>,
    /// null means none.
    #[schemars(range(max = u32::MAX))]
    limit_gpus: Nullable<u64>,
    #[schemars(range(max = u32::MAX))]
    limit_cores: Nullable<u64>,
    limit_mem_mib: Nullable<u64>,
    /// GPU time per calendar month (UTC), including subtenants; null: no budget.
    #[schemars(range(max = 3_600_000_000_000_000u64))]
    budget_gpu_ms: Nullable<u64>,
    may_borrow: Option<bool>,
    /// Default time limit for jobs; 0 means none.
    #[schemars(range(max = MAX_DURATION_MS))]
    default_limit_ms: Option<u64>,
    /// 0 means none.
    #[schemars(range(max = MAX_DURATION_MS))]
    max_limit_ms: Option<u64>,
    /// Maximum number of waiting jobs, including subtenants; 0 means no limit.
    max_pending: Option<u64>,
    max_pending_per_user: Option<u64>,
    idle: Option<IdlePolicyChange>,
    default_priority_class: Nullable<String>,
    /// Users who may manage its jobs.
    owners: Option<Vec<String>>,
    /// Users who may submit to it, in a secure cluster; "*" admits all, and "@unlisted" those whom no tenant names.
    members: Option<Vec<String>>,
    /// Lets its listed members read each other's jobs, output and files, for jobs submitted from then on.
    members_read: Option<bool>,
    /// Users whose jobs belong to it if they name no tenant.
    default_for: Option<Vec<String>>,
    /// Maximum GPUs of each user, including subtenants; null means none.
    #[schemars(range(max = u32::MAX))]
    limit_gpus_per_user: Nullable<u64>,
    /// Maximum running jobs of each user, likewise.
    #[schemars(range(max = u32::MAX))]
    limit_jobs_per_user: Nullable<u64>,
    /// The time within which its jobs should start; null means no target.
    start_within_ms: Nullable<u64>,
    /// The share of its jobs that should, in parts per million.
    #[schemars(range(min = 1, max = 1_000_000))]
    start_share_ppm: Nullable<u32>,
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
            parent: change.parent.null_as_empty(),
            weight: change.weight,
            guaranteed: change.guaranteed.map(|counts| v1::TypeCounts { counts }),
            limit_by_type: change.limit_by_type.map(|counts| v1::TypeCounts { counts }),
            limit_gpus: change.limit_gpus.0.map(|value| v1::Bound { value }),
            limit_cores: change.limit_cores.0.map(|value| v1::Bound { value }),
            limit_mem_mib: change.limit_mem_mib.0.map(|value| v1::Bound { value }),
            budget_gpu_ms: change.budget_gpu_ms.0.map(|value| v1::Bound { value }),
            may_borrow: change.may_borrow,
            default_limit_ms: change.default_limit_ms,
            max_pending: change.max_pending,
            max_limit_ms: change.max_limit_ms,
            max_pending_per_user: change.max_pending_per_user,
            idle: change.idle.map(IdlePolicyChange::into_proto),
            default_priority_class: change.default_priority_class.null_as_empty(),
            owners: change.owners.map(|names| v1::Names { names }),
            members: change.members.map(|names| v1::Names { names }),
            members_read: change.members_read,
            direct_members: None,
            default_for: change.default_for.map(|names| v1::Names { names }),
            limit_gpus_per_user: change.limit_gpus_per_user.0.map(|value| v1::Bound { value }),
            limit_jobs_per_user: change.limit_jobs_per_user.0.map(|value| v1::Bound { value }),
            start_within_ms: change.start_within_ms.0.map(Option::unwrap_or_default),
            start_share_ppm: change.start_share_ppm.0.flatten(),
        };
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
