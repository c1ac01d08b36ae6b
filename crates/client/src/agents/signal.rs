//! Asks the agents of a running job to signal its processes.

pub use proto::v1::signal_request::Target;
use proto::v1::{self, SignalRequest, StepCall};

use super::step_requests::ask;
use crate::connect::follow::Follower;
use crate::exit::{FAILURE, Failure};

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
    match ask(follower, job, part, StepCall { signal: Some(signal), ..Default::default() }).await? {
        Ok(reply) => Ok(reply.signalled),
        Err(status) => Err(Failure::new(FAILURE, format!("node {}: {}", part.node, status.message()))),
    }
}
