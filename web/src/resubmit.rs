//! Runs a job again that has ended, or some tasks of an array, as new jobs.

use api_model::request::Dependency;
use bytes::Bytes;
use proto::named::id_of;
use proto::{error, reason, v1};
use serde::Deserialize;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::asked::Asked;
use crate::calls::Calls;
use crate::problem::Problem;
use crate::submission::as_sent;
use crate::{answer, jobs, tasks};

/// Most ranges of indexes in one array.
const RANGES: usize = 64;
/// Most arrays that one request makes.
const ARRAYS: usize = 100;

#[derive(Debug, Deserialize)]
struct Wanted {
    id: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Again {
    failed: bool,
    cancelled: bool,
    indexes: Vec<(u32, u32)>,
    limit_ms: Option<u64>,
    mem_mib_per_rank: Option<u64>,
    after: Vec<Dependency>,
    afresh: bool,
}

impl Again {
    /// Whether what ended so is to run again.
    fn means(&self, outcome: &str) -> bool {
        match outcome {
            _ if !self.failed && !self.cancelled => true,
            "SUCCEEDED" => false,
            "CANCELLED" => self.cancelled,
            _ => self.failed,
        }
    }

    /// The job to name to the cluster, and for each new job its indexes.
    async fn parts(&self, calls: &Calls, job: &v1::Job) -> Result<(u64, Vec<Vec<v1::IndexRange>>), Problem> {
        if let Some((first, last)) = self.indexes.iter().find(|(first, last)| first > last) {
            return Err(Problem::of_field("indexes", format!("[{first}, {last}]; the first is at most the last")));
        }
        if job.array.is_some() {
            return Ok((job.id, self.tasks(calls, job.id).await?));
        }
        if !self.indexes.is_empty() {
            return Err(Problem::of_field("indexes", format!("job {} is no array", job.id)));
        }
        let Some(result) = &job.result else {
            let what = format!("job {} has not ended: it is {}", job.id, job.state);
            return Err(error::refusal(reason::CONFLICT, what).into());
        };
        Ok(match job.array_job_id {
            _ if !self.means(&result.outcome) => (job.id, Vec::new()),
            0 => (job.id, vec![Vec::new()]),
            // A task that never started has no record of its own.
            array => (array, vec![vec![v1::IndexRange { first: job.array_index, last: job.array_index }]]),
        })
    }

    async fn tasks(&self, calls: &Calls, array: u64) -> Result<Vec<Vec<v1::IndexRange>>, Problem> {
        let outcomes = jobs::OUTCOMES.into_iter().filter(|outcome| self.means(outcome)).map(str::to_owned).collect();
        let ended = tasks::that_ended(calls, array, outcomes).await?;
        let chosen = if self.indexes.is_empty() { ended.ranges } else { among(&ended.ranges, self.indexes.clone()) };
        if chosen.len() > RANGES * ARRAYS || ended.more {
            let most = RANGES * ARRAYS;
            let what = format!("these tasks lie in more than {most} ranges: name a part of them in indexes");
            return Err(error::refusal(reason::TOO_LARGE, what).into());
        }
        Ok(chosen.chunks(RANGES).map(<[_]>::to_vec).collect())
    }
}

/// What rising ranges have in common with named ones, which may be in any order and overlap.
fn among(ranges: &[v1::IndexRange], mut named: Vec<(u32, u32)>) -> Vec<v1::IndexRange> {
    named.sort_unstable();
    named.dedup_by(|next, kept| {
        let joins = next.0 <= kept.1.saturating_add(1);
        if joins {
            kept.1 = kept.1.max(next.1);
        }
        joins
    });
    let common = |(first, last): (u32, u32)| {
        let met = ranges[ranges.partition_point(|range| range.last < first)..].iter();
        met.take_while(move |range| range.first <= last)
            .map(move |range| v1::IndexRange { first: range.first.max(first), last: range.last.min(last) })
    };
    named.into_iter().flat_map(common).collect()
}

pub(crate) async fn resubmit(asked: &Asked) -> Result<Response<Body>, Problem> {
    let (Wanted { id }, again) = (asked.parameters()?, asked.body::<Again>()?);
    asked.calls.needs_level_2(&["resubmit"]).await?;
    let (job_id, parts) = again.parts(&asked.calls, &jobs::found(&asked.calls, id).await?).await?;
    let (first_id, mut submitted, mut status) = (asked.request_id()?, Vec::new(), StatusCode::OK);
    for (nth, ranges) in parts.into_iter().enumerate() {
        // A repeated request has the same ids for its further arrays, too.
        let further = id_of(&asked.user, &format!("{}/{nth}", proto::request_text(&first_id)));
        let request = v1::ResubmitJobRequest {
            request_id: if nth == 0 { first_id.clone() } else { Bytes::copy_from_slice(further.as_bytes()) },
            job_id,
            user: asked.user.clone(),
            ranges,
            limit_ms: again.limit_ms,
            mem_mib_per_rank: again.mem_mib_per_rank,
            after: again.after.iter().map(v1::After::from).collect(),
            afresh: again.afresh,
        };
        let call = |calls: Calls| {
            let request = request.clone();
            async move { calls.jobs().resubmit_job(request).await }
        };
        let reply = asked.calls.change(call).await.map_err(|problem| {
            let mut problem = as_sent(problem, &asked.body);
            if !submitted.is_empty() {
                problem.detail = format!("{}; the arrays {submitted:?} were submitted before that", problem.detail);
            }
            problem
        })?;
        submitted.push(reply.job_id);
        if !reply.replayed {
            status = StatusCode::CREATED;
        }
    }
    Ok(answer::json(status, &json!({ "submitted": submitted })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_tasks_count_once_in_any_order() {
        let ended = [(0, 3), (8, 8), (20, 29)].map(|(first, last)| v1::IndexRange { first, last });
        let found = among(&ended, vec![(25, u32::MAX), (2, 9), (3, 4), (24, 24)]);
        assert_eq!(found.iter().map(|it| (it.first, it.last)).collect::<Vec<_>>(), [(2, 3), (8, 8), (24, 29)]);
    }
}
