//! What operators configure: tenants, priorities, partitions, licenses, the policy and reservations.

use std::collections::HashMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::{Timestamp, non_empty, non_zero, or_never, spelled};

/// A tenant, as `ares tenant list -o json` prints it.
#[derive(Serialize, JsonSchema)]
pub struct Tenant {
    pub name: String,
    pub parent: Option<String>,
    pub weight: u32,
    pub guaranteed: HashMap<String, u32>,
    pub limit_gpus: Option<u32>,
    pub limit_by_type: HashMap<String, u32>,
    pub limit_cores: Option<u32>,
    pub limit_mem_mib: Option<u64>,
    /// GPU time per calendar month; the budget report has the balance.
    pub budget_gpu_ms: Option<u64>,
    pub may_borrow: bool,
    pub default_limit_ms: u64,
    pub max_limit_ms: u64,
    pub max_pending: u64,
    pub idle: Option<IdlePolicy>,
    pub max_pending_per_user: u64,
    pub default_priority_class: Option<String>,
    pub owners: Vec<String>,
    pub members: Vec<String>,
    /// Whether its listed members may read each other's jobs, output and files.
    pub members_read: bool,
    /// Users whose jobs belong to it if they name no tenant.
    pub default_for: Vec<String>,
    pub limit_gpus_per_user: Option<u32>,
    pub limit_jobs_per_user: Option<u32>,
    pub start_within_ms: Option<u64>,
    pub start_share_ppm: Option<u32>,
    pub used_gpus: HashMap<String, u32>,
    /// In thousandths; used_gpus is rounded up.
    pub used_gpu_milli: HashMap<String, u64>,
    pub used_cores: u32,
    pub used_mem_mib: u64,
    pub live_jobs: u64,
    pub running_jobs: u64,
    pub usage_gpu_ms: u64,
    pub usage_core_ms: u64,
    pub fair_ppm: u32,
    pub used_ppm: u32,
    pub owed_gpu_ms: i64,
}

impl Tenant {
    pub fn new(tenant: &v1::Tenant) -> Self {
        Self {
            name: tenant.name.clone(),
            parent: non_empty(&tenant.parent),
            weight: tenant.weight,
            guaranteed: tenant.guaranteed.clone(),
            limit_gpus: tenant.limit_gpus,
            limit_by_type: tenant.limit_by_type.clone(),
            limit_cores: tenant.limit_cores,
            limit_mem_mib: tenant.limit_mem_mib,
            budget_gpu_ms: tenant.budget.as_ref().map(|budget| budget.budget_gpu_ms),
            may_borrow: tenant.may_borrow,
            default_limit_ms: tenant.default_limit_ms,
            max_limit_ms: tenant.max_limit_ms,
            max_pending: tenant.max_pending,
            idle: tenant.idle.as_ref().map(IdlePolicy::new),
            max_pending_per_user: tenant.max_pending_per_user,
            default_priority_class: non_empty(&tenant.default_priority_class),
            owners: tenant.owners.clone(),
            members: tenant.members.clone(),
            members_read: tenant.members_read,
            default_for: tenant.default_for.clone(),
            limit_gpus_per_user: tenant.limit_gpus_per_user,
            limit_jobs_per_user: tenant.limit_jobs_per_user,
            start_within_ms: non_zero(tenant.start_within_ms),
            start_share_ppm: non_zero(tenant.start_share_ppm),
            used_gpus: tenant.used_gpus.clone(),
            used_gpu_milli: tenant.used_gpu_milli.clone(),
            used_cores: tenant.used_cores,
            used_mem_mib: tenant.used_mem_mib,
            live_jobs: tenant.live_jobs,
            running_jobs: tenant.running_jobs,
            usage_gpu_ms: tenant.usage_gpu_ms,
            usage_core_ms: tenant.usage_core_ms,
            fair_ppm: tenant.fair_ppm,
            used_ppm: tenant.used_ppm,
            owed_gpu_ms: tenant.owed_gpu_ms,
        }
    }
}

/// Waiting jobs that exceed a maximum because of a change of settings. They are left as they are.
#[derive(Serialize, JsonSchema)]
pub struct ExceedingJobs {
    /// The maximum, as a key of the site file; limit-gpus stands for all limits on GPUs.
    pub setting: String,
    pub count: u64,
    /// The first 1,000.
    pub job_ids: Vec<u64>,
    /// The command that makes these jobs fit, or cancels them if none can.
    pub command: String,
}

impl ExceedingJobs {
    pub fn new(jobs: v1::ExceedingJobs) -> Self {
        let v1::ExceedingJobs { setting, count, job_ids, command } = jobs;
        Self { setting, count, job_ids, command }
    }
}

/// A priority class, as in `ares priority list -o json`.
#[derive(Serialize, JsonSchema)]
pub struct Priority {
    pub name: String,
    pub value: i32,
    pub tenants: Vec<String>,
    pub preempts: bool,
    pub preemptible: bool,
    pub across_tenants: bool,
}

impl Priority {
    pub fn new(priority: &v1::Priority) -> Self {
        Self {
            name: priority.name.clone(),
            value: priority.value,
            tenants: priority.tenants.clone(),
            preempts: priority.preempts,
            preemptible: priority.preemptible,
            across_tenants: priority.across_tenants,
        }
    }
}

#[derive(Serialize)]
pub struct Partition {
    pub name: String,
    pub constraint: String,
    pub default_limit_ms: u64,
    pub max_limit_ms: u64,
    pub default: bool,
    pub nodes: Vec<String>,
    pub tenants: Vec<String>,
    pub owners: Vec<String>,
}

impl Partition {
    pub fn new(partition: &v1::Partition) -> Self {
        Self {
            name: partition.name.clone(),
            constraint: partition.constraint.clone(),
            default_limit_ms: partition.default_limit_ms,
            max_limit_ms: partition.max_limit_ms,
            default: partition.is_default,
            nodes: partition.nodes.clone(),
            tenants: partition.tenants.clone(),
            owners: partition.owners.clone(),
        }
    }
}

#[derive(Serialize)]
pub struct License {
    pub name: String,
    pub count: u32,
    pub held: u32,
}

impl License {
    pub fn new(license: &v1::License) -> Self {
        Self { name: license.name.clone(), count: license.count, held: license.held }
    }
}

/// The policy, as in `ares policy show -o json`. Durations are given both in ms and in command-line syntax.
#[derive(Serialize, JsonSchema)]
pub struct Policy {
    pub order: String,
    pub reservations: u32,
    pub aged_after_ms: u64,
    pub min_run_ms: u64,
    pub preemptions: u32,
    pub claim_ms: u64,
    /// The longest grace period of a preempted job; 0 is no cap.
    pub preempt_grace_ms: u64,
    pub turn_gpu_ms: u64,
    pub turn_run_ms: u64,
    pub turn_wait_ms: u64,
    pub lease_ms: u64,
    pub aged_after: String,
    pub min_run: String,
    pub claim: String,
    pub turn_gpu_time: String,
    pub turn_run: String,
    pub turn_wait: String,
    pub idle: Option<IdlePolicy>,
    /// Whose jobs may share a GPU: anyone, same-user or off.
    pub gpu_sharing: Option<String>,
    pub lease: String,
    /// The default for jobs; 0 is none.
    pub stall_timeout_ms: u64,
    /// The default for jobs; 0 is none.
    pub stall_startup_ms: u64,
    pub default_priority_class: Option<String>,
    pub max_priority: Option<i32>,
    pub trace_collector: Option<String>,
    /// Limit per upload, uncompressed.
    pub upload_size_mib: Option<u64>,
    /// Limit per upload.
    pub upload_files: Option<u64>,
    /// Limit on each user's uploads, compressed.
    pub upload_quota_mib: Option<u64>,
    /// How long an unused upload is kept.
    pub upload_keep_ms: Option<u64>,
    /// Limit on a managed checkpoint, over all nodes of its job.
    pub checkpoint_size_mib: Option<u64>,
    /// A user's new jobs wait while their stored files take this much.
    pub checkpoint_quota_mib: Option<u64>,
    /// How long a job's files and output stay after its end; null while each agent has a retention of its own.
    pub keep_files_ms: Option<u64>,
}

impl Policy {
    pub fn new(policy: &v1::Policy) -> Self {
        Self {
            order: policy.order.clone(),
            reservations: policy.reservations,
            aged_after_ms: policy.aged_after_ms,
            min_run_ms: policy.min_run_ms,
            preemptions: policy.preemptions,
            claim_ms: policy.claim_ms,
            preempt_grace_ms: policy.preempt_grace_ms,
            turn_gpu_ms: policy.turn_gpu_ms,
            turn_run_ms: policy.turn_run_ms,
            turn_wait_ms: policy.turn_wait_ms,
            lease_ms: policy.lease_ms,
            stall_timeout_ms: policy.stall_timeout_ms,
            stall_startup_ms: policy.stall_startup_ms,
            aged_after: or_never(policy.aged_after_ms),
            min_run: spelled(policy.min_run_ms),
            claim: spelled(policy.claim_ms),
            turn_gpu_time: spelled(policy.turn_gpu_ms),
            turn_run: spelled(policy.turn_run_ms),
            turn_wait: or_never(policy.turn_wait_ms),
            idle: policy.idle.as_ref().map(IdlePolicy::new),
            gpu_sharing: non_empty(&policy.gpu_sharing),
            lease: spelled(policy.lease_ms),
            default_priority_class: non_empty(&policy.default_priority_class),
            max_priority: policy.max_priority,
            trace_collector: non_empty(&policy.trace_collector),
            upload_size_mib: policy.uploads.map(|limits| limits.max_mib),
            upload_files: policy.uploads.map(|limits| limits.max_files),
            upload_quota_mib: policy.uploads.map(|limits| limits.quota_mib),
            upload_keep_ms: policy.uploads.map(|limits| limits.keep_ms),
            checkpoint_size_mib: policy.checkpoint_size_mib,
            checkpoint_quota_mib: policy.checkpoint_quota_mib,
            keep_files_ms: policy.keep_files_ms,
        }
    }
}

/// What happens to jobs with idle GPUs, including inherited settings.
#[derive(Serialize, JsonSchema)]
pub struct IdlePolicy {
    #[schemars(extend("enum" = ["off", "dry-run", "warn", "preempt"]))]
    pub mode: String,
    pub window_ms: u64,
    pub grace_ms: u64,
    pub threshold_pct: u32,
    pub exempt_classes: Vec<String>,
    /// Repeats the fields that are inherited or defaults.
    pub inherited: serde_json::Map<String, serde_json::Value>,
}

impl IdlePolicy {
    fn new(policy: &v1::IdlePolicy) -> Self {
        let v1::IdlePolicy { mode, window_ms, grace_ms, threshold_pct, exempt_classes, inherited } = policy.clone();
        let view = Self { mode, window_ms, grace_ms, threshold_pct, exempt_classes, inherited: serde_json::Map::new() };
        let values = super::to_json(&view);
        Self { inherited: inherited.iter().map(|name| (name.clone(), values[name].clone())).collect(), ..view }
    }
}

/// A reservation, as `ares reservation list -o json` prints it.
#[derive(Serialize, JsonSchema)]
pub struct Reservation {
    pub name: String,
    #[schemars(extend("enum" = ["AHEAD", "ACTIVE"]))]
    pub state: &'static str,
    pub maintenance: bool,
    pub tenants: Vec<String>,
    pub users: Vec<String>,
    pub nodes: Vec<String>,
    pub start: Timestamp,
    pub end: Timestamp,
    pub duration_ms: u64,
    pub requeue: bool,
    /// Other jobs' attempts on the reserved nodes.
    pub strangers: u32,
    pub reason: Option<String>,
}

impl Reservation {
    pub fn new(reservation: &v1::Reservation) -> Self {
        Self {
            name: reservation.name.clone(),
            state: reservation_state(reservation),
            maintenance: reservation.maintenance,
            tenants: reservation.tenants.clone(),
            users: reservation.users.clone(),
            nodes: reservation.nodes.clone(),
            start: Timestamp::new(reservation.start_unix_ms),
            end: Timestamp::new(reservation.end_unix_ms),
            duration_ms: reservation.end_unix_ms.abs_diff(reservation.start_unix_ms),
            requeue: reservation.requeue,
            strangers: reservation.strangers,
            reason: non_empty(&reservation.reason),
        }
    }
}

pub fn reservation_state(window: &v1::Reservation) -> &'static str {
    if window.begun { "ACTIVE" } else { "AHEAD" }
}
