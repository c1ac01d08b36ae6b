//! Formats a cluster's configuration in the syntax of the site file. Requests are destructured exhaustively, so that a
//! new setting cannot be left out.

use api_model::view::{non_empty, or_never, spelled};
use proto::v1;
use serde_json::{Map, Value, json};
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, ROLES, TENANTS};

use crate::commands::scheduler::object_key;
use crate::config::{format_key, format_value};
use crate::submit::directives::ADDED;
use crate::values::spelled_mib;

const HOUR_MS: u64 = 3_600_000;

pub(super) struct Object {
    pub section: &'static str,
    pub name: String,
    /// A table, or a license's count or a user's role.
    pub value: Value,
}

impl Object {
    pub fn path(&self) -> String {
        object_key::path(self.section, &self.name)
    }
}

/// In file order.
pub(super) fn objects(site: v1::Site) -> Vec<Object> {
    let v1::Site { policy, job_defaults, tenants, priorities, partitions, licenses, mut roles } = site;
    let mut objects = Vec::new();
    let mut add = |section: &'static str, values: Map<String, Value>| {
        objects.extend(values.into_iter().map(|(name, value)| Object { section, name, value }));
    };
    add(ROLES, roles.remove("").into_iter().map(|role| (String::new(), json!(role))).collect());
    add(POLICY, policy.into_iter().map(|policy| (String::new(), policy_table(policy))).collect());
    add(DEFAULTS, job_defaults.iter().map(|defaults| (String::new(), defaults_table(&defaults.flags))).collect());
    add(TENANTS, tenants.into_iter().map(tenant_table).collect());
    add(PRIORITIES, priorities.into_iter().map(priority_table).collect());
    add(PARTITIONS, partitions.into_iter().map(partition_table).collect());
    add(LICENSES, licenses.into_iter().map(|(name, count)| (name, json!(count))).collect());
    add(ROLES, roles.into_iter().map(|(name, role)| (name, json!(role))).collect());
    objects
}

pub(super) fn to_toml(objects: &[Object]) -> String {
    let line = |key: &str, value: &Value| format!("{} = {}\n", format_key(key), format_value(value));
    let (mut text, mut open_section) = (String::new(), "");
    for object in objects {
        match &object.value {
            Value::Object(table) => {
                text += &format!("\n[{}]\n", object.path());
                text.extend(table.iter().map(|(key, value)| line(key, value)));
            }
            value if object.name.is_empty() => text += &line(&object.path(), value),
            value => {
                if std::mem::replace(&mut open_section, object.section) != object.section {
                    text += &format!("\n[{}]\n", object.section);
                }
                text += &line(&object.name, value);
            }
        }
    }
    text.trim_start().to_owned()
}

pub(super) fn to_json(objects: &[Object]) -> Value {
    let mut document = json!({});
    for object in objects {
        match object.name.as_str() {
            "" => document[object.path()] = object.value.clone(),
            name => document[object.section][name] = object.value.clone(),
        }
    }
    document
}

/// Omits nulls.
fn table(rows: &[(&str, Value)], idle: Option<v1::IdlePolicyChange>) -> Value {
    let v1::IdlePolicyChange { mode, window_ms, grace_ms, threshold_pct, exempt_classes, reset: _ } =
        idle.unwrap_or_default();
    let idle = [
        ("idle", json!(mode)),
        ("idle-window", json!(window_ms.map(spelled))),
        ("idle-grace", json!(grace_ms.map(spelled))),
        ("idle-threshold", json!(threshold_pct)),
        ("idle-exempt", json!(exempt_classes.map(|list| list.names))),
    ];
    rows.iter().chain(&idle).filter(|(_, value)| !value.is_null()).cloned().collect()
}

fn policy_table(policy: v1::SetPolicyRequest) -> Value {
    let v1::SetPolicyRequest {
        request_id: _,
        order,
        reservations,
        aged_after_ms,
        min_run_ms,
        preemptions,
        claim_ms,
        preempt_grace_ms,
        turn_gpu_ms,
        turn_run_ms,
        turn_wait_ms,
        idle,
        gpu_sharing,
        default_priority_class,
        max_priority,
        lease_ms,
        stall_timeout_ms,
        stall_startup_ms,
        trace_collector,
        uploads,
        checkpoint_size_mib,
        checkpoint_quota_mib,
        keep_files_ms,
    } = policy;
    let v1::UploadLimits { max_mib, max_files, quota_mib, keep_ms } = uploads.unwrap_or_default();
    let rows = [
        ("order", json!(order)),
        ("reservations", json!(reservations)),
        ("aged-after", json!(aged_after_ms.map(or_never))),
        ("min-run", json!(min_run_ms.map(spelled))),
        ("preemptions", json!(preemptions)),
        ("claim", json!(claim_ms.map(spelled))),
        ("preempt-grace", json!(preempt_grace_ms.map(|ms| unless_zero(ms).unwrap_or("none".to_owned())))),
        ("turn-gpu-time", json!(turn_gpu_ms.map(spelled))),
        ("turn-run", json!(turn_run_ms.map(spelled))),
        ("turn-wait", json!(turn_wait_ms.map(or_never))),
        ("gpu-sharing", json!(gpu_sharing)),
        ("default-priority-class", json!(default_priority_class.as_deref().and_then(non_empty))),
        ("max-priority", json!(max_priority.map(|max| if max < i32::MAX { json!(max) } else { json!("any") }))),
        ("lease", json!(lease_ms.map(spelled))),
        ("stall-timeout", json!(stall_timeout_ms.and_then(unless_zero))),
        ("stall-startup", json!(stall_startup_ms.and_then(unless_zero))),
        ("trace-collector", json!(trace_collector.as_deref().and_then(non_empty))),
        ("upload-size", json!(spelled_mib(max_mib))),
        ("upload-files", json!(max_files)),
        ("upload-quota", json!(spelled_mib(quota_mib))),
        ("upload-keep", json!(spelled(keep_ms))),
        ("checkpoint-size", json!(checkpoint_size_mib.map(spelled_mib))),
        ("checkpoint-quota", json!(checkpoint_quota_mib.map(spelled_mib))),
        ("keep-files", json!(keep_files_ms.map(spelled))),
    ];
    table(&rows, idle)
}

fn tenant_table(tenant: v1::SetTenantRequest) -> (String, Value) {
    let v1::SetTenantRequest {
        request_id: _,
        name,
        create: _,
        parent,
        weight,
        guaranteed,
        limit_by_type,
        limit_gpus,
        limit_cores,
        limit_mem_mib,
        may_borrow,
        default_limit_ms,
        max_pending,
        max_limit_ms,
        idle,
        max_pending_per_user,
        default_priority_class,
        owners,
        members,
        start_within_ms,
        start_share_ppm,
        budget_gpu_ms,
        default_for,
        limit_gpus_per_user,
        limit_jobs_per_user,
        direct_members: _,
        members_read,
    } = tenant;
    let limit = |bound: Option<v1::Bound>| bound.and_then(|bound| bound.value);
    let hours =
        |ms: u64| if ms.is_multiple_of(HOUR_MS) { json!(ms / HOUR_MS) } else { json!(ms as f64 / HOUR_MS as f64) };
    let rows = [
        ("parent", json!(parent)),
        ("weight", json!(weight)),
        ("guarantee", json!(guaranteed.map(|types| types.counts))),
        ("limit-types", json!(limit_by_type.map(|types| types.counts))),
        ("limit-gpus", json!(limit(limit_gpus))),
        ("limit-cores", json!(limit(limit_cores))),
        ("limit-mem", json!(limit(limit_mem_mib).map(spelled_mib))),
        ("limit-gpus-per-user", json!(limit(limit_gpus_per_user))),
        ("limit-jobs-per-user", json!(limit(limit_jobs_per_user))),
        ("default-for", json!(default_for.map(|list| list.names))),
        ("budget", json!(limit(budget_gpu_ms).map(hours))),
        ("may-borrow", json!(may_borrow)),
        ("default-limit", json!(default_limit_ms.map(spelled))),
        ("max-limit", json!(max_limit_ms.map(spelled))),
        ("max-pending", json!(max_pending)),
        ("max-pending-per-user", json!(max_pending_per_user)),
        ("default-priority-class", json!(default_priority_class)),
        ("owners", json!(owners.map(|list| list.names))),
        ("members", json!(members.map(|list| list.names))),
        ("members-read", json!(members_read)),
        ("start-within", json!(start_within_ms.map(spelled))),
        ("start-share", json!(start_share_ppm.map(|ppm| format!("{}%", f64::from(ppm) / 10_000.0)))),
    ];
    (name, table(&rows, idle))
}

fn priority_table(class: v1::Priority) -> (String, Value) {
    let v1::Priority { name, value, tenants, preempts, preemptible, across_tenants } = class;
    let rows = [
        ("value", json!(value)),
        ("tenants", json!((!tenants.is_empty()).then_some(tenants))),
        ("preempts", json!(preempts.then_some(true))),
        ("preemptible", json!(preemptible.then_some(true))),
        ("across-tenants", json!(across_tenants.then_some(true))),
    ];
    (name, table(&rows, None))
}

fn partition_table(partition: v1::Partition) -> (String, Value) {
    let v1::Partition { name, constraint, default_limit_ms, max_limit_ms, is_default, nodes: _, tenants, owners } =
        partition;
    let rows = [
        ("constraint", json!(non_empty(&constraint))),
        ("default-limit", json!(unless_zero(default_limit_ms))),
        ("max-limit", json!(unless_zero(max_limit_ms))),
        ("default", json!(is_default.then_some(true))),
        ("tenants", json!((!tenants.is_empty()).then_some(tenants))),
        ("owners", json!((!owners.is_empty()).then_some(owners))),
    ];
    (name, table(&rows, None))
}

fn unless_zero(ms: u64) -> Option<String> {
    (ms > 0).then(|| spelled(ms))
}

fn defaults_table(flags: &[String]) -> Value {
    let mut table = json!({});
    for (key, text) in flags.iter().filter_map(|flag| flag.strip_prefix("--")?.split_once('=')) {
        if ADDED.contains(&key) {
            let (name, value) = text.split_once('=').unwrap_or((text, ""));
            table[key][name] = json!(value);
            continue;
        }
        let number = text.parse::<serde_json::Number>().ok().filter(|number| number.to_string() == text);
        let value = number.map_or_else(|| json!(text), Value::Number);
        match &mut table[key] {
            Value::Array(values) => values.push(value),
            slot @ Value::Null => *slot = value,
            slot => *slot = Value::Array(vec![slot.take(), value]),
        }
    }
    table
}
