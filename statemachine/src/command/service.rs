//! The payloads of the commands for services.

use serde::{Deserialize, Serialize};

use super::SubmitJob;
use crate::id::JobId;
use crate::record::{DrainCause, ServiceSettings};

/// Creates a service, or starts its next generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployService {
    pub name: String,
    pub template: SubmitJob,
    pub settings: ServiceSettings,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScaleAction {
    /// Submits an instance, unless the service is in a backoff.
    Start,
    /// Stops routing to an instance or, with `None`, resumes it.
    Drain(JobId, Option<DrainCause>),
    Stop(JobId),
    /// Stops an instance that does not become ready, and counts a failure.
    Fail(JobId),
    EndBackoff,
    SetIdle(JobId, bool),
}
