//! Finds the agent with an attempt's output and files. The replica uses the caller's permit, so access is as for
//! `ares logs`.

use std::time::Duration;

use axum::http::StatusCode;
use proto::client::Transport;
use proto::{Failure, abroad, reason, v1};
use tonic::{Code, Status, Streaming};

use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::Host;

/// How long an agent may take to answer. It waits up to 10 s for an attempt that is about to start.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time between two tries to reach a replica or an agent.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Attempts to watch a job whose stream ends before its first message.
const MAX_WATCH_ATTEMPTS: usize = 8;

/// The header that names the attempt of an answer.
pub(crate) const ATTEMPT_HEADER: &str = "ares-attempt";

/// The agent that has the output of one rank in one attempt.
#[derive(Clone, Debug)]
pub(crate) struct RankAgent {
    /// Set if the agent has only a copy of the attempt's persistent directory.
    pub(crate) shard: Option<v1::ShardId>,
    pub(crate) attempt: u32,
    pub(crate) token: u64,
    pub(crate) node: String,
    /// The node's name, or the placeholder address of a partner's node.
    pub(crate) agent: String,
    /// The attempt is not over.
    pub(crate) is_live: bool,
    pub(crate) permit: Option<v1::Permit>,
    /// The agent may still have these, and must not send them.
    pub(crate) removed_paths: Vec<String>,
}

/// The job as it is now with a permit for its output, and its later changes.
pub(crate) async fn watch_with_permit(rpc: &RpcClient, id: u64) -> Result<(v1::Job, Streaming<v1::Job>), Problem> {
    let request = v1::WatchJobRequest::of(id, true);
    for _ in 0..MAX_WATCH_ATTEMPTS {
        let mut updates = rpc.read(|rpc| async move { rpc.jobs().watch_job(request).await }).await?;
        match updates.message().await {
            Ok(Some(job)) if job.array.is_some() => {
                let what = format!("job {id} is an array; request one of its tasks, which start at job {}", id + 1);
                return Err(Problem::missing("id", what).with_advice("GET /v1/jobs/ID/tasks/INDEX returns a task's ID"));
            }
            Ok(Some(job)) => return Ok((job, updates)),
            Err(status) if status.code() == Code::PermissionDenied => return Err(status.into()),
            // This replica has lost touch with its group just then.
            Ok(None) | Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
    Err(Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        reason::NO_QUORUM,
        "this replica cannot reach the rest of the cluster",
    ))
}

/// Refuses a caller who may not read the output of this job or array.
pub(crate) async fn check_output_access(rpc: &RpcClient, id: u64) -> Result<(), Problem> {
    let request = v1::WatchJobRequest::of(id, true);
    let mut updates = rpc.read(|rpc| async move { rpc.jobs().watch_job(request).await }).await?;
    match updates.message().await {
        Err(status) if status.code() == Code::PermissionDenied => Err(status.into()),
        _ => Ok(()),
    }
}

/// The numbers of the attempts that have output, ascending.
pub(crate) fn attempts(job: &v1::Job) -> Vec<u32> {
    let mut numbers: Vec<u32> = job.attempts.iter().map(|past| past.attempt).collect();
    numbers.extend((job.token != 0).then_some(job.attempt));
    numbers.dedup();
    numbers
}

/// The refusal for a job without any attempt.
pub(crate) fn not_started(job: &v1::Job) -> Problem {
    let (what, advice) = match job.result {
        Some(_) => ("ended before it started", "GET /v1/jobs/ID shows how it ended"),
        None => {
            ("has not started", "logs?follow=true waits for the job to start; GET /v1/jobs/ID/why explains the wait")
        }
    };
    Problem::not_found(format!("job {} has no output: it {what}, and is {}", job.id, job.state)).with_advice(advice)
}

impl RankAgent {
    /// Finds the rank's agent in `attempt`, by default the newest.
    pub(crate) fn find(job: &v1::Job, attempt: Option<u32>, rank: u32) -> Result<Self, Problem> {
        let kept = attempts(job);
        let (Some(first), Some(last)) = (kept.first(), kept.last()) else { return Err(not_started(job)) };
        let attempt = attempt.unwrap_or(*last);
        let is_live = job.token != 0 && job.attempt == attempt;
        let (token, nodes): (u64, Vec<(&str, u32)>) = match job.attempts.iter().find(|past| past.attempt == attempt) {
            _ if is_live => (job.token, job.parts.iter().map(|part| (part.node.as_str(), part.ranks)).collect()),
            Some(past) => {
                let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
                let each = shape.map_or(1, |shape| shape.ranks_per_node.max(1));
                (past.token, past.nodes.iter().map(|node| (node.as_str(), each)).collect())
            }
            None => {
                return Err(Problem::missing("attempt", format!("{attempt}; job {} has {first} to {last}", job.id)));
            }
        };
        let mut ranks = 0;
        for (nth, (node, its)) in nodes.into_iter().enumerate() {
            ranks += its;
            if rank < ranks {
                let agent = if abroad::is_abroad(node) { abroad::address(job.id, nth) } else { node.to_owned() };
                return Ok(Self {
                    attempt,
                    token,
                    node: node.to_owned(),
                    agent,
                    is_live,
                    permit: job.permit.clone(),
                    shard: None,
                    removed_paths: api_model::view::removed_paths(job, token),
                });
            }
        }
        Err(Problem::missing("rank", format!("{rank}; job {} has 0 to {}", job.id, ranks.saturating_sub(1))))
    }

    /// Like [`Self::find`], but names a copy of the persistent directory if the last attempt's node cannot serve that.
    pub(crate) fn find_files(
        job: &v1::Job,
        attempt: Option<u32>,
        rank: u32,
        allows_stale: bool,
    ) -> Result<Self, Problem> {
        let own = Self::find(job, attempt, rank)?;
        if attempt.is_some() {
            return Ok(own);
        }
        let copy = api_model::view::persisted_copy(job, rank, allows_stale).map_err(|detail| {
            let advice = "bring the node back, or read that copy with allow_stale=true or ares fetch --allow-stale";
            Problem::new(StatusCode::CONFLICT, reason::CONFLICT, detail).with_advice(advice)
        })?;
        let Some(copy) = copy else { return Ok(own) };
        let (token, node) = (copy.shard.unwrap_or_default().token, copy.node.clone());
        let removed_paths = api_model::view::removed_paths(job, token);
        Ok(Self { attempt: copy.attempt, token, agent: node.clone(), node, shard: copy.shard, removed_paths, ..own })
    }

    pub(crate) fn agent(&self, host: &dyn Host) -> Result<Transport, Problem> {
        // Without a permit, a local agent would authorize the call by the replica's account.
        if host.is_secure() && self.permit.is_none() {
            let what = "this replica cannot issue a permit for the job's nodes yet: try another replica";
            return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason::STOPPING, what));
        }
        let unknown =
            || Problem::not_found(format!("node {}, which ran this attempt, is no longer registered", self.node));
        host.agent(&self.agent).ok_or_else(unknown)
    }

    /// Adds a timeout: an agent with a hung disk accepts calls and never responds.
    pub(crate) async fn call<T>(&self, response: impl Future<Output = Result<T, Status>>) -> Result<T, Problem> {
        let response = tokio::time::timeout(AGENT_TIMEOUT, response).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")));
        response.map_err(|status| self.refusal(status))
    }

    fn refusal(&self, status: Status) -> Problem {
        let is_its_own = std::error::Error::source(&status).is_none();
        let Failure { code, message, .. } = Failure::from(status);
        let detail = format!("node {}: {message}", self.node);
        match code {
            Code::NotFound => {
                Problem::not_found(detail).with_advice("GET /v1/jobs/ID/files lists the files that remain on the node")
            }
            Code::InvalidArgument => Problem::invalid_field("path", message),
            // The file is there, or its name is impossible.
            Code::Internal if is_its_own => Problem::new(StatusCode::CONFLICT, reason::CONFLICT, detail),
            _ => {
                let what = format!("the agent on node {} is not responding: {message}", self.node);
                Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason::NODE_NOT_READY, what)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_resolves_to_its_node_in_the_requested_attempt() {
        let part = |node: &str| v1::PlacedPart { node: node.into(), ranks: 2, ..Default::default() };
        let shape = v1::Shape { ranks_per_node: 2, ..Default::default() };
        let job = v1::Job {
            id: 7,
            spec: Some(v1::JobSpec { shape: Some(shape), ..Default::default() }),
            attempt: 2,
            token: 20,
            parts: vec![part("c"), part("d")],
            attempts: vec![v1::Attempt {
                attempt: 1,
                token: 10,
                nodes: vec!["a".into(), "b".into()],
                ..Default::default()
            }],
            ..Default::default()
        };
        let found = |attempt, rank| {
            RankAgent::find(&job, attempt, rank)
                .map(|it| (it.token, it.node, it.is_live))
                .map_err(|problem| problem.detail)
        };
        assert_eq!(found(None, 1), Ok((20, "c".into(), true)));
        assert_eq!(found(Some(1), 2), Ok((10, "b".into(), false)));
        assert_eq!(found(None, 4), Err("rank: 4; job 7 has 0 to 3".into()));
        assert_eq!(found(Some(3), 0), Err("attempt: 3; job 7 has 1 to 2".into()));
    }
}
