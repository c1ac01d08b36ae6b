//! Jobs over HTTP: submitted, listed, shown, waited for and steered.

use std::time::{Duration, Instant};

use proto::json::{Clock, Ran};
use proto::v1;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::header::LOCATION;
use tonic::codegen::http::{HeaderValue, Response, StatusCode};

use crate::asked::Asked;
use crate::calls::Calls;
use crate::events::place;
use crate::layer::Common;
use crate::problem::Problem;
use crate::submission::{as_sent, job_spec};
use crate::times::unix_ms;
use crate::{answer, ids};

/// The states of jobs that have ended.
pub(crate) const OUTCOMES: [&str; 5] = ["SUCCEEDED", "FAILED", "CANCELLED", "TIMED_OUT", "SKIPPED"];
/// How long a list goes on to further pages while none of their jobs is chosen.
const LOOKS: Duration = Duration::from_secs(2);
/// The first page of a list by falling ids.
const NEWEST: &str = "newest-first";
/// Time between two tries to follow a job whose replica lost touch with its group.
const AGAIN: Duration = Duration::from_millis(100);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct List {
    ended: bool,
    limit: u32,
    page: String,
    order: String,
    user: Option<String>,
    tenant: Option<String>,
    name: Option<String>,
    state: Vec<String>,
    label: Vec<String>,
    since: Option<String>,
    until: Option<String>,
    jobs: Option<String>,
    mine: bool,
    whole: bool,
}

impl List {
    fn filter(&self, caller: &str) -> Result<v1::JobFilter, Problem> {
        let (since, until) = (unix_ms("since", self.since.as_deref())?, unix_ms("until", self.until.as_deref())?);
        if let (true, Some(user)) = (self.mine, &self.user) {
            return Err(Problem::of_field("user", format!("{user:?} beside mine; name either")));
        }
        let caller = if caller.is_empty() { "anonymous" } else { caller };
        let is_of_ended = self.state.is_empty() && (since > 0 || until > 0);
        let one = |wanted: &Option<String>| wanted.iter().cloned().collect();
        Ok(v1::JobFilter {
            users: if self.mine { vec![caller.to_owned()] } else { one(&self.user) },
            tenants: one(&self.tenant),
            names: one(&self.name),
            states: if is_of_ended { OUTCOMES.map(str::to_owned).to_vec() } else { self.state.clone() },
            labels: self.label.clone(),
            since_unix_ms: since,
            until_unix_ms: until,
            whole: self.whole,
            ids: self.jobs.as_deref().map(ids::parse).transpose()?.unwrap_or_default(),
            ..Default::default()
        })
    }
}

pub(crate) async fn list(asked: &Asked) -> Result<Response<Body>, Problem> {
    let (list, began): (List, Instant) = (asked.parameters()?, Instant::now());
    let (mut page, filter) = (list.page.clone(), list.filter(&asked.user)?);
    if page.is_empty() && list.order != "queue" {
        NEWEST.clone_into(&mut page);
    }
    let ended = list.ended || filter.states.iter().any(|state| OUTCOMES.contains(&state.as_str()));
    let reply = loop {
        let filter = Some(filter.clone());
        let request = v1::ListJobsRequest { ended, limit: list.limit, page, filter, ..Default::default() };
        let call = |calls: Calls| {
            let request = request.clone();
            async move { calls.jobs().list_jobs(request).await }
        };
        let reply = asked.calls.read(call).await?;
        if !reply.jobs.is_empty() || reply.next_page.is_empty() || began.elapsed() > LOOKS {
            break reply;
        }
        page = reply.next_page;
    };
    let clock = if reply.jobs.iter().any(|job| job.result.is_none()) { clock(&asked.calls).await } else { None };
    let document = json!({
        "jobs": reply.jobs.iter().map(|job| shown(job, clock)).collect::<Vec<_>>(),
        "next_page": Some(reply.next_page).filter(|page| !page.is_empty()),
        "revision": reply.revision,
        "live": reply.live,
    });
    Ok(answer::json(StatusCode::OK, &document))
}

/// Relates the cluster's clock to wall time, for attempts that have not ended.
async fn clock(calls: &Calls) -> Option<Clock> {
    let call = |calls: Calls| async move { calls.cluster().status(v1::StatusRequest {}).await };
    Clock::of(&calls.read(call).await.ok()?)
}

fn shown(job: &v1::Job, clock: Option<Clock>) -> Value {
    let ran = match (&job.result, clock) {
        (None, Some(clock)) => clock.ran(job),
        _ => Ran::of_ended(job),
    };
    proto::json::job_that_ran(job, ran)
}

#[derive(Debug, Deserialize)]
struct One {
    id: u64,
    #[serde(default)]
    wait_ms: u64,
}

pub(crate) async fn show(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let One { id, wait_ms } = asked.parameters()?;
    let job = match wait_ms {
        0 => found(&asked.calls, id).await?,
        _ => {
            let _place = place(common)?;
            ended(&asked.calls, id, Instant::now() + Duration::from_millis(wait_ms)).await?
        }
    };
    Ok(told(&asked.calls, &job).await)
}

pub(crate) async fn told(calls: &Calls, job: &v1::Job) -> Response<Body> {
    let clock = if job.result.is_none() { clock(calls).await } else { None };
    answer::json(StatusCode::OK, &shown(job, clock))
}

pub(crate) async fn found(calls: &Calls, id: u64) -> Result<v1::Job, Problem> {
    let request = v1::GetJobRequest { job_id: id, ..Default::default() };
    calls.read(|calls| async move { calls.jobs().get_job(request).await }).await
}

/// The job once it has ended, or as it is at that time.
async fn ended(calls: &Calls, id: u64, until: Instant) -> Result<v1::Job, Problem> {
    let request = v1::WatchJobRequest { job_id: id, output: false };
    while Instant::now() < until {
        let mut updates = calls.read(|calls| async move { calls.jobs().watch_job(request).await }).await?;
        loop {
            match tokio::time::timeout_at(until.into(), updates.message()).await {
                Ok(Ok(Some(job))) if job.result.is_some() => return Ok(job),
                Ok(Ok(Some(_))) => {}
                // This replica has lost touch with its group, or stops.
                Ok(Ok(None) | Err(_)) => break,
                Err(_) => return found(calls, id).await,
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
    found(calls, id).await
}

pub(crate) async fn why(asked: &Asked) -> Result<Response<Body>, Problem> {
    let One { id, .. } = asked.parameters()?;
    Ok(answer::json(StatusCode::OK, &proto::json::why(&reason_of(&asked.calls, id).await?)))
}

async fn reason_of(calls: &Calls, id: u64) -> Result<v1::Why, Problem> {
    let request = v1::WhyJobRequest { job_id: id, ..Default::default() };
    calls.read(|calls| async move { calls.jobs().why_job(request).await }).await
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Submit {
    why: bool,
}

pub(crate) async fn submit(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Submit { why } = asked.parameters()?;
    let request = request_of(asked).await?;
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.jobs().submit_job(request).await }
    };
    let mut reply = asked.calls.change(call).await.map_err(|problem| as_sent(problem, &asked.body))?;
    // A caller that lost the first answer follows its job from this revision, and the job may have ended by now.
    if reply.replayed
        && let Ok(job) = found(&asked.calls, reply.job_id).await
    {
        reply.revision = job.create_revision.clamp(1, reply.revision);
    }
    // The job is submitted, even if this call fails.
    let why = if why { reason_of(&asked.calls, reply.job_id).await.ok() } else { None };
    let directory = request.job.and_then(|job| job.body).unwrap_or_default().cwd;
    let status = if reply.replayed { StatusCode::OK } else { StatusCode::CREATED };
    let document = proto::json::submitted(&reply, &request.request_id, &directory, why.as_ref());
    let mut answer = answer::json(status, &document);
    if let Ok(location) = HeaderValue::from_str(&format!("/v1/jobs/{}", reply.job_id)) {
        answer.headers_mut().insert(LOCATION, location);
    }
    Ok(answer)
}

pub(crate) async fn preview(asked: &Asked) -> Result<Response<Body>, Problem> {
    let request = request_of(asked).await?;
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.jobs().preview_job(request).await }
    };
    let why = asked.calls.read(call).await.map_err(|problem| as_sent(problem, &asked.body))?;
    Ok(answer::json(StatusCode::OK, &proto::json::why(&why)))
}

/// The submission that the request's body describes.
async fn request_of(asked: &Asked) -> Result<v1::SubmitJobRequest, Problem> {
    let mut job = job_spec(&asked.calls, asked.body()?, &asked.text).await?;
    let header = |name: &str| asked.headers.get(name).and_then(|value| value.to_str().ok());
    let mut traced = proto::trace::variables(header("traceparent"), header("tracestate"));
    let status = |calls: Calls| async move { calls.cluster().status(v1::StatusRequest {}).await };
    // Below level 2 a repetition from another span would be another request.
    if !traced.is_empty() && asked.calls.read(status).await?.level < 2 {
        traced.clear();
    }
    proto::trace::pass_on(traced, &mut job);
    Ok(v1::SubmitJobRequest { request_id: asked.request_id()?, job: Some(Box::new(job)), user: asked.user.clone() })
}

/// What can be done to a job that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Steer {
    Cancel,
    Hold,
    Release,
    Requeue,
}

pub(crate) async fn steer(asked: &Asked, how: Steer) -> Result<Response<Body>, Problem> {
    let One { id: job_id, .. } = asked.parameters()?;
    let (request_id, user) = (asked.request_id()?, asked.user.clone());
    let request = v1::SteerJobRequest { request_id, job_id, user };
    let call = |calls: Calls| {
        let request = request.clone();
        async move {
            let mut jobs = calls.jobs();
            match how {
                Steer::Cancel => {
                    let v1::SteerJobRequest { request_id, job_id, user } = request;
                    let cancelled = jobs.cancel_job(v1::CancelJobRequest { request_id, job_id, user }).await;
                    cancelled.map(|answer| answer.map(|_| ()))
                }
                Steer::Hold => jobs.hold_job(request).await.map(|answer| answer.map(|_| ())),
                Steer::Release => jobs.release_job(request).await.map(|answer| answer.map(|_| ())),
                Steer::Requeue => jobs.requeue_job(request).await.map(|answer| answer.map(|_| ())),
            }
        }
    };
    asked.calls.change(call).await?;
    Ok(answer::done())
}
