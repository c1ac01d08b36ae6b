//! What a running job uses, passed on from the agents of its machines.

use std::time::Duration;

use futures::{StreamExt, stream};
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::events::place;
use crate::layer::Common;
use crate::problem::Problem;
use crate::source::{self, Source};

/// Machines that are asked at once, and how long all of them have.
const AT_ONCE: usize = 128;
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Wanted {
    id: u64,
}

pub(crate) async fn of_job(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let (Wanted { id }, _place) = (asked.parameters()?, place(common)?);
    let (job, _) = source::readable(&asked.calls, id).await?;
    let parts = if job.started_clock_ms == 0 { &[] } else { job.parts.as_slice() };
    let until = Instant::now() + PATIENCE;
    let each: Vec<_> = parts.iter().map(|part| of_part(common, &job, part, until)).collect();
    let machines: Vec<Value> = stream::iter(each).buffered(AT_ONCE).collect().await;
    Ok(answer::json(StatusCode::OK, &json!({ "usage": machines })))
}

async fn of_part(common: &Common, job: &v1::Job, part: &v1::PlacedPart, until: Instant) -> Value {
    let ask = async {
        let source = Source::of(job, None, part.first_rank)?;
        let request = v1::MeasureRequest { token: source.token, permit: source.permit.clone() };
        let mut agent = AgentLogsClient::new(source.agent(&*common.host)?);
        source.answer(agent.measure(request)).await
    };
    let told = timeout_at(until, ask).await;
    let told = match &told {
        Ok(Ok(reply)) => Ok(reply.get_ref()),
        Ok(Err(problem)) => Err(problem.detail.as_str()),
        Err(_) => Err("its agent did not answer in time"),
    };
    let gpus = part.gpu_slots.iter().copied().zip(part.gpu_uuids.iter().map(String::as_str));
    proto::json::job_usage(&part.node, gpus, told)
}
