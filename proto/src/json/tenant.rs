use serde_json::{Value, json};

use super::{none_if_empty, or_never, spelled, time};
use crate::v1;

pub fn tenant(tenant: &v1::Tenant) -> Value {
    json!({
        "name": tenant.name,
        "parent": none_if_empty(&tenant.parent),
        "weight": tenant.weight,
        "guaranteed": tenant.guaranteed,
        "limit_gpus": tenant.limit_gpus,
        "limit_by_type": tenant.limit_by_type,
        "limit_cores": tenant.limit_cores,
        "limit_mem_mib": tenant.limit_mem_mib,
        "may_borrow": tenant.may_borrow,
        "default_limit_ms": tenant.default_limit_ms,
        "max_limit_ms": tenant.max_limit_ms,
        "max_pending": tenant.max_pending,
        "max_pending_per_user": tenant.max_pending_per_user,
        "default_priority_class": none_if_empty(&tenant.default_priority_class),
        "owners": tenant.owners,
        "members": tenant.members,
        "start_within_ms": (tenant.start_within_ms > 0).then_some(tenant.start_within_ms),
        "start_share_ppm": (tenant.start_share_ppm > 0).then_some(tenant.start_share_ppm),
        "used_gpus": tenant.used_gpus,
        "used_cores": tenant.used_cores,
        "used_mem_mib": tenant.used_mem_mib,
        "live_jobs": tenant.live_jobs,
        "running_jobs": tenant.running_jobs,
        "usage_gpu_ms": tenant.usage_gpu_ms,
        "usage_core_ms": tenant.usage_core_ms,
        "fair_ppm": tenant.fair_ppm,
        "used_ppm": tenant.used_ppm,
        "owed_gpu_ms": tenant.owed_gpu_ms,
    })
}

pub fn priority(priority: &v1::Priority) -> Value {
    json!({
        "name": priority.name,
        "value": priority.value,
        "tenants": priority.tenants,
        "preempts": priority.preempts,
        "preemptible": priority.preemptible,
    })
}

pub fn partition(partition: &v1::Partition) -> Value {
    json!({
        "name": partition.name,
        "constraint": partition.constraint,
        "default_limit_ms": partition.default_limit_ms,
        "max_limit_ms": partition.max_limit_ms,
        "default": partition.is_default,
        "nodes": partition.nodes,
    })
}

pub fn license(license: &v1::License) -> Value {
    json!({ "name": license.name, "count": license.count, "held": license.held })
}

/// Durations stand in it twice: as numbers, and in the form that options accept.
pub fn policy(policy: &v1::Policy) -> Value {
    json!({
        "order": policy.order,
        "reservations": policy.reservations,
        "aged_after_ms": policy.aged_after_ms,
        "min_run_ms": policy.min_run_ms,
        "preemptions": policy.preemptions,
        "claim_ms": policy.claim_ms,
        "turn_gpu_ms": policy.turn_gpu_ms,
        "turn_run_ms": policy.turn_run_ms,
        "turn_wait_ms": policy.turn_wait_ms,
        "lease_ms": policy.lease_ms,
        "aged_after": or_never(policy.aged_after_ms),
        "min_run": spelled(policy.min_run_ms),
        "claim": spelled(policy.claim_ms),
        "turn_gpu_time": spelled(policy.turn_gpu_ms),
        "turn_run": spelled(policy.turn_run_ms),
        "turn_wait": or_never(policy.turn_wait_ms),
        "lease": spelled(policy.lease_ms),
        "default_priority_class": none_if_empty(&policy.default_priority_class),
        "max_priority": policy.max_priority,
        "trace_collector": none_if_empty(&policy.trace_collector),
    })
}

pub fn reservation(window: &v1::Reservation) -> Value {
    json!({
        "name": window.name,
        "state": reservation_state(window),
        "maintenance": window.maintenance,
        "tenants": window.tenants,
        "users": window.users,
        "nodes": window.nodes,
        "start": time(window.start_unix_ms),
        "end": time(window.end_unix_ms),
        "requeue": window.requeue,
        "strangers": window.strangers,
        "reason": none_if_empty(&window.reason),
    })
}

pub fn reservation_state(window: &v1::Reservation) -> &'static str {
    if window.begun { "ACTIVE" } else { "AHEAD" }
}
