//! A job's attempts, placement and result.

use std::collections::HashMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use crate::view::format::{Timestamp, gpu_share, non_empty, non_zero, time, token};

#[derive(Serialize, JsonSchema)]
pub struct Attempt {
    pub attempt: u32,
    pub token: Option<String>,
    pub verdict: String,
    pub exit: Option<Exit>,
    pub nodes: Vec<String>,
    /// Cluster time; only differences are meaningful.
    pub granted_clock_ms: u64,
    /// Cluster time; only differences are meaningful.
    pub started_clock_ms: u64,
    /// Cluster time; only differences are meaningful.
    pub ended_clock_ms: u64,
    pub text: Option<String>,
    pub preemptor: Option<u64>,
    pub lost_gpu_ms: u64,
    pub cause: Option<String>,
    pub peak_mem_mib: Option<u64>,
    /// A rank in which a process was killed for lack of memory.
    pub oom_killed_rank: Option<u32>,
    pub cpu_ms: u64,
    pub gpu_busy_pct: Option<u32>,
    pub peak_gpu_mem_mib: Option<u64>,
}

impl Attempt {
    pub fn new(attempt: &v1::Attempt) -> Self {
        Self {
            attempt: attempt.attempt,
            token: token(attempt.token),
            verdict: attempt.verdict.clone(),
            exit: attempt.exit.as_ref().filter(|_| attempt.has_exit).map(Exit::new),
            nodes: attempt.nodes.clone(),
            granted_clock_ms: attempt.granted_clock_ms,
            started_clock_ms: attempt.started_clock_ms,
            ended_clock_ms: attempt.ended_clock_ms,
            text: non_empty(&attempt.text),
            preemptor: non_zero(attempt.preemptor_id),
            lost_gpu_ms: attempt.lost_gpu_ms,
            cause: non_empty(&attempt.cause),
            peak_mem_mib: non_zero(attempt.peak_mem_mib),
            oom_killed_rank: attempt.oom_killed_rank,
            cpu_ms: attempt.cpu_ms,
            gpu_busy_pct: attempt.gpu_busy_pct,
            peak_gpu_mem_mib: non_zero(attempt.peak_gpu_mem_mib),
        }
    }
}

/// A job's allocation on one node; gpus lists the slots.
#[derive(Serialize, JsonSchema)]
pub struct Part {
    pub node: String,
    pub first_rank: u32,
    pub ranks: u32,
    pub gpus: Vec<u32>,
    pub gpu_uuids: Vec<String>,
    /// Its share of its one GPU; null for whole GPUs.
    pub gpu_share: Option<f64>,
    pub gpu_mem_limit_mib: Option<u64>,
    pub cores: u32,
    pub mem_mib: u64,
    pub devices: HashMap<String, Vec<u32>>,
    pub state: String,
}

impl Part {
    pub fn new(part: &v1::PlacedPart) -> Self {
        Self {
            node: part.node.clone(),
            first_rank: part.first_rank,
            ranks: part.ranks,
            gpus: part.gpu_slots.clone(),
            gpu_uuids: part.gpu_uuids.clone(),
            gpu_share: gpu_share(part.gpu_share_milli),
            gpu_mem_limit_mib: non_zero(part.gpu_mem_limit_mib),
            cores: part.cores,
            mem_mib: part.mem_mib,
            devices: part.devices.iter().map(|(kind, devices)| (kind.clone(), devices.numbers.clone())).collect(),
            state: part.state.clone(),
        }
    }
}

/// How the job ended.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Result")]
pub struct JobResult {
    pub outcome: String,
    pub token: Option<String>,
    pub attempt: u32,
    pub exit: Option<Exit>,
    pub revision: u64,
    pub time: String,
    pub cause: Option<String>,
    pub parent: Option<u64>,
    pub cancelled_by: Option<String>,
}

impl JobResult {
    pub fn new(result: &v1::Result) -> Self {
        Self {
            outcome: result.outcome.clone(),
            token: token(result.token),
            attempt: result.attempt,
            exit: result.exit.as_ref().filter(|_| result.has_exit).map(Exit::new),
            revision: result.revision,
            time: time(result.unix_ms),
            cause: non_empty(&result.cause),
            parent: non_zero(result.parent_id),
            cancelled_by: non_empty(&result.cancelled_by),
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Exit {
    /// Also 0 if a signal killed the process.
    pub code: i32,
    /// 0 if the process exited by itself.
    pub signal: u32,
}

impl Exit {
    pub fn new(exit: &v1::Exit) -> Self {
        Self { code: exit.code, signal: exit.signal }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Checkpoint {
    pub path: String,
    pub attempt: u32,
    pub step: u64,
    pub clock_ms: u64,
}

impl Checkpoint {
    pub fn new(checkpoint: &v1::Checkpoint) -> Self {
        Self {
            path: checkpoint.path.clone(),
            attempt: checkpoint.attempt,
            step: checkpoint.step,
            clock_ms: checkpoint.clock_ms,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct CheckpointSnapshot {
    /// Relative to the job's directory.
    pub path: String,
    pub attempt: u32,
    pub step: u64,
    pub saved: Timestamp,
    pub bytes: u64,
    /// Complete, synced copies on reachable nodes.
    pub copies: u32,
    /// The nodes that store any part of it.
    pub nodes: Vec<String>,
}

/// The copy of the persistent directory that stands in for this rank's node. If it is from before the job's end, and
/// `allows_stale` is not set, the error says so.
pub fn persisted_copy(job: &v1::Job, rank: u32, allows_stale: bool) -> Result<Option<&v1::PersistedCopy>, String> {
    let ranks_per_node = job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).map_or(1, |it| it.ranks_per_node);
    let index = rank / ranks_per_node.max(1);
    let mut copies = job.persisted_copies.iter().chain(&job.stale_copies);
    match copies.find(|copy| copy.shard.is_some_and(|shard| shard.index == index)) {
        Some(copy) if job.stale_copies.contains(copy) && !allows_stale => Err(format!(
            "the final files of job {} are on a node that is unreachable or removed, and the only other copy is from \
             before the job's end",
            job.id
        )),
        copy => Ok(copy),
    }
}

impl CheckpointSnapshot {
    pub fn new(version: &v1::CheckpointSnapshot) -> Self {
        let v1::CheckpointSnapshot { path, attempt, step, saved_unix_ms, bytes, copies, nodes } = version.clone();
        Self { path, attempt, step, saved: Timestamp::new(saved_unix_ms), bytes, copies, nodes }
    }
}

/// The size, age and copies of a managed checkpoint in prose.
pub fn describe_checkpoint(version: &v1::CheckpointSnapshot, now_unix_ms: i64) -> String {
    let age = vocabulary::text::span(u64::try_from(now_unix_ms - version.saved_unix_ms).unwrap_or(0));
    let copies = match version.copies {
        0 => "no synced, reachable copy".to_owned(),
        1 => "1 copy".to_owned(),
        count => format!("{count} copies"),
    };
    let nodes = if version.nodes.is_empty() { String::new() } else { format!(" ({})", version.nodes.join(", ")) };
    format!("{}, saved {age} ago, {copies}{nodes}", vocabulary::text::memory(version.bytes.div_ceil(1 << 20)))
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Removal {
    /// Relative to the job's directory. A dot stands for all of it.
    pub paths: Vec<String>,
    pub user: String,
    pub time: Timestamp,
}

impl Removal {
    pub fn new(removal: &v1::FileRemoval) -> Self {
        Self { paths: removal.paths.clone(), user: removal.user.clone(), time: Timestamp::new(removal.unix_ms) }
    }
}

/// The paths that `ares rm` has removed from the files of the attempt with this token.
pub fn removed_paths(job: &v1::Job, token: u64) -> Vec<String> {
    job.removals.iter().filter(|removal| removal.token > token).flat_map(|removal| removal.paths.clone()).collect()
}

/// `all files, by ann`, or `out/a out/b, by ann`.
pub fn describe_removal(removal: &v1::FileRemoval) -> String {
    let is_everything = vocabulary::removal::is_everything(&removal.paths);
    format!("{}, by {}", if is_everything { "all files".to_owned() } else { removal.paths.join(" ") }, removal.user)
}

/// The GPUs of a part in prose: `1 GPU (#0)`, `0.25 GPU (#1)`, `2 GPUs (#0, #3)`. `None` if it has none.
pub fn placed_gpus(part: &v1::PlacedPart) -> Option<String> {
    let slots: Vec<String> = part.gpu_slots.iter().map(|slot| format!("#{slot}")).collect();
    let amount = match slots.len() {
        0 => return None,
        _ if part.gpu_share_milli > 0 => format!("{} GPU", crate::view::format_gpus(part.gpu_share_milli.into())),
        1 => "1 GPU".to_owned(),
        count => format!("{count} GPUs"),
    };
    Some(format!("{amount} ({})", slots.join(", ")))
}

/// The server of a job with a readiness probe.
#[derive(Serialize, JsonSchema)]
pub struct JobServer {
    /// Whether its clients may start.
    pub ready: bool,
    /// Its address, while it is ready.
    pub url: Option<String>,
    /// The value of PORT.
    pub port: u32,
    /// Its address, or why it is not ready, in words.
    pub status: String,
}

impl JobServer {
    pub(super) fn new(v1::JobServer { ready, url, port, status }: &v1::JobServer) -> Self {
        Self { ready: *ready, url: non_empty(url), port: *port, status: status.clone() }
    }
}
