//! Changes a pending or running job.

use std::collections::HashMap;

use api_model::request::Dependency;
use api_model::view::non_empty;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::params::{JobPath, MAX_DURATION_MS};
use super::submission::as_sent;
use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

/// What changes; the rest stays. A job that runs takes only limit_ms, priority, priority_class, nice,
/// array_limit and, from feature level 3 on, labels.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Update {
    /// From the start of an attempt; 0 is the default.
    #[schemars(range(max = MAX_DURATION_MS))]
    limit_ms: Option<u64>,
    priority: Option<i32>,
    /// In place of priority.
    priority_class: Option<String>,
    #[schemars(range(min = -10_000, max = 10_000))]
    nice: Option<i32>,
    /// 0 is no limit; a lower one ends no task.
    array_limit: Option<u32>,
    /// In all, on as few machines as hold them.
    gpus: Option<u32>,
    /// gpus doubled some times over: as many as there is room for.
    most_gpus: u32,
    /// In place of gpus: on each machine that it has asked for.
    gpus_per_node: Option<u32>,
    #[schemars(range(min = 1, max = 1_024))]
    ranks_per_node: Option<u32>,
    /// Empty is any type.
    gpu_types: Option<Vec<String>>,
    /// 0 is the default.
    #[schemars(range(max = 4_096))]
    cores_per_rank: Option<u32>,
    /// 0 is the default.
    mem_mib_per_rank: Option<u64>,
    /// All of it, also the part that a partition gave it; empty is any machine.
    constraint: Option<String>,
    /// Labels to set; an empty value removes one.
    labels: HashMap<String, String>,
    /// All jobs that it waits for; only before its first start.
    after: Option<Vec<Dependency>>,
}

impl Update {
    /// The changes, without the job and its user.
    fn into_request(self) -> Result<v1::UpdateJobRequest, Problem> {
        if let (Some(priority), Some(_)) = (self.priority, &self.priority_class) {
            return Err(Problem::invalid_field("priority", format!("{priority} beside priority_class; name either")));
        }
        if self.most_gpus > 0 && self.gpus.is_none() {
            return Err(Problem::invalid_field("most_gpus", format!("{} without gpus; name both", self.most_gpus)));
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
        let request = v1::UpdateJobRequest {
            limit_ms: self.limit_ms,
            priority: self.priority,
            priority_class: self.priority_class,
            nice: self.nice,
            array_limit: self.array_limit,
            needs: (needs != v1::NewNeeds::default()).then_some(needs),
            ..Default::default()
        };
        if request == v1::UpdateJobRequest::default() {
            return Err(Problem::invalid_field(
                "body",
                "it names nothing to change, such as limit_ms, priority or gpus",
            ));
        }
        Ok(request)
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Updated {
    id: u64,
    /// Why no machine of the cluster could run it with its new needs.
    hopeless: Option<String>,
}

pub(super) async fn update(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(update, raw): JsonBody<Update>,
) -> Result<Json<Updated>, Problem> {
    let changes = update.into_request()?;
    cx.rpc.require_level_2(&["update"]).await?;
    let request = v1::UpdateJobRequest { request_id: cx.request_id()?, job_id: id, user: cx.user.clone(), ..changes };
    let reply = cx.rpc.change(call!(jobs, update_job, request)).await.map_err(|problem| as_sent(problem, &raw.json))?;
    Ok(Json(Updated { id, hopeless: non_empty(&reply.hopeless) }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::DOCUMENT;

    #[test]
    fn an_update_has_the_fields_of_the_document() {
        let fields = DOCUMENT["components"]["schemas"]["Update"]["properties"].as_object().expect("properties");
        let shown = format!("{:?}", Update::default());
        assert!(fields.keys().all(|name| shown.contains(&format!(" {name}: "))), "{shown}");
        assert_eq!(shown.matches(": ").count(), fields.len(), "{shown}");
    }
}
