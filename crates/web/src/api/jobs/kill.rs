//! Cancelling without a grace period.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::job::ActionReason;
use super::tasks::{SomeTasks, parse_ranges};
use crate::api::params::JobPath;
use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

/// The result of a kill.
#[derive(Serialize, JsonSchema)]
pub(super) struct Killed {
    /// Why some of the cancelled processes keep their grace period; null if none does.
    warning: Option<String>,
}

pub(super) async fn job(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(ActionReason { reason }, _): JsonBody<ActionReason>,
) -> Result<Json<Killed>, Problem> {
    kill(cx, id, Vec::new(), reason).await
}

pub(super) async fn tasks(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(tasks, _): JsonBody<SomeTasks>,
) -> Result<Json<Killed>, Problem> {
    kill(cx, id, parse_ranges(&tasks.indexes)?, tasks.reason).await
}

async fn kill(
    cx: Context,
    job_id: u64,
    ranges: Vec<v1::IndexRange>,
    reason: Option<String>,
) -> Result<Json<Killed>, Problem> {
    let request = v1::KillJobRequest {
        request_id: cx.request_id()?,
        job_id,
        user: cx.user.clone(),
        ranges,
        reason: reason.unwrap_or_default(),
    };
    let v1::KillJobReply { warning } = cx.rpc.change(call!(jobs, kill_job, request)).await?;
    Ok(Json(Killed { warning: (!warning.is_empty()).then_some(warning) }))
}
