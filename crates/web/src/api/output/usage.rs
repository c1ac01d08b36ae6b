//! What a running job uses, relayed from its agents.

use std::time::Duration;

use api_model::view;
use futures::{StreamExt, stream};
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::agent::{self, RankAgent};
use crate::api::params::JobPath;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;

const MAX_CONCURRENT_CALLS: usize = 128;
/// For all agents together.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// A running job's resource usage, as in `ares show -o json`.
#[derive(Serialize, JsonSchema)]
pub(super) struct JobUsage {
    usage: Vec<view::NodeUsage>,
}

pub(super) async fn show(cx: Context, Params(JobPath { id }): Params<JobPath>) -> Result<Json<JobUsage>, Problem> {
    let _permit = cx.state.stream_permit()?;
    let (job, _) = agent::watch_with_permit(&cx.rpc, id).await?;
    let parts = if job.started_clock_ms == 0 { &[] } else { job.parts.as_slice() };
    let deadline = Instant::now() + MEASURE_TIMEOUT;
    let each: Vec<_> = parts.iter().map(|part| measure(&cx, &job, part, deadline)).collect();
    Ok(Json(JobUsage { usage: stream::iter(each).buffered(MAX_CONCURRENT_CALLS).collect().await }))
}

async fn measure(cx: &Context, job: &v1::Job, part: &v1::PlacedPart, deadline: Instant) -> view::NodeUsage {
    let ask = async {
        let source = RankAgent::find(job, None, part.first_rank)?;
        let request = v1::MeasureRequest { token: source.token, permit: source.permit.clone(), ..Default::default() };
        let mut agent = AgentLogsClient::new(source.agent(&*cx.state.host)?);
        source.call(agent.measure(request)).await
    };
    let reply = timeout_at(deadline, ask).await;
    let reply = match &reply {
        Ok(Ok(reply)) => Ok(reply.get_ref()),
        Ok(Err(problem)) => Err(problem.detail.as_str()),
        Err(_) => Err("its agent did not respond in time"),
    };
    let gpus = part.gpu_slots.iter().copied().zip(part.gpu_uuids.iter().map(String::as_str));
    view::NodeUsage::new(&part.node, gpus, reply)
}
