//! Totals of the unfinished jobs, as in `ares queue --by`.

use proto::gpu_share::fraction;
use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use vocabulary::text::memory;

use super::format::{format_gpus, non_empty};

/// What the jobs can be grouped by.
pub const QUEUE_GROUPINGS: [&str; 4] = ["user", "tenant", "partition", "gpu-type"];

/// Whether groups of this kind have limits. The others have free GPUs.
pub fn grouping_has_limits(by: &str) -> bool {
    matches!(by, "user" | "tenant")
}

/// A row of `ares queue --by`, with the field that it is grouped by. Each task of an array counts as a job.
#[derive(Serialize, JsonSchema)]
pub struct QueueGroup {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// One or several partitions, separated by commas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<String>,
    /// One or several types, separated by commas; any; or none for jobs without GPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_type: Option<String>,
    pub running_jobs: u64,
    pub held_gpus: f64,
    pub waiting_jobs: u64,
    /// The least that the waiting jobs can start with.
    pub waiting_gpus: f64,
    /// The waiting jobs that a hold, a dependency, a begin time, a retry delay or their array's limit keeps from starting.
    pub blocked_jobs: u64,
    /// Among the other waiting jobs: since one became eligible, or since its last attempt.
    pub longest_wait_ms: Option<u64>,
    /// For users and tenants, the most used first.
    pub limits: Vec<QueueLimit>,
    /// For partitions, GPU types and the total: whole GPUs that a job could take now.
    pub free_gpus: Option<u32>,
    pub total_gpus: Option<u32>,
}

impl QueueGroup {
    /// `by` is empty for the total.
    pub fn new(group: &v1::QueueGroup, by: &str) -> Self {
        let name_if = |field: &str| (by == field).then(|| group.name.clone());
        Self {
            user: name_if("user"),
            tenant: name_if("tenant"),
            partition: name_if("partition"),
            gpu_type: name_if("gpu-type"),
            running_jobs: group.running_jobs,
            held_gpus: fraction(group.held_gpu_milli),
            waiting_jobs: group.waiting_jobs,
            waiting_gpus: fraction(group.waiting_gpu_milli),
            blocked_jobs: group.blocked_jobs,
            longest_wait_ms: group.longest_wait_ms,
            limits: group.limits.iter().map(QueueLimit::new).collect(),
            free_gpus: group.free_gpus,
            total_gpus: group.total_gpus,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct QueueLimit {
    /// The tenant that sets it, and it covers the tenants below. With `rule`: the tenant that it counts, or empty.
    pub tenant: String,
    /// The rule that sets it.
    pub rule: Option<String>,
    /// It applies to each user, not to the tenant as a whole.
    pub per_user: bool,
    /// GPUS, CORES, MEM_MIB or JOBS.
    pub resource: String,
    pub gpu_type: Option<String>,
    pub used: f64,
    pub limit: f64,
}

impl QueueLimit {
    fn new(limit: &v1::QueueLimit) -> Self {
        let amount = |amount: u64| if limit.resource == "GPUS" { fraction(amount) } else { amount as f64 };
        Self {
            tenant: limit.tenant.clone(),
            rule: non_empty(&limit.rule),
            per_user: limit.per_user,
            resource: limit.resource.clone(),
            gpu_type: non_empty(&limit.gpu_type),
            used: amount(limit.used),
            limit: amount(limit.limit),
        }
    }
}

/// `6/8 GPUs per user in lab`, `12/16 h100 GPUs of tenant lab`.
fn describe_limit(limit: &v1::QueueLimit) -> String {
    let v1::QueueLimit { tenant, rule, per_user, resource, gpu_type, used, limit } = limit;
    let amounts = match resource.as_str() {
        "GPUS" if gpu_type.is_empty() => format!("{}/{} GPUs", format_gpus(*used), format_gpus(*limit)),
        "GPUS" => format!("{}/{} {gpu_type} GPUs", format_gpus(*used), format_gpus(*limit)),
        "MEM_MIB" => format!("{}/{}", memory(*used), memory(*limit)),
        other => format!("{used}/{limit} {}", other.to_lowercase()),
    };
    if !rule.is_empty() {
        return format!("{amounts} {} rule {rule}", if *per_user { "per user in" } else { "of" });
    }
    format!("{amounts} {} {tenant}", if *per_user { "per user in" } else { "of tenant" })
}

/// The group's most used limit, or its free and total GPUs; `-` if it has neither.
pub fn limit_or_free(group: &v1::QueueGroup) -> String {
    match (group.limits.first(), group.free_gpus.zip(group.total_gpus)) {
        (Some(limit), _) => describe_limit(limit),
        (None, Some((free, total))) => format!("{free}/{total}"),
        (None, None) => "-".to_owned(),
    }
}
