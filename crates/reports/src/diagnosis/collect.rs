//! Fetches reports from the agents, and reduces each to its digest as it arrives.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use diagnosis::{Evidence, Exit, Gpu, Output, Progress, TaskId, Wait};
use futures::{StreamExt, stream};
use proto::client::Transport;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{abroad, v1};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Connect;

/// For all agents together.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Across all attempts and array tasks, like the next.
const MAX_CONCURRENT_NODES: usize = 32;
const MAX_EVIDENCE_BYTES: usize = 32 << 20;
/// The output to read of a failed attempt, shared by its ranks within the next two bounds.
pub(super) const ATTEMPT_TAIL_BYTES: u64 = 4 << 20;
const MIN_TAIL_BYTES: u64 = 16 << 10;
const MAX_TAIL_BYTES: u64 = 256 << 10;

/// Serves one diagnosis, within its limits of time and memory.
pub(super) struct Collector<'a> {
    connect: Connect<'a>,
    pub deadline: Instant,
    nodes: Semaphore,
    bytes: AtomicUsize,
}

impl<'a> Collector<'a> {
    pub fn new(connect: Connect<'a>) -> Self {
        let nodes = Semaphore::new(MAX_CONCURRENT_NODES);
        Self { connect, deadline: Instant::now() + TIMEOUT, nodes, bytes: AtomicUsize::new(0) }
    }

    pub async fn running(&self, job: &v1::Job) -> Vec<Evidence> {
        let parts = if super::is_running(job) { job.parts.as_slice() } else { &[] };
        self.attempt(job, job.token, parts, MIN_TAIL_BYTES).await
    }

    /// The ranks share `tail_bytes`.
    pub async fn failed(&self, job: &v1::Job, attempt: &v1::Attempt, tail_bytes: u64) -> Vec<Evidence> {
        let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
        let ranks = shape.map_or(1, |shape| shape.ranks_per_node.max(1));
        let part = |(index, node)| v1::PlacedPart { node, first_rank: index * ranks, ranks, ..Default::default() };
        let parts: Vec<_> = (0_u32..).zip(attempt.nodes.clone()).map(part).collect();
        let tail_bytes = tail_bytes / (parts.len().max(1) as u64 * u64::from(ranks));
        let mut all = self.attempt(job, attempt.token, &parts, tail_bytes.clamp(MIN_TAIL_BYTES, MAX_TAIL_BYTES)).await;
        // The cluster has recorded one exit, which helps if that agent is unreachable.
        let recorded = if attempt.has_exit { attempt.deciding_rank } else { None };
        for rank in all.iter_mut().filter(|it| it.task.is_none()) {
            rank.exit = rank.exit.or(attempt.exit.filter(|_| recorded == Some(rank.rank)).map(exit));
            rank.oom_killed |= attempt.oom_killed_rank == Some(rank.rank);
        }
        all
    }

    async fn attempt(&self, job: &v1::Job, token: u64, parts: &[v1::PlacedPart], tail_bytes: u64) -> Vec<Evidence> {
        let permit = job.permit.clone();
        let request = v1::ReadLogRequest { token, tail_bytes, permit, report: true, ..Default::default() };
        let nodes = stream::iter(0..parts.len()).map(|index| self.node(job, index, &parts[index], &request));
        let mut all = nodes.buffer_unordered(MAX_CONCURRENT_NODES).concat().await;
        all.sort_by_key(|it| (it.task, it.rank));
        let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref());
        if body.and_then(|body| body.attached.as_ref()).is_some_and(|attached| attached.once) {
            all.iter_mut().for_each(|it| it.is_placeholder = it.rank > 0 && it.task.is_none());
        }
        all
    }

    async fn node(
        &self,
        job: &v1::Job,
        index: usize,
        part: &v1::PlacedPart,
        request: &v1::ReadLogRequest,
    ) -> Vec<Evidence> {
        let _permit = self.nodes.acquire().await;
        let is_lent = abroad::is_abroad(&part.node);
        let transport = (self.connect)(&if is_lent { abroad::address(job.id, index) } else { part.node.clone() });
        let agent = transport.map(AgentLogsClient::new);
        let mut usage = v1::MeasureReply::default();
        if let Some(mut agent) = agent.clone().filter(|_| request.token == job.token && !is_lent) {
            let measure =
                v1::MeasureRequest { token: request.token, permit: request.permit.clone(), ..Default::default() };
            if let Ok(reply) = self.within_limits(agent.measure(measure)).await {
                usage = reply.into_inner();
            }
        }
        let mut gpus_by_rank = part.gpu_uuids.chunks((part.gpu_uuids.len() / part.ranks.max(1) as usize).max(1));
        let mut all = Vec::new();
        for rank in part.first_rank..part.first_rank + part.ranks {
            let report = fetch_report(agent.clone(), v1::ReadLogRequest { rank, ..request.clone() });
            let report = self.within_limits(report).await;
            let unavailable = report.as_ref().err().map(|status| status.message().to_owned());
            let mut report = report.unwrap_or_default();
            for task in std::mem::take(&mut report.tasks) {
                self.bytes
                    .fetch_add(task.files.iter().map(|file| file.len() + size_of::<String>()).sum(), Ordering::Relaxed);
                all.push(Evidence {
                    task: task.id.map(|v1::StepTaskId { step, task }| TaskId { step, task }),
                    files: task.files,
                    started_unix_ms: task.started_unix_ms,
                    silent_ms: task.silent_ms,
                    ..self.digest(rank, &part.node, task.report.unwrap_or_default())
                });
            }
            let measured = usage.ranks.iter().find(|measured| measured.rank == rank);
            let uuids = gpus_by_rank.next().unwrap_or_default();
            all.push(Evidence {
                unavailable,
                silent_ms: measured.and_then(|measured| measured.silent_ms),
                mem_mib: measured.map(|measured| measured.mem_mib),
                gpus: usage.gpus.iter().filter(|gpu| uuids.contains(&gpu.uuid)).map(gpu).collect(),
                ..self.digest(rank, &part.node, report)
            });
            tokio::task::yield_now().await;
        }
        all
    }

    /// Which ports a server that is not ready has opened instead of its own.
    pub async fn port_note(&self, job: &v1::Job) -> Option<String> {
        let port = job.server.as_ref().filter(|server| !server.ready && super::is_running(job))?.port;
        let mut agent = AgentLogsClient::new((self.connect)(&job.parts.first()?.node)?);
        let request =
            v1::MeasureRequest { token: job.token, permit: job.permit.clone(), listening: true, ..Default::default() };
        let ports = self.within_limits(agent.measure(request)).await.ok()?.into_inner().listening?.ports;
        super::advice::for_ports(port, &ports)
    }

    pub fn check_limits(&self) -> Result<(), Status> {
        if self.bytes.load(Ordering::Relaxed) > MAX_EVIDENCE_BYTES {
            return Err(Status::resource_exhausted("the diagnosis has reached its memory limit"));
        }
        if Instant::now() < self.deadline { Ok(()) } else { Err(timed_out()) }
    }

    async fn within_limits<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        self.check_limits()?;
        let response = timeout_at(self.deadline, call).await.map_err(|_| timed_out())?;
        self.check_limits().and(response)
    }

    fn digest(&self, rank: u32, node: &str, report: v1::RankReport) -> Evidence {
        let lines = report.lines.iter().map(|line| (line.unix_ms, line.text.as_str()));
        let mut progress = Progress::from_lines(lines.clone());
        report.progress.iter().for_each(|it| progress.set_source(it.age_ms, &it.process, &it.file));
        let output = Output::parse(lines).with_error_file(&report.error_file);
        let of_waits: usize = report.waits.iter().map(|wait| size_of::<Wait>() + wait.state.len()).sum();
        self.bytes.fetch_add(size_of::<Evidence>() + output.weight() + of_waits, Ordering::Relaxed);
        Evidence {
            rank,
            node: node.to_owned(),
            missing_checkpoint: Some(report.missing_checkpoint)
                .filter(|path| vocabulary::checkpoint::check_path(path).is_ok()),
            output,
            progress,
            exit: report.exit.map(exit),
            stopped: report.stopped,
            oom_killed: report.oom_killed,
            ended_unix_ms: report.ended_unix_ms,
            waits: report.waits.into_iter().map(|wait| Wait { worker: wait.worker, state: wait.state }).collect(),
            ..Default::default()
        }
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("the request timed out")
}

fn exit(exit: v1::Exit) -> Exit {
    Exit { code: exit.code, signal: exit.signal }
}

fn gpu(gpu: &v1::MeasuredGpu) -> Gpu {
    let power_watts = gpu.power_mw.map(|mw| u64::from(mw) / 1_000);
    Gpu { busy_pct: gpu.busy_pct.map(u64::from), mem_mib: gpu.mem_mib, power_watts }
}

pub(crate) async fn fetch_report(
    agent: Option<AgentLogsClient<Transport>>,
    request: v1::ReadLogRequest,
) -> Result<v1::RankReport, Status> {
    let mut agent = agent.ok_or_else(|| Status::not_found("the node is no longer registered"))?;
    let chunk = agent.read_log(request).await?.into_inner().message().await?;
    chunk.and_then(|chunk| chunk.report).ok_or_else(|| Status::unavailable("the agent sent no report"))
}
