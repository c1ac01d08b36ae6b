use serde_json::{Value, json};

use super::job::part;
use super::none_if_empty;
use crate::v1;

/// Why a job waits, and when it starts.
pub fn why(why: &v1::Why) -> Value {
    let time = |unix_ms: i64| none_if_empty(&super::time(unix_ms));
    json!({
        "job": (why.job_id != 0).then_some(why.job_id),
        "state": why.state,
        "code": none_if_empty(&why.code),
        "reason": none_if_empty(&why.reason),
        "advice": none_if_empty(&why.advice),
        "holders": why.holders.iter().map(|holder| json!({
            "job": holder.job_id,
            "name": holder.name,
            "user": holder.user,
            "node": none_if_empty(&holder.node),
            "gpus": holder.gpus,
            "cores": holder.cores,
            "mem_mib": holder.mem_mib,
            "devices": holder.devices,
            "ends": time(holder.ends_unix_ms),
            "waits": holder.waits,
        })).collect::<Vec<_>>(),
        "soonest": time(why.soonest_unix_ms),
        "latest": time(why.latest_unix_ms),
        "assumes": why.assumes,
        "changes": why.changes.iter().map(|change| json!({
            "ask": change.ask,
            "now": change.now,
            "latest": time(change.latest_unix_ms),
        })).collect::<Vec<_>>(),
        "placement": why.parts.iter().map(part).collect::<Vec<_>>(),
        "now": time(why.now_unix_ms),
        "revision": why.revision,
    })
}

/// The answer to a submission. `directory` is where the job's processes start, empty for the default.
pub fn submitted(reply: &v1::SubmitJobReply, request_id: &[u8], directory: &str, why: Option<&v1::Why>) -> Value {
    json!({
        "id": reply.job_id,
        "replayed": reply.replayed,
        "revision": reply.revision,
        "request_id": crate::request_text(request_id),
        "directory": none_if_empty(directory),
        "hopeless": none_if_empty(&reply.hopeless),
        "why": why.map(self::why),
    })
}
