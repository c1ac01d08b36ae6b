//! Asks the agents of a running job to signal its processes.

pub use proto::v1::signal_request::Target;
use proto::v1::{self, SignalRequest, StepCall};
use tonic::Code;

use super::step_requests::ask;
use crate::connect::follow::Follower;
use crate::exit::{FAILURE, Failure, UNAVAILABLE};

/// `number`: the signal's number on Linux. `srun_step`: only the tasks of this step get it.
pub fn request(number: u32, target: Target, srun_step: Option<u32>) -> SignalRequest {
    SignalRequest { number, target: target.into(), srun_step }
}

/// Signals the job's processes on one of its nodes. Returns how many got the signal.
pub async fn send(
    follower: &Follower,
    job: &v1::Job,
    part: &v1::PlacedPart,
    signal: SignalRequest,
) -> Result<u32, Failure> {
    let node = &part.node;
    match ask(follower, job, part, StepCall { signal: Some(signal), ..Default::default() }).await? {
        Ok(reply) => Ok(reply.signalled),
        Err(status) if matches!(status.code(), Code::InvalidArgument | Code::Unimplemented) => Err(Failure::new(
            UNAVAILABLE,
            format!("the agent of node {node} is too old to send signals for this client"),
        )
        .advise("upgrade that agent and the replicas, or use the client of their release")),
        Err(status) if status.code() == Code::PermissionDenied => {
            Err(Failure::new(FAILURE, format!("node {node}: {}", status.message()))
                .advise("agents up to release 0.5.0 take signals only from the job's user and from admins"))
        }
        Err(status) => Err(Failure::new(FAILURE, format!("node {node}: {}", status.message()))),
    }
}
