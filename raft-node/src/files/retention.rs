//! Decides until when a job's files and output stay on the nodes.

use proto::v1;
use statemachine::{JobId, State};

/// Answers `Inputs.ListPinned`.
pub fn kept_jobs(state: &State, mut asked: v1::PinnedJobs) -> v1::PinnedJobs {
    asked.job_ids.retain(|id| state.is_pinned_input(JobId(*id)));
    asked
}
