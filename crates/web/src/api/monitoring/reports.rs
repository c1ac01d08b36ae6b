//! The reports of `ares report`.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::params::unix_ms;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct UsageParams {
    /// Comma-separated fields to group by: day, month, tenant, user, gpu-type. Defaults to tenant.
    #[schemars(length(max = 64))]
    by: String,
    /// The first UTC day: 2026-11, 2026-11-25 or a time on that day. Defaults to the last 30 days.
    #[schemars(length(max = 64))]
    since: Option<String>,
    /// The exclusive end, in the same formats. Defaults to now.
    #[schemars(length(max = 64))]
    until: Option<String>,
    /// Only this tenant and its subtenants.
    #[schemars(length(max = 64))]
    tenant: String,
    /// Only this user.
    #[schemars(length(max = 64))]
    user: String,
    /// Only GPUs of this type.
    #[schemars(length(max = 64))]
    gpu_type: String,
}

pub(super) async fn usage(
    cx: Context,
    Params(params): Params<UsageParams>,
) -> Result<Json<view::UsageReport>, Problem> {
    let since_unix_ms = unix_ms("since", params.since.as_deref())?;
    let until_unix_ms = unix_ms("until", params.until.as_deref())?;
    let UsageParams { by, tenant, user, gpu_type, .. } = params;
    // Also accept the spelling of the response's keys.
    let by = by.split(',').map(str::trim).filter(|word| !word.is_empty()).map(|word| word.replace('_', "-")).collect();
    let request =
        v1::GetUsageRequest { since_unix_ms, until_unix_ms, by, tenant, user, gpu_type, ..Default::default() };
    Ok(Json(view::UsageReport::new(&cx.rpc.read(call!(reports, get_usage, request)).await?)))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct IdleParams {
    /// Minimum time that a GPU has been idle. Defaults to 10 minutes.
    #[schemars(range(max = i64::MAX))]
    for_ms: Option<u64>,
    /// Only this tenant and its subtenants.
    #[schemars(length(max = 64))]
    tenant: String,
    /// Only this user.
    #[schemars(length(max = 64))]
    user: String,
}

pub(super) async fn idle(
    cx: Context,
    Params(IdleParams { for_ms, tenant, user }): Params<IdleParams>,
) -> Result<Json<view::IdleReport>, Problem> {
    let request = v1::GetIdleRequest { for_ms, tenant, user };
    Ok(Json(view::IdleReport::new(&cx.rpc.read(call!(reports, get_idle, request)).await?)))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ServiceParams {
    /// The first UTC day: 2026-11, 2026-11-25 or a time on that day. Defaults to the last 30 days.
    #[schemars(length(max = 64))]
    since: Option<String>,
    /// The exclusive end, in the same formats. Defaults to now.
    #[schemars(length(max = 64))]
    until: Option<String>,
    /// Only this tenant and its subtenants.
    #[schemars(length(max = 64))]
    tenant: String,
    /// Measure all tenants against this wait time, which must be valid for a promise.
    #[schemars(range(max = i64::MAX))]
    within_ms: u64,
}

pub(super) async fn service(
    cx: Context,
    Params(params): Params<ServiceParams>,
) -> Result<Json<view::ServiceReport>, Problem> {
    let since_unix_ms = unix_ms("since", params.since.as_deref())?;
    let until_unix_ms = unix_ms("until", params.until.as_deref())?;
    let ServiceParams { tenant, within_ms, .. } = params;
    let request = v1::GetServiceRequest { since_unix_ms, until_unix_ms, tenant, within_ms, ..Default::default() };
    Ok(Json(view::ServiceReport::new(&cx.rpc.read(call!(reports, get_service, request)).await?)))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct EfficiencyParams {
    /// The first day (UTC), such as 2026-11 or 2026-11-25; the last 30 days by default.
    #[schemars(length(max = 64))]
    since: Option<String>,
    /// The exclusive end, in the same forms; now by default.
    #[schemars(length(max = 64))]
    until: Option<String>,
}

pub(super) async fn efficiency(
    cx: Context,
    Params(params): Params<EfficiencyParams>,
) -> Result<Json<view::EfficiencyReport>, Problem> {
    let since_unix_ms = unix_ms("since", params.since.as_deref())?;
    let until_unix_ms = unix_ms("until", params.until.as_deref())?;
    let request = v1::GetEfficiencyRequest { since_unix_ms, until_unix_ms, ..Default::default() };
    Ok(Json(view::EfficiencyReport::new(&cx.rpc.read(call!(reports, get_efficiency, request)).await?)))
}

pub(super) async fn budget(cx: Context) -> Result<Json<view::BudgetReport>, Problem> {
    let reply = cx.rpc.read(call!(tenants, list_tenants, v1::ListTenantsRequest::default())).await?;
    Ok(Json(view::BudgetReport::new(&reply.tenants)))
}
