//! Deleting a job's files on all nodes.

use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use vocabulary::removal::EVERYTHING;

use crate::api::params::{JobPath, MAX_JOB_ID};
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

#[derive(Deserialize, JsonSchema)]
pub(super) struct FilePath {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// A file or directory, relative to the job's own directory. Slashes need no escaping.
    #[schemars(length(min = 1, max = 1_024))]
    path: String,
}

/// The result of a removal.
#[derive(Serialize, JsonSchema)]
pub(super) struct RemovedFiles {
    /// What is not deleted at once, and why.
    warnings: Vec<String>,
}

pub(super) async fn all(cx: Context, Params(JobPath { id }): Params<JobPath>) -> Result<Json<RemovedFiles>, Problem> {
    remove(cx, id, EVERYTHING.to_owned()).await
}

pub(super) async fn one(cx: Context, Params(file): Params<FilePath>) -> Result<Json<RemovedFiles>, Problem> {
    remove(cx, file.id, file.path).await
}

async fn remove(cx: Context, job_id: u64, path: String) -> Result<Json<RemovedFiles>, Problem> {
    let (request_id, user) = (cx.request_id()?, cx.user.clone());
    let request = v1::RemoveFilesRequest { request_id, job_id, user, ranges: Vec::new(), paths: vec![path] };
    Ok(Json(RemovedFiles { warnings: send(&cx.rpc, request).await? }))
}

/// Returns the warnings.
pub(crate) async fn send(rpc: &RpcClient, request: v1::RemoveFilesRequest) -> Result<Vec<String>, Problem> {
    Ok(rpc.change(call!(jobs, remove_files, request)).await?.warnings)
}
