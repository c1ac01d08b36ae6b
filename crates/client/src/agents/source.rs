//! Finds the agent that has what an attempt printed and left.

use std::time::Duration;

use proto::{Client, Error, v1};
use tonic::Code;

use super::log_end::LogEnd;
use crate::connect::calls::named;
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_ALLOWED, NOT_FOUND, UNAVAILABLE};
use crate::selectors::JobRef;

/// Selects a part of a job's output.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutputSelector {
    pub rank: u32,
    pub attempt: Option<u32>,
    pub follow: bool,
    pub tail_bytes: u64,
    /// Only this many of the last lines.
    pub lines: Option<u32>,
    /// The bytes before this one are left out.
    pub from_byte: u64,
    /// The command started the job, so it goes on when the output's reader is gone.
    pub is_own: bool,
    /// Reports on stderr where each attempt runs.
    pub say_where: bool,
    /// The output of all ranks, in lines with their numbers, if there are several.
    pub all_ranks: bool,
    /// The array task whose name prefixes each line, when several are printed.
    pub task: Option<JobRef>,
    /// The output begins with lines of its node, which name the files that take it.
    pub names_files: bool,
    /// Prefixes each line with the time at which it was written.
    pub timestamps: bool,
    /// Selects the node's copy of what went to output files, instead of the log.
    pub redirected: bool,
    /// Selects the output of an srun task on the rank's node.
    pub step_task: Option<v1::StepTaskId>,
}

/// How long to retry an unresponsive agent once nothing else is awaited.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent that has an attempt's output.
#[derive(Clone)]
pub struct Source {
    pub job_id: u64,
    pub token: u64,
    pub node: String,
    pub address: String,
    /// Required by the agent in a secure cluster.
    pub permit: Option<v1::Permit>,
    /// Set if the agent has only a copy of the attempt's persistent directory.
    pub shard: Option<v1::ShardId>,
    /// The agent may still have these, and must not send them.
    pub removed_paths: Vec<String>,
    /// What was read ahead of the attempt's output.
    pub log_end: Option<LogEnd>,
}

/// The job as it is now, with a permit for its output.
pub async fn readable(client: &Client, job_id: u64) -> Result<v1::Job, Error> {
    loop {
        let mut updates = client.watch_job(v1::WatchJobRequest::of(job_id, true)).await?;
        if let Ok(Some(job)) = updates.message().await {
            return Ok(job);
        }
        // The replica stopped just then: the next call may reach another one.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Many jobs with permits, for [`reports::readable::batches`].
pub async fn readable_jobs(client: &Client, request: v1::ReadJobsRequest) -> Vec<v1::Job> {
    client.read_jobs(request).await.map(|reply| reply.jobs).unwrap_or_default()
}

pub fn check_rank(job: &v1::Job, rank: u32) -> Result<(), Failure> {
    if let Some(array) = job.spec.as_ref().and_then(|spec| spec.array.as_ref()) {
        let first = array.ranges.first().map(|range| range.first).unwrap_or_default();
        return Err(Failure::new(NOT_FOUND, format!("job {} is an array, which has no process of its own", job.id))
            .advise(format!("specify one of its tasks, such as {}_{first}", job.id)));
    }
    let ranks = ranks(job);
    if rank < ranks {
        return Ok(());
    }
    Err(Failure::new(NOT_FOUND, format!("job {} has {ranks} rank(s), there is no rank {rank}", job.id))
        .advise(format!("specify a rank from 0 to {}", ranks - 1)))
}

/// Where this rank of the live attempt runs.
pub(super) fn part_of(job: &v1::Job, rank: u32) -> Option<&v1::PlacedPart> {
    job.parts.iter().find(|part| (part.first_rank..part.first_rank + part.ranks).contains(&rank))
}

/// How many processes the job has.
pub fn ranks(job: &v1::Job) -> u32 {
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.clone()).unwrap_or_default();
    // If the cluster chose the nodes, their number is that of an attempt.
    let held = job.attempts.iter().map(|attempt| attempt.nodes.len()).chain([job.parts.len()]).max().unwrap_or(0);
    let nodes = if shape.nodes == 0 { held.max(1) as u32 } else { shape.nodes };
    nodes * shape.ranks_per_node.max(1)
}

/// Whether several ranks write output. In a batch job, only the first does.
pub fn has_writers(job: &v1::Job) -> bool {
    let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref());
    let runs_once = body.and_then(|body| body.attached.as_ref()).is_some_and(|attached| attached.once);
    ranks(job) > 1 && !runs_once
}

/// Where the output is; `None` if no attempt has started.
pub async fn source(follower: &Follower, job: &v1::Job, which: OutputSelector) -> Result<Option<Source>, Failure> {
    let of = |token: u64, node: &str, address: String| Source {
        job_id: job.id,
        token,
        node: node.to_owned(),
        address,
        permit: job.permit.clone(),
        shard: None,
        removed_paths: api_model::view::removed_paths(job, token),
        log_end: None,
    };
    let live = which.attempt.is_none_or(|attempt| attempt == job.attempt) && job.token != 0;
    if live && let Some(part) = part_of(job, which.rank) {
        return Ok(Some(of(job.token, &part.node, part.address.clone())));
    }
    let past = match which.attempt {
        Some(number) => job.attempts.iter().find(|attempt| attempt.attempt == number),
        None => job.attempts.last().filter(|_| job.result.is_some() || !which.follow),
    };
    let Some(past) = past else {
        return match which.attempt {
            Some(number) if number != job.attempt => {
                Err(Failure::new(NOT_FOUND, format!("there is no record of attempt {number} of job {}", job.id))
                    .advise(format!("ares show {} lists the recorded attempts", job.id)))
            }
            _ => Ok(None),
        };
    };
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.clone()).unwrap_or_default();
    let at = (which.rank / shape.ranks_per_node.max(1)) as usize;
    let Some(node) = past.nodes.get(at) else { return Ok(None) };
    if proto::abroad::is_abroad(node) {
        return Ok(Some(of(past.token, node, proto::abroad::address(job.id, at))));
    }
    if let Some(address) = job.node_addresses.get(node) {
        return Ok(Some(of(past.token, node, address.clone())));
    }
    let list = async |client: Client| client.list_nodes(named([node])).await;
    let nodes = follower.call(job.id, list).await?.nodes;
    let machine = find_node(nodes, node).ok_or_else(|| {
        Failure::new(
            NOT_FOUND,
            format!("node {node}, which has the output of job {}, is no longer in the cluster", job.id),
        )
        .advise("the output will be available once that node rejoins")
    })?;
    Ok(Some(of(past.token, &machine.name, machine.address)))
}

/// The node that has this name, or had it when an attempt ran there.
pub fn find_node(nodes: Vec<v1::Node>, name: &str) -> Option<v1::Node> {
    nodes.into_iter().find(|node| node.name == name || node.former_names.iter().any(|former| former == name))
}

/// Connects to one of `nodes` by its name, or to the address that stands for a partner's node.
pub fn connect_by_name(client: &Client, nodes: &[v1::Node], name: &str) -> Option<proto::client::Transport> {
    let node = nodes.iter().find(|node| node.name == name || node.former_names.iter().any(|former| former == name));
    let address = node.map(|node| node.address.as_str()).or(proto::abroad::header(name).map(|_| name))?;
    client.transport_to_agent(address).ok()
}

/// Whether the agent does not take the permit.
pub fn is_refusal(status: &tonic::Status) -> bool {
    status.code() == Code::PermissionDenied
}

pub fn agent_timeout(client: &Client) -> Duration {
    AGENT_TIMEOUT.min(client.patience.call)
}

/// Adds a timeout: an agent with a hung disk accepts calls and never responds.
pub async fn in_time<T>(
    client: &Client,
    answer: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    let answer = tokio::time::timeout(agent_timeout(client), answer).await;
    answer.unwrap_or_else(|_| {
        Err(tonic::Status::deadline_exceeded("the agent accepted the connection but did not respond"))
    })
}

pub fn gone(source: &Source, status: Option<tonic::Status>) -> Failure {
    let detail = status.as_ref().map(tonic::Status::message).unwrap_or_default();
    match status.as_ref().map(tonic::Status::code) {
        Some(Code::NotFound) => Failure::new(NOT_FOUND, format!("node {} has no such output: {detail}", source.node))
            .advise("see ares show for the job's remaining details"),
        Some(Code::PermissionDenied) => Failure::new(NOT_ALLOWED, format!("node {}: {detail}", source.node)),
        _ if proto::abroad::is_abroad(&source.node) => {
            Failure::new(UNAVAILABLE, format!("cannot reach node {}: {detail}", source.node))
                .advise("check its cluster with ares clusters; the output remains on that node")
        }
        _ => Failure::new(
            UNAVAILABLE,
            format!("the agent of node {} ({}) is not responding: {detail}", source.node, source.address),
        )
        .advise("check the node with ares nodes; the output is in its agent's directory"),
    }
}
