//! Requests to a running job's agents that start no command, and get a single reply.

use std::time::{Duration, Instant};

use proto::v1::agent_steps_client::AgentStepsClient;
use proto::v1::permit_steps_request::Purpose;
use proto::v1::{self, FromStep, StepCall, ToStep};
use tonic::{Code, Status};

use super::source::agent_timeout;
use super::step_access::StepAccess;
use super::steps::permit_for;
use crate::connect::follow::Follower;
use crate::exit::Failure;

const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Longer than the agent itself tries to deliver a signal.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);

/// Sends `call` to the agent of `part`. The outer error is the cluster's refusal of a permit, and the inner one is the
/// agent's.
pub(super) async fn ask(
    follower: &Follower,
    job: &v1::Job,
    part: &v1::PlacedPart,
    call: StepCall,
) -> Result<Result<FromStep, Status>, Failure> {
    let permit =
        permit_for(follower, job.id, if call.signal.is_some() { Purpose::Signal } else { Purpose::Run }).await?;
    Ok(ask_patiently(follower, part, StepCall { token: job.token, rank: part.first_rank, permit, ..call }).await)
}

/// Waits a while for an agent that restarts or has yet to start the attempt.
async fn ask_patiently(follower: &Follower, part: &v1::PlacedPart, call: StepCall) -> Result<FromStep, Status> {
    let began = Instant::now();
    loop {
        let reply = tokio::time::timeout(REPLY_TIMEOUT, ask_once(follower, &part.address, call.clone())).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("the agent did not respond")));
        let may_pass = reply.as_ref().is_err_and(|status| matches!(status.code(), Code::Unavailable | Code::NotFound));
        if !may_pass || began.elapsed() >= agent_timeout(&follower.client) {
            return reply;
        }
        tokio::time::sleep(RETRY_DELAY.max(began.elapsed() / 10)).await;
    }
}

async fn ask_once(follower: &Follower, address: &str, call: StepCall) -> Result<FromStep, Status> {
    let transport = follower.client.transport_to_agent(address).map_err(|error| Status::internal(error.to_string()))?;
    let request = tokio_stream::once(ToStep { call: Some(call), ..Default::default() });
    let reply = AgentStepsClient::new(transport).talk(request).await?.into_inner().message().await?;
    reply.ok_or_else(|| Status::internal("the agent closed the connection"))
}

/// Takes the job's next srun step number from its first node. `None` if that node cannot tell.
pub async fn next_srun_step(follower: &Follower, access: &StepAccess) -> Option<u32> {
    let v1::Job { token, parts, permit, .. } = access.job();
    let part = parts.first()?;
    let call = StepCall { token: *token, rank: part.first_rank, permit: permit.clone(), ..Default::default() };
    Some(ask_patiently(follower, part, StepCall { next_srun_step: true, ..call }).await.ok()?.step)
}
