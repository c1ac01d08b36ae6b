//! Clusters, and the starts that they estimate.

use serde_json::{Value, json};

use super::{none_if_empty, time};
use crate::v1;

/// The figures are null for a partner that was not heard.
pub fn known_cluster(known: &v1::KnownCluster) -> Value {
    let summary = known.summary.clone().unwrap_or_default();
    let stock = |stock: &v1::GpuStock| json!({ "type": stock.gpu_type, "all": stock.all, "free": stock.free });
    json!({
        "name": none_if_empty(&summary.name),
        "id": summary.cluster_id,
        "region": none_if_empty(&summary.region),
        "state": known.state,
        "heard_ms": known.heard_ms,
        "trouble": none_if_empty(&known.trouble),
        "addresses": summary.addresses,
        "gpus": known.heard_ms.map(|_| summary.gpus.iter().map(stock).collect::<Vec<_>>()),
        "running_jobs": known.heard_ms.map(|_| summary.running_jobs),
        "waiting_jobs": known.heard_ms.map(|_| summary.waiting_jobs),
    })
}

pub fn start_elsewhere(start: &v1::StartElsewhere, now_unix_ms: i64) -> Value {
    json!({
        "cluster": start.cluster,
        "now": start.latest_ms == Some(0),
        "latest": start.latest_ms.map(|ms| time(now_unix_ms.saturating_add_unsigned(ms))),
        "code": none_if_empty(&start.code),
        "trouble": none_if_empty(&start.trouble),
    })
}
