//! Explains failed and running jobs, for `ares why`, the HTTP API and the dashboard.
//!
//! This file fetches evidence from the agents with the caller's permit for the logs, and stores nothing. The rest is pure:
//! `output` parses one rank's output, `failure` finds the process that failed first, and `outliers` compares ranks.

mod causes;
mod failure;
mod outliers;
mod output;
#[cfg(test)]
mod tests;

use std::time::Duration;

use api_model::view::{Diagnosis, RankError};
use futures::future::{join, join_all};
use futures::{StreamExt, stream};
use proto::client::Transport;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{abroad, v1};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::api::agent::watch_with_permit;
use crate::rpc::RpcClient;
use crate::state::Host;

/// For all agents together.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_NODES: usize = 64;
/// The earliest failed attempts that are examined, in addition to the last one.
const MAX_EARLY_ATTEMPTS: usize = 3;
/// The output to read of a failed attempt, shared by its ranks within the next two bounds.
const ATTEMPT_TAIL_BYTES: u64 = 4 << 20;
const MIN_TAIL_BYTES: u64 = 16 << 10;
const MAX_TAIL_BYTES: u64 = 256 << 10;
const MAX_NOTES: usize = 4;

/// Connects to an agent, given the name of its node, or the address that stands for a partner's node.
pub type Connect<'a> = &'a (dyn Fn(&str) -> Option<Transport> + Sync);

/// What is known about one rank in one attempt.
#[derive(Default)]
struct Evidence {
    rank: u32,
    node: String,
    /// It only holds its node for the steps of a batch script.
    is_placeholder: bool,
    report: v1::RankReport,
    /// Why the report is empty.
    unavailable: Option<String>,
    silent_ms: Option<u64>,
    mem_mib: Option<u64>,
    gpus: Vec<v1::MeasuredGpu>,
}

/// `rank 1 on n2`, or `worker 5 (rank 1 on n2)`.
fn process_name(rank: &Evidence, worker: Option<u32>) -> String {
    let name = format!("rank {} on {}", rank.rank, rank.node);
    worker.map_or(name.clone(), |worker| format!("worker {worker} ({name})"))
}

fn is_running(job: &v1::Job) -> bool {
    job.token != 0 && job.started_clock_ms != 0 && job.ending.is_empty()
}

fn failed_attempts(job: &v1::Job) -> Vec<&v1::Attempt> {
    let mut failed: Vec<_> = job.attempts.iter().filter(|past| past.verdict == "FAILED").collect();
    if failed.len() > MAX_EARLY_ATTEMPTS {
        failed.drain(MAX_EARLY_ATTEMPTS..failed.len() - 1);
    }
    failed
}

/// Whether there is anything to diagnose.
pub fn applies(job: &v1::Job) -> bool {
    job.array.is_none() && job.state != "SUCCEEDED" && (is_running(job) || !failed_attempts(job).is_empty())
}

/// `None` if there is nothing to diagnose, or the caller may not read the job's logs.
pub(crate) async fn for_caller(rpc: &RpcClient, host: &dyn Host, job_id: u64) -> Option<Diagnosis> {
    // Requesting a permit in vain would add a denied call to the audit log.
    let request = v1::GetJobRequest { job_id, ..Default::default() };
    let job = rpc.read(|rpc| async move { rpc.jobs().get_job(request).await }).await.ok()?;
    if !applies(&job) || !job.details_for.is_empty() {
        return None;
    }
    let (job, _) = watch_with_permit(rpc, job_id).await.ok()?;
    // Without a permit, an agent on this host would authorise the call by the replica's account.
    if host.is_secure() && job.permit.is_none() {
        return None;
    }
    diagnose(&job, &|node| host.agent(node)).await
}

/// In a secure cluster, `job` must carry a permit for its output.
pub async fn diagnose(job: &v1::Job, connect: Connect<'_>) -> Option<Diagnosis> {
    if !applies(job) {
        return None;
    }
    let collector = Collector { job, connect, deadline: Instant::now() + TIMEOUT };
    let failed = failed_attempts(job);
    let past = join_all(failed.iter().map(|attempt| collector.failed(attempt)));
    let (past, live) = join(past, collector.running()).await;

    let mut errors: Vec<RankError> =
        failed.iter().zip(&past).filter_map(|(attempt, ranks)| failure::root_cause(attempt, ranks)).collect();
    let first = errors.iter().position(|error| error.cause.as_deref() != Some(causes::PEER_LOST.code)).unwrap_or(0);
    let mut errors = errors.drain(first..);
    let first_error = errors.next();
    let is_different = |last: &RankError| first_error.as_ref().is_some_and(|first| first.message != last.message);
    let last_error = errors.next_back().filter(is_different);
    let headline = match &first_error {
        _ if is_running(job) => Diagnosis { attempt: job.attempt, ..outliers::compare(&live) },
        Some(RankError { summary, attempt, rank, worker, .. }) => {
            let (summary, attempt) = (summary.clone(), *attempt);
            Diagnosis { summary, attempt, rank: *rank, worker: *worker, ..Default::default() }
        }
        None => {
            let summary = "no error was found in the available output".into();
            Diagnosis { summary, attempt: failed.first()?.attempt, ..Default::default() }
        }
    };
    Some(Diagnosis { first_error, last_error, notes: notes(past.iter().flatten().chain(&live)), ..headline })
}

fn notes<'a>(ranks: impl Iterator<Item = &'a Evidence>) -> Vec<String> {
    let mut nodes: Vec<_> = ranks.filter_map(|rank| Some((&rank.node, rank.unavailable.as_ref()?))).collect();
    nodes.sort_unstable();
    nodes.dedup_by_key(|(node, _)| *node);
    let more = (nodes.len() > MAX_NOTES).then(|| format!("cannot read the output on {} nodes in total", nodes.len()));
    let listed = nodes.iter().take(MAX_NOTES).map(|(node, why)| format!("cannot read the output on {node}: {why}"));
    listed.chain(more).collect()
}

struct Collector<'a> {
    job: &'a v1::Job,
    connect: Connect<'a>,
    deadline: Instant,
}

impl Collector<'_> {
    async fn running(&self) -> Vec<Evidence> {
        let parts = if is_running(self.job) { self.job.parts.as_slice() } else { &[] };
        self.attempt(self.job.token, parts, MIN_TAIL_BYTES).await
    }

    async fn failed(&self, attempt: &v1::Attempt) -> Vec<Evidence> {
        let shape = self.job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
        let ranks = shape.map_or(1, |shape| shape.ranks_per_node.max(1));
        let part = |(index, node)| v1::PlacedPart { node, first_rank: index * ranks, ranks, ..Default::default() };
        let parts: Vec<_> = (0_u32..).zip(attempt.nodes.clone()).map(part).collect();
        let tail_bytes = ATTEMPT_TAIL_BYTES / (parts.len().max(1) as u64 * u64::from(ranks));
        self.attempt(attempt.token, &parts, tail_bytes.clamp(MIN_TAIL_BYTES, MAX_TAIL_BYTES)).await
    }

    async fn attempt(&self, token: u64, parts: &[v1::PlacedPart], tail_bytes: u64) -> Vec<Evidence> {
        let permit = self.job.permit.clone();
        let request = v1::ReadLogRequest { token, tail_bytes, permit, report: true, ..Default::default() };
        let nodes: Vec<_> = parts.iter().enumerate().map(|(index, part)| self.node(index, part, &request)).collect();
        let mut ranks = stream::iter(nodes).buffer_unordered(MAX_CONCURRENT_NODES).concat().await;
        ranks.sort_by_key(|rank| rank.rank);
        let body = self.job.spec.as_ref().and_then(|spec| spec.body.as_ref());
        if body.and_then(|body| body.attached.as_ref()).is_some_and(|attached| attached.once) {
            ranks.iter_mut().for_each(|rank| rank.is_placeholder = rank.rank > 0);
        }
        ranks
    }

    async fn node(&self, index: usize, part: &v1::PlacedPart, request: &v1::ReadLogRequest) -> Vec<Evidence> {
        let is_lent = abroad::is_abroad(&part.node);
        let transport = (self.connect)(&if is_lent { abroad::address(self.job.id, index) } else { part.node.clone() });
        let agent = transport.map(AgentLogsClient::new);
        let mut usage = v1::MeasureReply::default();
        if let Some(mut agent) = agent.clone().filter(|_| request.token == self.job.token && !is_lent) {
            let measure =
                v1::MeasureRequest { token: request.token, permit: request.permit.clone(), ..Default::default() };
            if let Ok(Ok(reply)) = timeout_at(self.deadline, agent.measure(measure)).await {
                usage = reply.into_inner();
            }
        }
        let mut gpus_by_rank = part.gpu_uuids.chunks((part.gpu_uuids.len() / part.ranks.max(1) as usize).max(1));
        let mut ranks = Vec::new();
        for rank in part.first_rank..part.first_rank + part.ranks {
            let report = fetch_report(agent.clone(), v1::ReadLogRequest { rank, ..request.clone() });
            let report = timeout_at(self.deadline, report).await;
            let report = report.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")));
            let measured = usage.ranks.iter().find(|measured| measured.rank == rank);
            let uuids = gpus_by_rank.next().unwrap_or_default();
            ranks.push(Evidence {
                rank,
                node: part.node.clone(),
                is_placeholder: false,
                unavailable: report.as_ref().err().map(|status| status.message().to_owned()),
                report: report.unwrap_or_default(),
                silent_ms: measured.and_then(|measured| measured.silent_ms),
                mem_mib: measured.map(|measured| measured.mem_mib),
                gpus: usage.gpus.iter().filter(|gpu| uuids.contains(&gpu.uuid)).cloned().collect(),
            });
        }
        ranks
    }
}

async fn fetch_report(
    agent: Option<AgentLogsClient<Transport>>,
    request: v1::ReadLogRequest,
) -> Result<v1::RankReport, Status> {
    let mut agent = agent.ok_or_else(|| Status::not_found("the node is no longer registered"))?;
    let (limit, mut data) = (request.tail_bytes as usize, Vec::new());
    let mut chunks = agent.read_log(request).await?.into_inner();
    while data.len() < limit
        && let Some(chunk) = chunks.message().await?
    {
        match chunk.report {
            Some(report) => return Ok(report),
            None => data.extend_from_slice(&chunk.data),
        }
    }
    // An older agent ignores the request for a report, and sends the end of the log.
    Ok(v1::RankReport { lines: v1::LogChunk { data: data.into(), ..Default::default() }.lines(), ..Default::default() })
}
