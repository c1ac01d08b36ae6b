//! The scheduling policy.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::resource::{Changed, accept_fields_of};
use super::settings::{add_fields_of, request_from};
use crate::extract::{Context, JsonBody};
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
#[schemars(transform = add_fields_of::<v1::SetPolicyRequest>, transform = accept_fields_of::<Changed<view::Policy>>)]
pub(super) struct PolicyChange {
    idle: Option<IdlePolicyChange>,
    #[serde(flatten)]
    #[schemars(skip)]
    settings: Map<String, Value>,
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
async fn check_read_only(cx: &Context, body: &Value) -> Result<(), Problem> {
    for (text, field) in TEXT_DURATIONS {
        if body.get(text).is_some() && body.get(field).is_none() {
            return Err(Problem::invalid_field(text, format!("read-only; set {field}")));
        }
    }
    if let Some(collector) = body.get("trace_collector")
        && collector.as_str() != show(cx.clone()).await?.0.trace_collector.as_deref()
    {
        return Err(Problem::invalid_field("trace_collector", "read-only; use ares policy set".to_owned()));
    }
    Ok(())
}

pub(super) async fn set(
    cx: Context,
    JsonBody(change, raw): JsonBody<PolicyChange>,
) -> Result<Json<Changed<view::Policy>>, Problem> {
    check_read_only(&cx, &raw.json).await?;
    let request = v1::SetPolicyRequest {
        request_id: cx.request_id()?,
        idle: change.idle.map(IdlePolicyChange::into_proto),
        trace_collector: None,
        ..request_from(change.settings)?
    };
    cx.rpc.require_level_of(&request).await?;
    let reply = cx
        .rpc
        .change(call!(tenants, set_policy, request))
        .await
        .map_err(|problem| problem.with_fields_of(&raw.json))?;
    Ok(Json(Changed::new(show(cx).await?.0, reply.exceeding)))
}
