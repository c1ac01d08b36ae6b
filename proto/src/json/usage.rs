//! What a running job uses on one of its machines.

use serde_json::{Value, json};

use crate::v1;

/// `gpus` has the indices and UUIDs of the job's GPUs on the node. `measurement` is the agent's response or error.
pub fn job_usage<'a>(
    node: &str,
    gpus: impl Iterator<Item = (u32, &'a str)>,
    measurement: Result<&v1::MeasureReply, &str>,
) -> Value {
    let rank = |rank: &v1::MeasuredRank| json!({ "rank": rank.rank, "mem_mib": rank.mem_mib, "peak_mem_mib": rank.peak_mem_mib, "cpu_ms": rank.cpu_ms });
    let gpu = |(slot, uuid): (u32, &str)| {
        let seen = measurement.iter().flat_map(|measurement| &measurement.gpus).find(|gpu| gpu.uuid == uuid);
        json!({
            "slot": slot,
            "uuid": uuid,
            "busy_pct": seen.and_then(|seen| seen.busy_pct),
            "mean_busy_pct": seen.and_then(|seen| seen.mean_busy_pct),
            "mem_mib": seen.map(|seen| seen.mem_mib),
            "peak_mem_mib": seen.map(|seen| seen.peak_mem_mib),
            "seen_ms_ago": seen.map(|seen| seen.seen_ms_ago),
        })
    };
    json!({
        "node": node,
        "error": measurement.err(),
        "ranks": measurement.iter().flat_map(|measurement| &measurement.ranks).map(rank).collect::<Vec<_>>(),
        "gpus": gpus.map(gpu).collect::<Vec<_>>(),
    })
}
