//! Clusters, the starts that they estimate, and the jobs that they lend.

use serde_json::{Value, json};

use super::{none_if_empty, time};
use crate::v1;

/// The figures are null for a partner that was not heard.
pub fn known_cluster(known: &v1::KnownCluster) -> Value {
    let summary = known.summary.clone().unwrap_or_default();
    let stock = |stock: &v1::GpuStock| json!({ "type": stock.gpu_type, "all": stock.all, "free": stock.free, "price": price(stock.price) });
    json!({
        "name": none_if_empty(&summary.name),
        "id": summary.cluster_id,
        "region": none_if_empty(&summary.region),
        "state": known.state,
        "heard_ms": known.heard_ms,
        "trouble": none_if_empty(&known.trouble),
        "data": summary.data,
        "takes_guests": known.heard_ms.filter(|_| known.state != "HERE").map(|_| summary.takes_guests),
        "lent": known.lent,
        "guests": known.guests,
        "guest_account": none_if_empty(&known.account),
        "guest_tenant": none_if_empty(&known.tenant),
        "leaving": known.is_leaving,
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
        "reason": none_if_empty(&start.reason),
        "no_guests": none_if_empty(&start.no_guests),
        "code": none_if_empty(&start.code),
        "trouble": none_if_empty(&start.trouble),
    })
}

fn price(hundredths: u32) -> f64 {
    f64::from(hundredths) / 100.0
}

/// Where a job may run, where it is lent, and whose guest it is.
pub(super) fn of_job(job: &v1::Job, abroad: Option<v1::Abroad>) -> Value {
    let anywhere = abroad.is_some();
    let v1::Abroad { clusters, region, max_price, data, return_after_ms, .. } = abroad.unwrap_or_default();
    let lent = job.lent.as_ref().map(|lent| {
        let id = (lent.job_id != 0).then_some(lent.job_id);
        json!({ "cluster": lent.cluster, "id": id, "since": time(lent.since_unix_ms) })
    });
    json!({
        "anywhere": anywhere && clusters.is_empty() && region.is_empty(),
        "clusters": clusters,
        "region": none_if_empty(&region),
        "max_price": max_price.map(price),
        "data_mib": data,
        "return_after_ms": (return_after_ms > 0).then_some(return_after_ms),
        "lent": lent,
        "home": none_if_empty(&job.home),
    })
}
