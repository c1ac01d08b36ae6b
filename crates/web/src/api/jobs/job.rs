//! Jobs: submit, list, show, wait for, cancel, hold, release and requeue.

use std::time::{Duration, Instant};

use api_model::request::site_defaults::explicit_options;
use api_model::request::{JobRequest, pins};
use api_model::view::{self, Clock, Ran, non_empty};
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use vocabulary::JobState;

use super::filter::FilterParams;
use super::submission::{as_sent, job_spec};
use super::{fetch, inputs};
use crate::api::params::{JobPath, MAX_JOB_ID, MAX_PAGE_SIZE};
use crate::extract::{Context, JsonBody, Params, RawBody};
use crate::problem::Problem;
use crate::response::{Created, Json};
use crate::rpc::{RpcClient, call};

/// How long a listing scans further pages without a match.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial page token for descending ID order.
pub(crate) const NEWEST_FIRST_PAGE: &str = "newest-first";
/// Time between two tries to follow a job whose replica lost touch with its group.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ListParams {
    /// Include finished jobs.
    ended: bool,
    /// Maximum number of results.
    #[schemars(range(min = 1, max = MAX_PAGE_SIZE))]
    limit: u32,
    /// The next_page value from the previous response.
    #[schemars(length(max = 1_024))]
    page: String,
    /// newest (default): by descending ID, then older history. Paging returns every job that matches throughout, and
    /// repeats one only if it is archived in the meantime. queue: running jobs, then waiting jobs in queue order, then
    /// finished jobs. Paging can miss or repeat a job that moves in the meantime.
    #[schemars(extend("enum" = ["newest", "queue"]))]
    order: String,
    #[serde(flatten)]
    by: FilterParams,
    /// List arrays without their tasks.
    whole: bool,
}

/// A page of jobs in the requested order.
#[derive(Serialize, JsonSchema)]
pub(super) struct Jobs {
    jobs: Vec<view::Job>,
    /// Pass this as page to get the next page; null on the last page.
    next_page: Option<String>,
    revision: u64,
    /// Number of unfinished jobs in the whole cluster.
    live: u64,
}

pub(super) async fn list(cx: Context, Params(params): Params<ListParams>) -> Result<Json<Jobs>, Problem> {
    let began = Instant::now();
    let mut page = params.page.clone();
    let filter = v1::JobFilter { whole: params.whole, ..params.by.filter(&cx.user)? };
    if page.is_empty() && params.order != "queue" {
        NEWEST_FIRST_PAGE.clone_into(&mut page);
    }
    let ended = params.ended || filter.states.iter().any(|state| JobState::parse(state).has_ended());
    let reply = loop {
        let filter = Some(filter.clone());
        let request = v1::ListJobsRequest { ended, limit: params.limit, page, filter, ..Default::default() };
        let reply = cx.rpc.read(call!(jobs, list_jobs, request)).await?;
        if !reply.jobs.is_empty() || reply.next_page.is_empty() || began.elapsed() > SCAN_TIMEOUT {
            break reply;
        }
        page = reply.next_page;
    };
    let clock = if reply.jobs.iter().any(|job| job.result.is_none()) { clock(&cx.rpc).await } else { None };
    let jobs = reply.jobs.iter().map(|job| timed_view(job, clock)).collect();
    Ok(Json(Jobs { jobs, next_page: non_empty(&reply.next_page), revision: reply.revision, live: reply.live }))
}

/// Relates the cluster's clock to wall time, for attempts that have not ended.
async fn clock(rpc: &RpcClient) -> Option<Clock> {
    rpc.status().await.ok().as_ref().map(Clock::of)
}

fn timed_view(job: &v1::Job, clock: Option<Clock>) -> view::Job {
    let ran = match (&job.result, clock) {
        (None, Some(clock)) => clock.ran(job),
        _ => Ran::of_ended(job),
    };
    view::Job::with_run_time(job, ran)
}

pub(super) async fn to_view(rpc: &RpcClient, job: &v1::Job) -> view::Job {
    let clock = if job.result.is_none() { clock(rpc).await } else { None };
    timed_view(job, clock)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ShowParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// Wait up to this long for the job to end before responding.
    #[schemars(range(max = 600_000))]
    wait_ms: u64,
}

pub(super) async fn show(
    cx: Context,
    Params(ShowParams { id, wait_ms }): Params<ShowParams>,
) -> Result<Json<view::Job>, Problem> {
    let job = match wait_ms {
        0 => fetch::job(&cx.rpc, id).await?,
        _ => {
            let _permit = cx.state.stream_permit()?;
            wait_for_end(&cx.rpc, id, Instant::now() + Duration::from_millis(wait_ms)).await?
        }
    };
    Ok(Json(to_view(&cx.rpc, &job).await))
}

/// Returns the job when it ends, or its current state at `until`.
async fn wait_for_end(rpc: &RpcClient, id: u64, until: Instant) -> Result<v1::Job, Problem> {
    let request = v1::WatchJobRequest::of_sweep(id);
    while Instant::now() < until {
        let mut updates = rpc.read(|rpc| async move { rpc.jobs().watch_job(request).await }).await?;
        loop {
            match tokio::time::timeout_at(until.into(), updates.message()).await {
                Ok(Ok(Some(job))) if job.result.is_some() => return Ok(job),
                Ok(Ok(Some(_))) => {}
                // This replica has lost touch with its group, or stops.
                Ok(Ok(None) | Err(_)) => break,
                Err(_) => return fetch::job(rpc, id).await,
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    fetch::job(rpc, id).await
}

pub(super) async fn why(cx: Context, Params(JobPath { id }): Params<JobPath>) -> Result<Json<view::Why>, Problem> {
    let mut why = view::Why::new(&explain(&cx.rpc, id).await?);
    let job = fetch::job(&cx.rpc, id).await?;
    if why.code.is_none() {
        why.ended = view::describe_end(&job);
    }
    let _permit = cx.state.stream_permit()?;
    Ok(Json(view::Why { diagnosis: crate::evidence::diagnose(&cx.rpc, &*cx.state.host, &job).await, ..why }))
}

pub(crate) async fn explain(rpc: &RpcClient, id: u64) -> Result<v1::Why, Problem> {
    let request = v1::WhyJobRequest { job_id: id, ..Default::default() };
    rpc.read(|rpc| async move { rpc.jobs().why_job(request).await }).await
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct SubmitParams {
    /// Also explain why the job is waiting.
    why: bool,
}

pub(super) async fn submit(
    cx: Context,
    Params(SubmitParams { why }): Params<SubmitParams>,
    JsonBody(job, raw): JsonBody<JobRequest>,
) -> Result<Created<view::Submitted>, Problem> {
    let mut request = submit_request(&cx, job, &raw).await?;
    inputs::pin(&cx, request.job.get_or_insert_default(), &request.request_id).await?;
    let mut reply =
        cx.rpc.change(call!(jobs, submit_job, request)).await.map_err(|problem| as_sent(problem, &raw.json))?;
    // A caller that lost the first answer follows its job from this revision, and the job may have ended by now.
    if reply.replayed
        && let Ok(job) = fetch::job(&cx.rpc, reply.job_id).await
    {
        reply.revision = job.create_revision.clamp(1, reply.revision);
    }
    // The job is submitted, even if this call fails.
    let why = if why { explain(&cx.rpc, reply.job_id).await.ok() } else { None };
    let directory = request.job.and_then(|job| job.body).unwrap_or_default().cwd;
    let body = view::Submitted::new(&reply, &request.request_id, &directory, why.as_ref());
    Ok(Created { is_new: !reply.replayed, location: Some(format!("/v1/jobs/{}", reply.job_id)), body })
}

pub(super) async fn preview(cx: Context, JsonBody(job, raw): JsonBody<JobRequest>) -> Result<Json<view::Why>, Problem> {
    let mut request = submit_request(&cx, job, &raw).await?;
    pins::drop_pending(request.job.get_or_insert_default());
    let why = cx.rpc.read(call!(jobs, preview_job, request)).await.map_err(|problem| as_sent(problem, &raw.json))?;
    Ok(Json(view::Why::new(&why)))
}

pub(super) async fn submit_request(
    cx: &Context,
    job: JobRequest,
    raw: &RawBody,
) -> Result<v1::SubmitJobRequest, Problem> {
    let mut job = job_spec(&cx.rpc, job, &raw.text).await?;
    job.explicit_options = explicit_options(&|field| raw.json.get(field).is_some());
    let header = |name: &str| cx.headers.get(name).and_then(|value| value.to_str().ok());
    let traced = proto::trace::variables(header("traceparent"), header("tracestate"));
    proto::trace::pass_on(traced, &mut job);
    Ok(v1::SubmitJobRequest { request_id: cx.request_id()?, job: Some(Box::new(job)), user: cx.user.clone() })
}

/// An action on an existing job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobAction {
    Cancel,
    Hold,
    Release,
    Requeue,
}

impl JobAction {
    pub(crate) async fn apply(self, rpc: &RpcClient, request: v1::SteerJobRequest) -> Result<(), Problem> {
        match self {
            Self::Cancel => {
                let v1::SteerJobRequest { request_id, job_id, user, reason, as_operator: _ } = request;
                let request = v1::CancelJobRequest { request_id, job_id, user, reason };
                rpc.change(call!(jobs, cancel_job, request)).await.map(drop)
            }
            Self::Hold => rpc.change(call!(jobs, hold_job, request)).await.map(drop),
            Self::Release => rpc.change(call!(jobs, release_job, request)).await.map(drop),
            Self::Requeue => rpc.change(call!(jobs, requeue_job, request)).await.map(drop),
        }
    }
}

/// The body is optional.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ActionReason {
    /// One line for the job's user. If an operator holds a job with a reason, only an operator can release it.
    #[schemars(length(min = 1, max = 256))]
    pub(super) reason: Option<String>,
}

pub(super) async fn act(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    action: JobAction,
    ActionReason { reason }: ActionReason,
) -> Result<NoContent, Problem> {
    let (request_id, reason) = (cx.request_id()?, reason.unwrap_or_default());
    let request = v1::SteerJobRequest { request_id, job_id: id, user: cx.user, reason, as_operator: false };
    action.apply(&cx.rpc, request).await.map(|()| NoContent)
}
