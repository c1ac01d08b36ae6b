//! Orders to delete jobs' files (`ares rm`).

use serde::{Deserialize, Serialize};

use crate::id::JobId;

/// Its key is a token of its own. It concerns only attempts with a lower token, so a node may carry it out late or
/// repeatedly without harm to a later attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The job, task or array that the user named.
    pub subject: JobId,
    /// Inclusive ranges of the subject's own ID, or of those of its tasks.
    pub jobs: Vec<(JobId, JobId)>,
    /// Relative to the work directory. `.` is all of it.
    pub paths: Vec<String>,
    pub by: String,
    pub wall_ms: i64,
    pub clock_ms: u64,
}

impl Removal {
    pub fn has_job(&self, id: JobId) -> bool {
        self.jobs.iter().any(|(first, last)| (*first..=*last).contains(&id))
    }
}
