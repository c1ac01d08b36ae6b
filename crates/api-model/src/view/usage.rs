//! What a running job uses on one of its nodes.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct NodeUsage {
    pub node: String,
    /// Why the node's usage is unavailable.
    pub error: Option<String>,
    pub ranks: Vec<RankUsage>,
    pub gpus: Vec<GpuUsage>,
}

impl NodeUsage {
    /// `gpus`: the slots and UUIDs of the job's GPUs. `reply`: the agent's response, or why there is none.
    pub fn new<'a>(
        node: &str,
        gpus: impl Iterator<Item = (u32, &'a str)>,
        reply: Result<&v1::MeasureReply, &str>,
    ) -> Self {
        let sample = |uuid: &str| reply.ok()?.gpus.iter().find(|gpu| gpu.uuid == uuid);
        Self {
            node: node.to_owned(),
            error: reply.err().map(str::to_owned),
            ranks: reply.iter().flat_map(|reply| &reply.ranks).map(RankUsage::new).collect(),
            gpus: gpus.map(|(slot, uuid)| GpuUsage::new(slot, uuid, sample(uuid))).collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct RankUsage {
    pub rank: u32,
    pub mem_mib: u64,
    pub peak_mem_mib: u64,
    pub cpu_ms: u64,
}

impl RankUsage {
    pub fn new(rank: &v1::MeasuredRank) -> Self {
        Self { rank: rank.rank, mem_mib: rank.mem_mib, peak_mem_mib: rank.peak_mem_mib, cpu_ms: rank.cpu_ms }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct GpuUsage {
    pub slot: u32,
    pub uuid: String,
    pub busy_pct: Option<u32>,
    pub mean_busy_pct: Option<u32>,
    pub mem_mib: Option<u64>,
    pub peak_mem_mib: Option<u64>,
    /// Sampled every 10 s.
    pub seen_ms_ago: Option<u64>,
}

impl GpuUsage {
    pub fn new(slot: u32, uuid: &str, sample: Option<&v1::MeasuredGpu>) -> Self {
        Self {
            slot,
            uuid: uuid.to_owned(),
            busy_pct: sample.and_then(|sample| sample.busy_pct),
            mean_busy_pct: sample.and_then(|sample| sample.mean_busy_pct),
            mem_mib: sample.map(|sample| sample.mem_mib),
            peak_mem_mib: sample.map(|sample| sample.peak_mem_mib),
            seen_ms_ago: sample.map(|sample| sample.seen_ms_ago),
        }
    }
}
