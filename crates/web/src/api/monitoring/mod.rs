//! The operations that observe the cluster: keys, events, reports, probes and metrics.

mod events;
mod keys;
mod reports;
mod system;

use axum::http::Method;
use serde_json::json;

use crate::openapi::Operation;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/keys", "listKeys", keys::list)
            .summary("List the cluster's state as keys, like ares get --prefix"),
        Operation::new(Method::GET, "/v1/events", "watchKeys", events::watch)
            .summary("Stream key changes as server-sent events, each with its revision as id and a Change as data")
            .header("Last-Event-ID", json!({ "type": "string" }), "Resume after this revision, on any replica")
            .events::<events::Change>(),
        Operation::new(Method::GET, "/v1/report/usage", "reportUsage", reports::usage)
            .summary("Report held, busy and lost GPU time, like ares report usage"),
        Operation::new(Method::GET, "/v1/report/idle", "reportIdle", reports::idle)
            .summary("List running jobs with idle GPUs"),
        Operation::new(Method::GET, "/v1/report/service", "reportService", reports::service)
            .summary("Report how long each tenant's jobs waited to start"),
        Operation::new(Method::GET, "/v1/report/efficiency", "reportEfficiency", reports::efficiency)
            .summary("All GPU time, split into busy, idle, lost, free and out of service"),
        Operation::new(Method::GET, "/v1/report/budget", "reportBudget", reports::budget)
            .summary("This month's balance of each tenant that has a GPU-hour budget"),
        Operation::new(Method::GET, "/v1/cluster", "showCluster", system::cluster)
            .summary("Get the status of this replica and its cluster"),
        Operation::new(Method::GET, "/version", "showVersion", system::version).summary("Get this replica's version"),
        Operation::new(Method::GET, "/metrics", "scrape", system::metrics)
            .summary("Get metrics in Prometheus text format 0.0.4")
            .produces("text/plain"),
        Operation::new(Method::GET, "/metrics/gpus", "scrapeGpus", system::gpu_metrics)
            .summary("Get per-GPU Prometheus metrics; empty except on the leader")
            .produces("text/plain"),
        Operation::new(Method::GET, "/livez", "isLive", system::live)
            .summary("Check that the replica is responding")
            .produces("text/plain"),
        Operation::new(Method::GET, "/readyz", "isReady", system::ready)
            .summary("Check that the replica can reach a leader")
            .produces("text/plain"),
        Operation::new(Method::GET, "/openapi.json", "describe", system::openapi)
            .summary("Get this OpenAPI document")
            .produces("application/json"),
        Operation::new(Method::GET, "/docs", "readManual", system::docs)
            .summary("Get this document as HTML")
            .produces("text/html"),
    ]
}
