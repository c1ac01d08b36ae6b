//! The reads of jobs that handlers, pages and diagnoses share.

use api_model::reader::JobReader;
use axum::http::StatusCode;
use proto::v1;
use vocabulary::JobState;

use crate::problem::Problem;
use crate::rpc::{RpcClient, call};

/// An array comes with its reruns.
pub(crate) async fn job(rpc: &RpcClient, id: u64) -> Result<v1::Job, Problem> {
    let request = v1::GetJobRequest::of_sweep(id);
    rpc.read(|rpc| async move { rpc.jobs().get_job(request).await }).await
}

pub(crate) async fn ended_tasks(
    rpc: &RpcClient,
    id: u64,
    outcomes: &[JobState<'_>],
) -> Result<v1::ListTasksReply, Problem> {
    let outcomes = JobState::names(outcomes);
    let request = v1::ListTasksRequest { array_job_id: id, outcomes, with_reruns: true, ..Default::default() };
    rpc.read(call!(jobs, list_tasks, request)).await
}

impl JobReader for RpcClient {
    type Error = Problem;

    async fn job(&self, id: u64) -> Result<Option<v1::Job>, Problem> {
        match job(self, id).await {
            Err(problem) if problem.status == StatusCode::NOT_FOUND => Ok(None),
            job => job.map(Some),
        }
    }

    async fn page(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsReply, Problem> {
        self.read(call!(jobs, list_jobs, request)).await
    }
}
