//! The scheduling policy.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::resource::{Changed, accept_fields_of};
use crate::extract::{Context, JsonBody, Nullable};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

pub(super) async fn show(cx: Context) -> Result<Json<view::Policy>, Problem> {
    let policy = cx.rpc.read(call!(tenants, get_policy, v1::GetPolicyRequest::default())).await?;
    Ok(Json(view::Policy::new(&policy)))
}

/// Omitted fields are unchanged.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(transform = accept_fields_of::<Changed<view::Policy>>)]
pub(super) struct PolicyChange {
    #[schemars(extend("enum" = ["fair", "fifo"]))]
    order: Option<String>,
    /// Number of waiting jobs per pool that get a planned start.
    reservations: Option<u32>,
    /// 0 means never.
    aged_after_ms: Option<u64>,
    /// Minimum run time before an attempt can be preempted.
    min_run_ms: Option<u64>,
    /// Maximum number of times a job can be preempted.
    preemptions: Option<u32>,
    claim_ms: Option<u64>,
    /// The longest grace period of a preempted job; 0 means no cap.
    preempt_grace_ms: Option<u64>,
    /// 0 disables time slicing.
    turn_gpu_ms: Option<u64>,
    turn_run_ms: Option<u64>,
    /// 0 means never.
    turn_wait_ms: Option<u64>,
    /// 0 selects the default.
    lease_ms: Option<u64>,
    idle: Option<IdlePolicyChange>,
    /// The default for jobs; 0: none.
    stall_timeout_ms: Option<u64>,
    /// The default for jobs; 0: none.
    stall_startup_ms: Option<u64>,
    default_priority_class: Nullable<String>,
    /// Applies to jobs without a priority class, and makes a negative nice value count as 0; null means no limit.
    max_priority: Nullable<i32>,
    /// Limit per upload, uncompressed.
    #[schemars(range(min = 1))]
    upload_size_mib: Option<u64>,
    /// Limit per upload.
    #[schemars(range(min = 1))]
    upload_files: Option<u64>,
    /// Limit on each user's uploads, compressed.
    #[schemars(range(min = 1))]
    upload_quota_mib: Option<u64>,
    /// How long an unused upload is kept.
    #[schemars(range(min = 1))]
    upload_keep_ms: Option<u64>,
    /// Limit on a managed checkpoint, over all nodes of its job.
    checkpoint_size_mib: Option<u64>,
    /// A user's new jobs wait while their stored files take this much.
    checkpoint_quota_mib: Option<u64>,
    /// How long a job's files and output stay after its end; at least a day.
    keep_files_ms: Option<u64>,
    /// Whose jobs may share a GPU.
    #[schemars(extend("enum" = ["anyone", "same-user", "off"]))]
    gpu_sharing: Option<String>,
    /// Must be the current one; `ares policy set` changes it.
    trace_collector: Nullable<String>,
}

/// What happens to jobs with idle GPUs. Omitted fields are unchanged.
#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct IdlePolicyChange {
    /// `inherit` clears all idle settings first.
    #[schemars(extend("enum" = ["off", "dry-run", "warn", "preempt", "inherit"]))]
    mode: Option<String>,
    /// A job is warned once its busiest GPU averages less than the threshold over this time.
    #[schemars(range(min = 10_000, max = 604_800_000))]
    window_ms: Option<u64>,
    /// The time from the warning until the job can be preempted.
    #[schemars(range(min = 10_000, max = 604_800_000))]
    grace_ms: Option<u64>,
    #[schemars(range(min = 1, max = 50))]
    threshold_pct: Option<u32>,
    /// Names of priority classes.
    exempt_classes: Option<Vec<String>>,
    /// As GET returns it. If present, only the fields that differ from it are set, and all others are inherited.
    inherited: Option<Map<String, Value>>,
}

impl IdlePolicyChange {
    pub fn into_proto(self) -> v1::IdlePolicyChange {
        let is_own = |name: &str, value: Value| self.inherited.as_ref().and_then(|all| all.get(name)) != Some(&value);
        let exempt_classes = self.exempt_classes.filter(|names| is_own("exempt_classes", json!(names)));
        v1::IdlePolicyChange {
            reset: self.inherited.is_some(),
            mode: self.mode.filter(|mode| is_own("mode", json!(mode))),
            window_ms: self.window_ms.filter(|ms| is_own("window_ms", json!(ms))),
            grace_ms: self.grace_ms.filter(|ms| is_own("grace_ms", json!(ms))),
            threshold_pct: self.threshold_pct.filter(|pct| is_own("threshold_pct", json!(pct))),
            exempt_classes: exempt_classes.map(|names| v1::Names { names }),
        }
    }
}

/// The durations that GET repeats as text, and the fields that set them.
const TEXT_DURATIONS: [(&str, &str); 7] = [
    ("aged_after", "aged_after_ms"),
    ("min_run", "min_run_ms"),
    ("claim", "claim_ms"),
    ("turn_gpu_time", "turn_gpu_ms"),
    ("turn_run", "turn_run_ms"),
    ("turn_wait", "turn_wait_ms"),
    ("lease", "lease_ms"),
];

/// Refuses attempts to change a setting through a read-only field.
async fn check_read_only(cx: &Context, change: &PolicyChange, body: &Value) -> Result<(), Problem> {
    for (text, field) in TEXT_DURATIONS {
        if body.get(text).is_some() && body.get(field).is_none() {
            return Err(Problem::invalid_field(text, format!("read-only; set {field}")));
        }
    }
    if let Some(collector) = &change.trace_collector.0
        && *collector != show(cx.clone()).await?.0.trace_collector
    {
        return Err(Problem::invalid_field("trace_collector", "read-only; use ares policy set".to_owned()));
    }
    Ok(())
}

pub(super) async fn set(
    cx: Context,
    JsonBody(change, raw): JsonBody<PolicyChange>,
) -> Result<Json<Changed<view::Policy>>, Problem> {
    check_read_only(&cx, &change, &raw.json).await?;
    let uploads = v1::UploadLimits {
        max_mib: change.upload_size_mib.unwrap_or(0),
        max_files: change.upload_files.unwrap_or(0),
        quota_mib: change.upload_quota_mib.unwrap_or(0),
        keep_ms: change.upload_keep_ms.unwrap_or(0),
    };
    let uploads = (uploads != v1::UploadLimits::default()).then_some(uploads);
    let request = v1::SetPolicyRequest {
        request_id: cx.request_id()?,
        order: change.order,
        reservations: change.reservations,
        aged_after_ms: change.aged_after_ms,
        min_run_ms: change.min_run_ms,
        preemptions: change.preemptions,
        gpu_sharing: change.gpu_sharing,
        claim_ms: change.claim_ms,
        preempt_grace_ms: change.preempt_grace_ms,
        checkpoint_size_mib: change.checkpoint_size_mib,
        checkpoint_quota_mib: change.checkpoint_quota_mib,
        keep_files_ms: change.keep_files_ms,
        turn_gpu_ms: change.turn_gpu_ms,
        turn_run_ms: change.turn_run_ms,
        turn_wait_ms: change.turn_wait_ms,
        idle: change.idle.map(IdlePolicyChange::into_proto),
        default_priority_class: change.default_priority_class.null_as_empty(),
        max_priority: change.max_priority.0.map(|most| most.unwrap_or(i32::MAX)),
        lease_ms: change.lease_ms,
        stall_timeout_ms: change.stall_timeout_ms,
        stall_startup_ms: change.stall_startup_ms,
        trace_collector: None,
        uploads,
    };
    cx.rpc.require_level_of(&request).await?;
    let reply = cx
        .rpc
        .change(call!(tenants, set_policy, request))
        .await
        .map_err(|problem| problem.with_fields_of(&raw.json))?;
    Ok(Json(Changed::new(show(cx).await?.0, reply.exceeding)))
}
