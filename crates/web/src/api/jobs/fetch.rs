//! The reads of jobs that handlers, pages and diagnoses share.

use proto::v1;
use vocabulary::JobState;

use crate::problem::Problem;
use crate::rpc::{RpcClient, call};

pub(crate) async fn job(rpc: &RpcClient, id: u64) -> Result<v1::Job, Problem> {
    let request = v1::GetJobRequest { job_id: id, ..Default::default() };
    rpc.read(|rpc| async move { rpc.jobs().get_job(request).await }).await
}

pub(crate) async fn ended_tasks(
    rpc: &RpcClient,
    id: u64,
    outcomes: &[JobState<'_>],
) -> Result<v1::ListTasksReply, Problem> {
    let request = v1::ListTasksRequest { array_job_id: id, outcomes: JobState::names(outcomes), ..Default::default() };
    rpc.read(call!(jobs, list_tasks, request)).await
}
