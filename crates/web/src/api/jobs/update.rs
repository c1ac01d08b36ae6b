//! Changes a pending or running job.

use std::collections::HashMap;

use api_model::request::update::OPTIONS;
use api_model::request::{Dependency, JobRequest};
use api_model::view::non_empty;
use proto::v1;
use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::submission::as_sent;
use crate::api::params::{JobPath, MAX_DURATION_MS};
use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

/// Omitted fields are unchanged. A running job accepts only its time limit, priority, priority_class, nice, array_limit,
/// name and labels.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(transform = add_submission_fields)]
pub(super) struct Update {
    #[schemars(length(min = 1, max = 128))]
    name: Option<String>,
    /// Measured from the start of each attempt; 0 selects the default.
    #[schemars(range(max = MAX_DURATION_MS))]
    limit_ms: Option<u64>,
    /// Alternative to limit_ms: added to the present limit, or subtracted if negative. Concurrent changes all count.
    limit_change_ms: Option<i64>,
    priority: Option<i32>,
    /// Alternative to priority.
    priority_class: Option<String>,
    #[schemars(range(min = -10_000, max = 10_000))]
    nice: Option<i32>,
    /// For operators: true puts the job ahead of all but guaranteed ones, and false takes that back.
    top: Option<bool>,
    /// 0 means no limit. Lowering it does not stop running tasks.
    array_limit: Option<u32>,
    /// Total GPUs, placed on as few nodes as possible.
    gpus: Option<u32>,
    /// Upper bound for a job that takes as many GPUs as fit: gpus times a power of two.
    most_gpus: u32,
    /// Alternative to gpus: GPUs on each requested node.
    gpus_per_node: Option<u32>,
    #[schemars(range(min = 1, max = 1_024))]
    ranks_per_node: Option<u32>,
    /// Empty allows any type.
    gpu_types: Option<Vec<String>>,
    /// 0 selects the default.
    #[schemars(range(max = 4_096))]
    cores_per_rank: Option<u32>,
    /// 0 selects the default.
    mem_mib_per_rank: Option<u64>,
    /// Empty allows any node of the job's partitions.
    constraint: Option<String>,
    /// Labels to set; an empty value removes one.
    labels: HashMap<String, String>,
    /// Replaces the job's dependencies. Allowed only before it first starts.
    after: Option<Vec<Dependency>>,
}

/// Adds the fields that an update shares with a submission. Validation refuses all others.
fn add_submission_fields(update: &mut Schema) {
    let submission = schemars::schema_for!(JobRequest).to_value();
    let update = update.ensure_object();
    update.insert("additionalProperties".to_owned(), false.into());
    let Some(fields) = update.get_mut("properties").and_then(Value::as_object_mut) else { return };
    fields.extend(shared_fields(&submission["properties"]));
}

fn shared_fields(object: &Value) -> Map<String, Value> {
    OPTIONS.iter().filter_map(|option| Some((option.key.to_owned(), object.get(option.key)?.clone()))).collect()
}

impl Update {
    /// The changes, without the job and its user. `body` has the fields of a submission.
    fn into_request(self, body: &Value) -> Result<v1::UpdateJobRequest, Problem> {
        if let (Some(priority), Some(_)) = (self.priority, &self.priority_class) {
            return Err(Problem::invalid_field(
                "priority",
                format!("{priority} cannot be combined with priority_class"),
            ));
        }
        if self.most_gpus > 0 && self.gpus.is_none() {
            return Err(Problem::invalid_field("most_gpus", format!("{} requires gpus", self.most_gpus)));
        }
        let needs = v1::NewNeeds {
            gpus: self.gpus,
            most_gpus: self.most_gpus,
            gpus_per_node: self.gpus_per_node,
            ranks_per_node: self.ranks_per_node,
            gpu_types: self.gpu_types.map(|names| v1::GpuTypes { names }),
            cores_per_rank: self.cores_per_rank,
            mem_mib_per_rank: self.mem_mib_per_rank,
            constraint: self.constraint,
            labels: self.labels,
            parents: self.after.map(|after| v1::Parents { after: after.iter().map(v1::After::from).collect() }),
        };
        let given = OPTIONS.iter().filter(|option| body.get(option.key).is_some());
        let option_names: Vec<String> = given.map(|option| option.name.to_owned()).collect();
        let options = JobRequest::deserialize(Value::Object(shared_fields(body)))
            .map_err(|error| Problem::invalid_field("body", error.to_string()))?;
        let request = v1::UpdateJobRequest {
            options: (!option_names.is_empty()).then(|| Box::new(options.into_spec())),
            option_names,
            name: self.name,
            limit_ms: self.limit_ms,
            limit_change_ms: self.limit_change_ms.unwrap_or(0),
            priority: self.priority,
            priority_class: self.priority_class,
            nice: self.nice,
            top: self.top,
            array_limit: self.array_limit,
            needs: (needs != v1::NewNeeds::default()).then_some(needs),
            ..Default::default()
        };
        if request == v1::UpdateJobRequest::default() {
            return Err(Problem::invalid_field(
                "body",
                "nothing to change; set a field such as limit_ms, priority or gpus",
            ));
        }
        Ok(request)
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Updated {
    id: u64,
    /// Always null: an update after which the job could never start is refused.
    hopeless: Option<String>,
    /// What the cluster did not grant as requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

pub(super) async fn update(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(update, raw): JsonBody<Update>,
) -> Result<Json<Updated>, Problem> {
    let changes = update.into_request(&raw.json)?;
    cx.rpc.require_level_of(&changes).await?;
    let request = v1::UpdateJobRequest { request_id: cx.request_id()?, job_id: id, user: cx.user.clone(), ..changes };
    let reply = cx.rpc.change(call!(jobs, update_job, request)).await.map_err(|problem| as_sent(problem, &raw.json))?;
    Ok(Json(Updated { id, hopeless: None, warning: non_empty(&reply.warning) }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::DOCUMENT;

    #[test]
    fn update_fields_match_the_openapi_document() {
        let fields = DOCUMENT["components"]["schemas"]["Update"]["properties"].as_object().expect("properties");
        let shown = format!("{:?}", Update::default());
        let (shared, own): (Vec<_>, Vec<_>) = fields.keys().partition(|name| OPTIONS.iter().any(|it| it.key == *name));
        assert!(own.iter().all(|name| shown.contains(&format!(" {name}: "))), "{shown}");
        assert_eq!(shown.matches(": ").count(), own.len(), "{shown}");
        assert_eq!(shared.len(), OPTIONS.iter().filter(|option| !option.key.is_empty()).count());
    }
}
