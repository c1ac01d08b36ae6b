//! Changes a job that waits or runs.

use std::collections::HashMap;

use api_model::request::Dependency;
use proto::v1;
use serde::Deserialize;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::calls::Calls;
use crate::problem::Problem;
use crate::submission::as_sent;

#[derive(Debug, Deserialize)]
struct Wanted {
    id: u64,
}

/// What is absent stays as it is.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Update {
    limit_ms: Option<u64>,
    priority: Option<i32>,
    priority_class: Option<String>,
    nice: Option<i32>,
    array_limit: Option<u32>,
    gpus: Option<u32>,
    most_gpus: u32,
    gpus_per_node: Option<u32>,
    ranks_per_node: Option<u32>,
    gpu_types: Option<Vec<String>>,
    cores_per_rank: Option<u32>,
    mem_mib_per_rank: Option<u64>,
    constraint: Option<String>,
    labels: HashMap<String, String>,
    after: Option<Vec<Dependency>>,
}

impl Update {
    /// The changes, without the job and its user.
    fn into_request(self) -> Result<v1::UpdateJobRequest, Problem> {
        if let (Some(priority), Some(_)) = (self.priority, &self.priority_class) {
            return Err(Problem::of_field("priority", format!("{priority} beside priority_class; name either")));
        }
        if self.most_gpus > 0 && self.gpus.is_none() {
            return Err(Problem::of_field("most_gpus", format!("{} without gpus; name both", self.most_gpus)));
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
            return Err(Problem::of_field("body", "it names nothing to change, such as limit_ms, priority or gpus"));
        }
        Ok(request)
    }
}

pub(crate) async fn update(asked: &Asked) -> Result<Response<Body>, Problem> {
    let (Wanted { id }, changes) = (asked.parameters()?, asked.body::<Update>()?.into_request()?);
    asked.calls.needs_level_2(&["update"]).await?;
    let request =
        v1::UpdateJobRequest { request_id: asked.request_id()?, job_id: id, user: asked.user.clone(), ..changes };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.jobs().update_job(request).await }
    };
    let reply = asked.calls.change(call).await.map_err(|problem| as_sent(problem, &asked.body))?;
    let hopeless = Some(reply.hopeless).filter(|why| !why.is_empty());
    Ok(answer::json(StatusCode::OK, &json!({ "id": id, "hopeless": hopeless })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::DOCUMENT;

    #[test]
    fn an_update_has_the_fields_of_the_document() {
        let wanted = DOCUMENT["components"]["schemas"]["Update"]["properties"].as_object().expect("properties");
        let shown = format!("{:?}", Update::default());
        assert!(wanted.keys().all(|name| shown.contains(&format!(" {name}: "))), "{shown}");
        assert_eq!(shown.matches(": ").count(), wanted.len(), "{shown}");
    }
}
