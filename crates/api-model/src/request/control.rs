//! The feature levels that requests to cancel, hold, release or requeue need. Each is destructured in full, so that a
//! new field must be given a level.

use proto::v1;

use super::{LevelRequirement, NeedsLevel};

fn requirements(reason: &str, as_operator: bool) -> Vec<LevelRequirement> {
    let reason = (!reason.is_empty()).then_some(LevelRequirement { level: 6, flag: "--reason", key: "reason" });
    let hold = as_operator.then_some(LevelRequirement { level: 6, flag: "an operator's hold", key: "as_operator" });
    reason.into_iter().chain(hold).collect()
}

impl NeedsLevel for v1::CancelJobRequest {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { request_id: _, job_id: _, user: _, reason } = self;
        requirements(reason, false)
    }
}

impl NeedsLevel for v1::CancelTasksRequest {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { request_id: _, array_job_id: _, ranges: _, user: _, reason } = self;
        requirements(reason, false)
    }
}

impl NeedsLevel for v1::KillJobRequest {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { request_id: _, job_id: _, user: _, ranges: _, reason } = self;
        requirements(reason, false)
    }
}

impl NeedsLevel for v1::SteerJobRequest {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { request_id: _, job_id: _, user: _, reason, as_operator } = self;
        requirements(reason, *as_operator)
    }
}

impl NeedsLevel for v1::SteerTasksRequest {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { request_id: _, array_job_id: _, ranges: _, user: _, reason, as_operator } = self;
        requirements(reason, *as_operator)
    }
}
