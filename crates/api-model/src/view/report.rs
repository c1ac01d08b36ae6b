//! The usage, idle and service reports.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::{Timestamp, non_empty, non_zero};

/// The JSON key of a grouping field.
pub fn usage_key(by: &str) -> String {
    by.replace('-', "_")
}

/// The row's value for a grouping field; empty if it has none.
pub fn usage_name<'a>(row: &'a v1::UsageRow, by: &str) -> &'a str {
    match by {
        "day" => &row.period,
        "month" => row.period.get(.."2026-11".len()).unwrap_or_default(),
        "tenant" => &row.tenant,
        "user" => &row.user,
        _ => &row.gpu_type,
    }
}

/// As `ares report usage -o json` prints it.
#[derive(Serialize, JsonSchema)]
pub struct UsageReport {
    pub since: Timestamp,
    pub until: Timestamp,
    pub by: Vec<String>,
    pub rows: Vec<Usage>,
    pub total: Usage,
}

impl UsageReport {
    pub fn new(report: &v1::UsageReport) -> Self {
        Self {
            since: Timestamp::or_epoch(report.since_unix_ms),
            until: Timestamp::or_epoch(report.until_unix_ms),
            by: report.by.clone(),
            rows: report.rows.iter().map(|row| Usage::new(row, &report.by)).collect(),
            total: Usage::new(&v1::UsageRow { usage: report.total, ..Default::default() }, &[]),
        }
    }
}

/// Times are summed over GPUs or cores. Each row includes the fields that the report is grouped by.
#[derive(Serialize, JsonSchema)]
pub struct Usage {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub day: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub month: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_type: Option<Option<String>>,
    pub held_gpu_ms: u64,
    /// GPU time of finished attempts whose load was measured.
    pub measured_gpu_ms: u64,
    /// The busy part of the measured time.
    pub busy_gpu_ms: u64,
    /// GPU time since the last checkpoint of preempted or lost attempts.
    pub lost_gpu_ms: u64,
    pub core_ms: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub timed_out: u64,
    pub cancelled: u64,
}

impl Usage {
    pub fn new(row: &v1::UsageRow, by: &[String]) -> Self {
        let usage = row.usage.unwrap_or_default();
        let group = |key: &str| by.iter().find(|by| usage_key(by) == key).map(|by| non_empty(usage_name(row, by)));
        Self {
            day: group("day"),
            month: group("month"),
            tenant: group("tenant"),
            user: group("user"),
            gpu_type: group("gpu_type"),
            held_gpu_ms: usage.held_gpu_ms,
            measured_gpu_ms: usage.measured_gpu_ms,
            busy_gpu_ms: usage.busy_gpu_ms,
            lost_gpu_ms: usage.lost_gpu_ms,
            core_ms: usage.core_ms,
            succeeded: usage.succeeded,
            failed: usage.failed,
            timed_out: usage.timed_out,
            cancelled: usage.cancelled,
        }
    }
}

/// As `ares report idle -o json` prints it.
#[derive(Serialize, JsonSchema)]
pub struct IdleReport {
    pub for_ms: u64,
    pub jobs: Vec<IdleJob>,
    /// Like the next two, rounded up if jobs hold shares of GPUs.
    pub held_gpus: u64,
    pub idle_gpus: u64,
    pub unmeasured_gpus: u64,
    /// The same counts in thousandths of a GPU.
    pub held_gpus_milli: u64,
    pub idle_gpus_milli: u64,
    pub unmeasured_gpus_milli: u64,
}

impl IdleReport {
    pub fn new(report: &v1::IdleReport) -> Self {
        Self {
            for_ms: report.for_ms,
            jobs: report.jobs.iter().map(IdleJob::new).collect(),
            held_gpus: report.held_gpus,
            idle_gpus: report.idle_gpus,
            unmeasured_gpus: report.unmeasured_gpus,
            held_gpus_milli: report.held_gpus_milli,
            idle_gpus_milli: report.idle_gpus_milli,
            unmeasured_gpus_milli: report.unmeasured_gpus_milli,
        }
    }
}

/// A running job with idle GPUs.
#[derive(Serialize, JsonSchema)]
pub struct IdleJob {
    pub id: u64,
    pub name: String,
    pub user: String,
    pub tenant: String,
    pub gpu_type: String,
    pub gpus: u32,
    pub idle_gpus: u32,
    /// The same counts in thousandths of a GPU, which are exact for a share.
    pub gpus_milli: u64,
    pub idle_gpus_milli: u64,
    pub idle_ms: u64,
    pub nodes: Vec<String>,
    /// The idle policy exempts its priority class or its tenant.
    pub exempt: bool,
}

impl IdleJob {
    pub fn new(job: &v1::IdleJob) -> Self {
        Self {
            id: job.job_id,
            name: job.name.clone(),
            user: job.user.clone(),
            tenant: job.tenant.clone(),
            gpu_type: job.gpu_type.clone(),
            gpus: job.gpus,
            idle_gpus: job.idle_gpus,
            gpus_milli: job.gpus_milli,
            idle_gpus_milli: job.idle_gpus_milli,
            idle_ms: job.idle_ms,
            nodes: job.nodes.clone(),
            exempt: job.exempt,
        }
    }
}

/// As `ares report waits -o json` prints it.
#[derive(Serialize, JsonSchema)]
pub struct ServiceReport {
    pub since: Timestamp,
    pub until: Timestamp,
    pub tenants: Vec<TenantService>,
}

impl ServiceReport {
    pub fn new(report: &v1::ServiceReport) -> Self {
        Self {
            since: Timestamp::or_epoch(report.since_unix_ms),
            until: Timestamp::or_epoch(report.until_unix_ms),
            tenants: report.tenants.iter().map(TenantService::new).collect(),
        }
    }
}

/// Wait times of a tenant and its subtenants; shares are in parts per million.
#[derive(Serialize, JsonSchema)]
pub struct TenantService {
    pub tenant: String,
    pub started: u64,
    pub mean_wait_ms: Option<u64>,
    pub median_within_ms: Option<u64>,
    pub p95_within_ms: Option<u64>,
    pub within_ms: Option<u64>,
    pub target_ppm: Option<u32>,
    pub in_time: Option<u64>,
    pub late: Option<u64>,
    pub overdue: Option<u64>,
    pub share_ppm: Option<u32>,
    pub kept: Option<bool>,
}

impl TenantService {
    pub fn new(service: &v1::TenantService) -> Self {
        let has_target = service.within_ms > 0;
        Self {
            tenant: service.tenant.clone(),
            started: service.started,
            mean_wait_ms: (service.started > 0).then_some(service.mean_wait_ms),
            median_within_ms: service.median_within_ms,
            p95_within_ms: service.p95_within_ms,
            within_ms: non_zero(service.within_ms),
            target_ppm: non_zero(service.target_ppm),
            in_time: has_target.then_some(service.in_time),
            late: has_target.then_some(service.late),
            overdue: has_target.then_some(service.overdue),
            share_ppm: service.share_ppm,
            kept: is_promise_kept(service),
        }
    }
}

/// Whether the tenant got what it is promised; `None` without a promise, or without a job that counts.
pub fn is_promise_kept(service: &v1::TenantService) -> Option<bool> {
    service.share_ppm.filter(|_| service.target_ppm > 0).map(|share_ppm| share_ppm >= service.target_ppm)
}

/// The output of `ares report efficiency -o json`.
#[derive(Serialize, JsonSchema)]
pub struct EfficiencyReport {
    pub since: Timestamp,
    pub until: Timestamp,
    pub rows: Vec<GpuTime>,
    pub total: GpuTime,
}

impl EfficiencyReport {
    pub fn new(report: &v1::EfficiencyReport) -> Self {
        Self {
            since: Timestamp::or_epoch(report.since_unix_ms),
            until: Timestamp::or_epoch(report.until_unix_ms),
            rows: report.rows.iter().map(|row| GpuTime::new(&row.period, row.time.unwrap_or_default())).collect(),
            total: GpuTime::new("", report.total.unwrap_or_default()),
        }
    }
}

/// Busy, idle, lost, free and out-of-service time add up to the capacity.
#[derive(Serialize, JsonSchema)]
pub struct GpuTime {
    /// A day in UTC, or a month where days are no longer kept; null in the total.
    pub period: Option<String>,
    pub capacity_gpu_ms: u64,
    pub busy_gpu_ms: u64,
    pub idle_gpu_ms: u64,
    /// Held since the last checkpoint by attempts that failed or were preempted.
    pub lost_gpu_ms: u64,
    pub free_gpu_ms: u64,
    pub out_of_service_gpu_ms: u64,
    /// The part of the busy time that is only assumed: the attempt is still running, or its GPUs reported no load.
    pub unmeasured_gpu_ms: u64,
}

impl GpuTime {
    fn new(period: &str, time: v1::GpuTime) -> Self {
        Self {
            period: non_empty(period),
            capacity_gpu_ms: time.capacity_gpu_ms,
            busy_gpu_ms: time.busy_gpu_ms,
            idle_gpu_ms: time.idle_gpu_ms,
            lost_gpu_ms: time.lost_gpu_ms,
            free_gpu_ms: time.free_gpu_ms,
            out_of_service_gpu_ms: time.out_of_service_gpu_ms,
            unmeasured_gpu_ms: time.unmeasured_gpu_ms,
        }
    }
}

/// The output of `ares report budget -o json`.
#[derive(Serialize, JsonSchema)]
pub struct BudgetReport {
    /// Only tenants that have a budget.
    pub tenants: Vec<Budget>,
}

impl BudgetReport {
    pub fn new(tenants: &[v1::Tenant]) -> Self {
        Self { tenants: tenants.iter().filter_map(Budget::new).collect() }
    }
}

/// A tenant's GPU-hour budget in the current month (UTC), including its subtenants.
#[derive(Serialize, JsonSchema)]
pub struct Budget {
    pub tenant: String,
    pub month: String,
    pub budget_gpu_ms: u64,
    pub used_gpu_ms: u64,
    /// What running and preempting jobs may still use.
    pub committed_gpu_ms: u64,
    /// The budget minus used and committed time; negative if it is overdrawn.
    pub balance_gpu_ms: i64,
}

impl Budget {
    fn new(tenant: &v1::Tenant) -> Option<Self> {
        let v1::Budget { month, budget_gpu_ms, used_gpu_ms, committed_gpu_ms, balance_gpu_ms } =
            tenant.budget.clone()?;
        Some(Self { tenant: tenant.name.clone(), month, budget_gpu_ms, used_gpu_ms, committed_gpu_ms, balance_gpu_ms })
    }
}
