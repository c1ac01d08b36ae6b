//! Runs an ended job, or some tasks of an array, again as new jobs.

use std::collections::BTreeSet;

use api_model::request::{Dependency, JobRequest};
use api_model::sweep::{Sweep, reruns};
use api_model::tasks::{intersection, union};
use bytes::Bytes;
use proto::named::id_of;
use proto::{error, reason, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use vocabulary::JobState;
use vocabulary::array::MAX_RANGES;

use super::submission::as_sent;
use super::{fetch, inputs, job, tasks};
use crate::api::params::{JobPath, MAX_DURATION_MS};
use crate::extract::{Context, JsonBody, Params, RawBody};
use crate::problem::Problem;
use crate::response::Created;
use crate::rpc::{RpcClient, call};

/// Most arrays that one request makes.
const MAX_ARRAYS: usize = 100;

/// What to resubmit; by default, everything that has ended. The new jobs keep the same resources and environment.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Resubmission {
    /// Only jobs that failed, timed out or were skipped.
    failed: bool,
    /// Only cancelled jobs. Combine with failed to select both.
    cancelled: bool,
    /// Only array tasks in these ranges, such as `[[3, 3], [8, 9]]`.
    #[schemars(length(min = 1))]
    indexes: Vec<[u32; 2]>,
    /// Overrides the original job's value.
    #[schemars(range(max = MAX_DURATION_MS))]
    limit_ms: Option<u64>,
    /// Overrides the original job's value.
    mem_mib_per_rank: Option<u64>,
    /// Jobs to wait for. Defaults to none.
    after: Vec<Dependency>,
    /// Ignore checkpoints. Otherwise unsuccessful jobs get their latest checkpoint in ARES_RESTORE_FROM.
    afresh: bool,
    /// Resume even if `after` gives the job other inputs, or if it succeeded and persists only by default. Refused if
    /// there is no checkpoint or persistent directory.
    resume: bool,
    /// A whole submission to run in place of the old job's, such as one with fixed code. Its array is ignored.
    job: Option<JobRequest>,
}

impl Resubmission {
    pub(crate) fn only_failed() -> Self {
        Self { failed: true, ..Self::default() }
    }

    /// `sent` is the request's body, in whose terms a refusal is worded.
    pub(crate) async fn submit(
        &self,
        rpc: &RpcClient,
        id: u64,
        user: &str,
        first_id: Bytes,
        new_job: Option<Box<v1::JobSpec>>,
        sent: &serde_json::Value,
    ) -> Result<Vec<v1::SubmitJobReply>, Problem> {
        // Derive the other arrays' request IDs, so that a retry is idempotent.
        let request_id = |nth: usize| match nth {
            0 => first_id.clone(),
            _ => Bytes::copy_from_slice(id_of(user, &format!("{}/{nth}", proto::request_text(&first_id))).as_bytes()),
        };
        let job = fetch::job(rpc, id).await?;
        let own_requests = (0..reruns(&job).len()).map(|nth| proto::request_text(&request_id(nth))).collect();
        let parts = self.parts(rpc, &job, &own_requests).await?;
        let mut submitted: Vec<v1::SubmitJobReply> = Vec::new();
        for (nth, (job_id, ranges)) in parts.into_iter().enumerate() {
            let request = v1::ResubmitJobRequest {
                request_id: request_id(nth),
                job_id,
                user: user.to_owned(),
                ranges,
                limit_ms: self.limit_ms,
                mem_mib_per_rank: self.mem_mib_per_rank,
                after: self.after.iter().map(v1::After::from).collect(),
                afresh: self.afresh,
                resume: self.resume,
                is_new_job: new_job.is_some(),
                job: new_job.clone(),
            };
            let reply = rpc.change(call!(jobs, resubmit_job, request)).await.map_err(|problem| {
                let mut problem = as_sent(problem, sent);
                if !submitted.is_empty() {
                    let ids: Vec<u64> = submitted.iter().map(|reply| reply.job_id).collect();
                    problem.detail = format!("{}; arrays {ids:?} were already submitted", problem.detail);
                }
                problem
            })?;
            submitted.push(reply);
        }
        Ok(submitted)
    }

    /// Whether jobs with this outcome are resubmitted.
    fn selects(&self, outcome: JobState) -> bool {
        match outcome {
            _ if !self.failed && !self.cancelled => true,
            JobState::Succeeded => false,
            JobState::Cancelled => self.cancelled,
            _ => self.failed,
        }
    }

    /// For each new job: the ID to resubmit, and for an array its indexes.
    async fn parts(
        &self,
        rpc: &RpcClient,
        job: &v1::Job,
        own_requests: &BTreeSet<String>,
    ) -> Result<Vec<(u64, Vec<v1::IndexRange>)>, Problem> {
        if job.array.is_some() {
            return self.parts_of_sweep(rpc, job, own_requests).await;
        }
        if !self.indexes.is_empty() {
            return Err(Problem::invalid_field("indexes", format!("job {} is not an array", job.id)));
        }
        let Some(result) = &job.result else {
            let what = format!("job {} has not ended: it is {}", job.id, job.state);
            return Err(error::refusal(reason::CONFLICT, what).into());
        };
        Ok(if self.selects(JobState::parse(&result.outcome)) { vec![(job.id, Vec::new())] } else { Vec::new() })
    }

    /// Chosen tasks go on from the job that stands for each. Without any choice, the array itself is repeated.
    async fn parts_of_sweep(
        &self,
        rpc: &RpcClient,
        array: &v1::Job,
        own_requests: &BTreeSet<String>,
    ) -> Result<Vec<(u64, Vec<v1::IndexRange>)>, Problem> {
        let named = union(tasks::parse_ranges(&self.indexes)?);
        let outcomes: Vec<_> = JobState::OUTCOMES.into_iter().filter(|outcome| self.selects(*outcome)).collect();
        let with_reruns = self.failed || self.cancelled || !named.is_empty();
        let outcomes = JobState::names(&outcomes);
        let request = v1::ListTasksRequest { array_job_id: array.id, outcomes, with_reruns, ..Default::default() };
        let ended = rpc.read(call!(jobs, list_tasks, request)).await?;
        let chosen = if named.is_empty() { ended.ranges } else { intersection(&named, &ended.ranges) };
        if chosen.len() > MAX_RANGES * MAX_ARRAYS || ended.more {
            let most = MAX_RANGES * MAX_ARRAYS;
            let what = format!("these tasks span more than {most} ranges: select fewer with indexes");
            return Err(error::refusal(reason::TOO_LARGE, what).into());
        }
        let sweep = if with_reruns { array.sweep.clone() } else { None };
        let mut parts = Vec::new();
        let sweep = Sweep::new(v1::Job { sweep, ..array.clone() });
        for part in sweep.parts_to_resubmit(&chosen, |rerun| own_requests.contains(&rerun.request_id)) {
            if part.is_lone_task {
                parts.push((part.job_id, Vec::new()));
            } else {
                parts.extend(part.indexes.chunks(MAX_RANGES).map(|ranges| (part.job_id, ranges.to_vec())));
            }
        }
        Ok(parts)
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Resubmitted {
    /// The new jobs: one array per 64 index ranges. A task that was requested by its own ID becomes an ordinary job.
    submitted: Vec<u64>,
}

pub(super) async fn resubmit(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(mut options, raw): JsonBody<Resubmission>,
) -> Result<Created<Resubmitted>, Problem> {
    let request_id = cx.request_id()?;
    let mut new_job = None;
    if let Some(job) = options.job.take() {
        new_job = job::submit_request(&cx, job, &job_of_body(&raw)?).await?.job;
        inputs::pin(&cx, new_job.get_or_insert_default(), &request_id).await?;
    }
    let submitted = options.submit(&cx.rpc, id, &cx.user, request_id, new_job, &raw.json).await?;
    let is_new = submitted.iter().any(|reply| !reply.replayed);
    let submitted = submitted.iter().map(|reply| reply.job_id).collect();
    Ok(Created { is_new, location: None, body: Resubmitted { submitted } })
}

/// The field `job`, as if it were the body of a submission.
fn job_of_body(body: &RawBody) -> Result<RawBody, Problem> {
    #[derive(Deserialize)]
    struct WithJob {
        job: Box<serde_json::value::RawValue>,
    }
    let WithJob { job } =
        serde_json::from_str(&body.text).map_err(|error| Problem::invalid_field("job", error.to_string()))?;
    Ok(RawBody { text: job.get().into(), json: body.json["job"].clone() })
}
