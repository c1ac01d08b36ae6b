//! Why a job waits, and the response to a submission.

use std::collections::HashMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use vocabulary::text::memory;

use super::diagnosis::Diagnosis;
use super::format::{Timestamp, non_empty, non_zero};
use super::job::Part;

/// Why a job is waiting, when it will start, and what would start it sooner, as in `ares why JOB -o json`.
#[derive(Serialize, JsonSchema)]
pub struct Why {
    pub job: Option<u64>,
    pub state: String,
    pub code: Option<String>,
    pub reason: Option<String>,
    pub advice: Option<String>,
    pub holders: Vec<Holder>,
    pub soonest: Option<Timestamp>,
    pub latest: Option<Timestamp>,
    pub assumes: Vec<String>,
    pub changes: Vec<Alternative>,
    pub placement: Vec<Part>,
    pub now: Option<Timestamp>,
    pub revision: u64,
    /// Present if the job is running or has a failed attempt or task, and the caller may read its logs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<Diagnosis>,
    /// How the job ended, if it has. A failed launch has no output to diagnose, so this is its only explanation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
}

impl Why {
    pub fn new(why: &v1::Why) -> Self {
        Self {
            job: non_zero(why.job_id),
            state: why.state.clone(),
            code: non_empty(&why.code),
            reason: non_empty(&why.reason),
            advice: non_empty(&why.advice),
            holders: why.holders.iter().map(Holder::new).collect(),
            soonest: Timestamp::optional(why.soonest_unix_ms),
            latest: Timestamp::optional(why.latest_unix_ms),
            assumes: why.assumes.clone(),
            changes: why.changes.iter().map(Alternative::new).collect(),
            placement: why.parts.iter().map(Part::new).collect(),
            now: Timestamp::optional(why.now_unix_ms),
            revision: why.revision,
            diagnosis: None,
            ended: None,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Holder {
    pub job: u64,
    pub name: String,
    pub user: String,
    pub node: Option<String>,
    pub gpus: u32,
    pub gpu_share: Option<f64>,
    pub cores: u32,
    pub mem_mib: u64,
    pub devices: HashMap<String, u32>,
    pub ends: Option<Timestamp>,
    pub waits: bool,
    /// The resource through which it is in the way, such as `96 cores on n1`.
    pub holds: String,
}

/// What a job holds that a waiting one lacks, and where: `96 cores on n1`. Empty if it only goes first.
pub fn describe_holding(holder: &v1::Holder) -> String {
    let cores = || format!("{} core{}", holder.cores, if holder.cores == 1 { "" } else { "s" });
    let what = match holder.resource() {
        v1::HeldResource::Cores => cores(),
        v1::HeldResource::Memory => format!("{} of memory", memory(holder.mem_mib)),
        v1::HeldResource::Devices => {
            let mut devices: Vec<String> =
                holder.devices.iter().map(|(name, count)| format!("{name}:{count}")).collect();
            devices.sort_unstable();
            devices.join(" ")
        }
        _ if holder.gpu_share_milli > 0 => format!("{} GPU", super::format_gpus(holder.gpu_share_milli.into())),
        _ if holder.gpus > 0 => format!("{} GPU{}", holder.gpus, if holder.gpus == 1 { "" } else { "s" }),
        _ if holder.cores > 0 => format!("{}, {}", cores(), memory(holder.mem_mib)),
        _ => String::new(),
    };
    if holder.node.is_empty() { what } else { format!("{what} on {}", holder.node).trim_start().to_owned() }
}

impl Holder {
    pub fn new(holder: &v1::Holder) -> Self {
        Self {
            job: holder.job_id,
            name: holder.name.clone(),
            user: holder.user.clone(),
            node: non_empty(&holder.node),
            gpus: holder.gpus,
            gpu_share: super::format::gpu_share(holder.gpu_share_milli),
            cores: holder.cores,
            mem_mib: holder.mem_mib,
            devices: holder.devices.clone(),
            ends: Timestamp::optional(holder.ends_unix_ms),
            waits: holder.waits,
            holds: describe_holding(holder),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Alternative {
    pub ask: String,
    pub now: bool,
    pub latest: Option<Timestamp>,
}

impl Alternative {
    pub fn new(change: &v1::Change) -> Self {
        Self { ask: change.ask.clone(), now: change.now, latest: Timestamp::optional(change.latest_unix_ms) }
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Submitted {
    pub id: u64,
    /// This job was already submitted with the same idempotency key.
    pub replayed: bool,
    pub revision: u64,
    pub request_id: String,
    pub directory: Option<String>,
    /// Always null: a job that can never start is refused.
    pub hopeless: Option<String>,
    /// What the cluster did not grant as requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Present with why=true.
    pub why: Option<Why>,
}

impl Submitted {
    /// `directory` is the job's working directory, empty for the default.
    pub fn new(reply: &v1::SubmitJobReply, request_id: &[u8], directory: &str, why: Option<&v1::Why>) -> Self {
        Self {
            id: reply.job_id,
            replayed: reply.replayed,
            revision: reply.revision,
            request_id: proto::request_text(request_id),
            directory: non_empty(directory),
            hopeless: None,
            warning: non_empty(&reply.warning),
            why: why.map(Why::new),
        }
    }
}
