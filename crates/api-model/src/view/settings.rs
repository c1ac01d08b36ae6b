//! What operators configure: tenants, priorities, partitions, licenses, the policy and reservations.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::{Timestamp, non_empty};
pub use crate::settings::policy::Policy;
pub use crate::settings::tenant::Tenant;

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
        let v1::ExceedingJobs { setting, count, job_ids, command, services: _ } = jobs;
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
    pub(crate) fn new(policy: &v1::IdlePolicy) -> Self {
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
