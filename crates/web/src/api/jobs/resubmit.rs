//! Runs an ended job, or some tasks of an array, again as new jobs.

use api_model::request::Dependency;
use api_model::tasks::{intersection, join};
use bytes::Bytes;
use proto::named::id_of;
use proto::{error, reason, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use vocabulary::JobState;
use vocabulary::array::MAX_RANGES;

use super::submission::as_sent;
use super::{fetch, tasks};
use crate::api::params::{JobPath, MAX_DURATION_MS};
use crate::extract::{Context, JsonBody, Params};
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
        sent: &serde_json::Value,
    ) -> Result<Vec<v1::SubmitJobReply>, Problem> {
        let (job_id, parts) = self.parts(rpc, &fetch::job(rpc, id).await?).await?;
        let mut submitted: Vec<v1::SubmitJobReply> = Vec::new();
        for (nth, ranges) in parts.into_iter().enumerate() {
            // Derive the other arrays' request IDs, so that a retry is idempotent.
            let further = id_of(user, &format!("{}/{nth}", proto::request_text(&first_id)));
            let request = v1::ResubmitJobRequest {
                request_id: if nth == 0 { first_id.clone() } else { Bytes::copy_from_slice(further.as_bytes()) },
                job_id,
                user: user.to_owned(),
                ranges,
                limit_ms: self.limit_ms,
                mem_mib_per_rank: self.mem_mib_per_rank,
                after: self.after.iter().map(v1::After::from).collect(),
                afresh: self.afresh,
                resume: self.resume,
                job: None,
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

    /// The ID to resubmit, and each new job's indexes.
    async fn parts(&self, rpc: &RpcClient, job: &v1::Job) -> Result<(u64, Vec<Vec<v1::IndexRange>>), Problem> {
        let mut named = tasks::parse_ranges(&self.indexes)?;
        named.sort_unstable_by_key(|range| range.first);
        join(&mut named);
        if job.array.is_some() {
            return Ok((job.id, self.tasks(rpc, job.id, &named).await?));
        }
        if !self.indexes.is_empty() {
            return Err(Problem::invalid_field("indexes", format!("job {} is not an array", job.id)));
        }
        let Some(result) = &job.result else {
            let what = format!("job {} has not ended: it is {}", job.id, job.state);
            return Err(error::refusal(reason::CONFLICT, what).into());
        };
        Ok(match job.array_job_id {
            _ if !self.selects(JobState::parse(&result.outcome)) => (job.id, Vec::new()),
            0 => (job.id, vec![Vec::new()]),
            // A task that never started has no record of its own.
            array => (array, vec![vec![v1::IndexRange { first: job.array_index, last: job.array_index }]]),
        })
    }

    /// `named` is empty for all tasks.
    async fn tasks(
        &self,
        rpc: &RpcClient,
        array: u64,
        named: &[v1::IndexRange],
    ) -> Result<Vec<Vec<v1::IndexRange>>, Problem> {
        let outcomes: Vec<_> = JobState::OUTCOMES.into_iter().filter(|outcome| self.selects(*outcome)).collect();
        let ended = fetch::ended_tasks(rpc, array, &outcomes).await?;
        let chosen = if named.is_empty() { ended.ranges } else { intersection(named, &ended.ranges) };
        if chosen.len() > MAX_RANGES * MAX_ARRAYS || ended.more {
            let most = MAX_RANGES * MAX_ARRAYS;
            let what = format!("these tasks span more than {most} ranges: select fewer with indexes");
            return Err(error::refusal(reason::TOO_LARGE, what).into());
        }
        Ok(chosen.chunks(MAX_RANGES).map(<[_]>::to_vec).collect())
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Resubmitted {
    /// The new jobs: one array per 64 index ranges.
    submitted: Vec<u64>,
}

pub(super) async fn resubmit(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(options, raw): JsonBody<Resubmission>,
) -> Result<Created<Resubmitted>, Problem> {
    let submitted = options.submit(&cx.rpc, id, &cx.user, cx.request_id()?, &raw.json).await?;
    let is_new = submitted.iter().any(|reply| !reply.replayed);
    let submitted = submitted.iter().map(|reply| reply.job_id).collect();
    Ok(Created { is_new, location: None, body: Resubmitted { submitted } })
}
