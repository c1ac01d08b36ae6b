use serde_json::{Value, json};

use super::{none_if_empty, time};
use crate::v1;

/// Here 0 is a time like any other.
fn midnight(unix_ms: i64) -> String {
    if unix_ms == 0 { jiff::Timestamp::UNIX_EPOCH.to_string() } else { time(unix_ms) }
}

/// The key of a row for one of the words that a report is grouped by.
pub fn usage_key(by: &str) -> String {
    by.replace('-', "_")
}

/// What a row has for that word; empty if it has nothing.
pub fn usage_name<'a>(row: &'a v1::UsageRow, by: &str) -> &'a str {
    match by {
        "day" => &row.period,
        "month" => row.period.get(.."2026-11".len()).unwrap_or_default(),
        "tenant" => &row.tenant,
        "user" => &row.user,
        _ => &row.gpu_type,
    }
}

pub fn usage_report(report: &v1::UsageReport) -> Value {
    json!({
        "since": midnight(report.since_unix_ms),
        "until": midnight(report.until_unix_ms),
        "by": report.by,
        "rows": report.rows.iter().map(|row| usage_row(row, &report.by)).collect::<Vec<_>>(),
        "total": usage(&report.total.unwrap_or_default()),
        "partial": report.partial,
    })
}

/// It has a key for each word of `by`.
pub fn usage_row(row: &v1::UsageRow, by: &[String]) -> Value {
    let mut document = usage(&row.usage.unwrap_or_default());
    by.iter().for_each(|by| document[usage_key(by)] = none_if_empty(usage_name(row, by)));
    document
}

fn usage(usage: &v1::Usage) -> Value {
    json!({
        "held_gpu_ms": usage.held_gpu_ms,
        "measured_gpu_ms": usage.measured_gpu_ms,
        "busy_gpu_ms": usage.busy_gpu_ms,
        "lost_gpu_ms": usage.lost_gpu_ms,
        "core_ms": usage.core_ms,
        "succeeded": usage.succeeded,
        "failed": usage.failed,
        "timed_out": usage.timed_out,
        "cancelled": usage.cancelled,
    })
}

pub fn idle_report(report: &v1::IdleReport) -> Value {
    json!({
        "for_ms": report.for_ms,
        "jobs": report.jobs.iter().map(idle_job).collect::<Vec<_>>(),
        "held_gpus": report.held_gpus,
        "idle_gpus": report.idle_gpus,
        "unmeasured_gpus": report.unmeasured_gpus,
        "partial": report.partial,
    })
}

pub fn idle_job(job: &v1::IdleJob) -> Value {
    json!({
        "id": job.job_id,
        "name": job.name,
        "user": job.user,
        "tenant": job.tenant,
        "gpu_type": job.gpu_type,
        "gpus": job.gpus,
        "idle_gpus": job.idle_gpus,
        "idle_ms": job.idle_ms,
        "nodes": job.nodes,
    })
}

pub fn service_report(report: &v1::ServiceReport) -> Value {
    json!({
        "since": midnight(report.since_unix_ms),
        "until": midnight(report.until_unix_ms),
        "tenants": report.tenants.iter().map(tenant_service).collect::<Vec<_>>(),
    })
}

/// Whether the tenant got what it is promised; `None` without a promise, or without a job that counts.
pub fn is_promise_kept(service: &v1::TenantService) -> Option<bool> {
    service.share_ppm.filter(|_| service.target_ppm > 0).map(|share_ppm| share_ppm >= service.target_ppm)
}

pub fn tenant_service(service: &v1::TenantService) -> Value {
    let judged = |count: u64| (service.within_ms > 0).then_some(count);
    json!({
        "tenant": service.tenant,
        "started": service.started,
        "mean_wait_ms": (service.started > 0).then_some(service.mean_wait_ms),
        "median_within_ms": service.median_within_ms,
        "p95_within_ms": service.p95_within_ms,
        "within_ms": judged(service.within_ms),
        "target_ppm": (service.target_ppm > 0).then_some(service.target_ppm),
        "in_time": judged(service.in_time),
        "late": judged(service.late),
        "overdue": judged(service.overdue),
        "share_ppm": service.share_ppm,
        "kept": is_promise_kept(service),
    })
}
