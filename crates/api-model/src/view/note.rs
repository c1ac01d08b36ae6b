//! A note on a job.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::non_empty;

/// Who held, cancelled or requeued a job, and why.
#[derive(Serialize, JsonSchema)]
pub struct JobNote {
    #[schemars(extend("enum" = [v1::JobNote::HOLD, v1::JobNote::CANCEL, v1::JobNote::REQUEUE]))]
    pub action: String,
    pub user: String,
    /// Null if none was given, or if the caller may not see the job's details.
    pub reason: Option<String>,
    /// Only an operator can release this hold.
    pub needs_operator: bool,
    /// For an array, the inclusive index ranges that it is about; empty means the whole job.
    pub indexes: Vec<[u32; 2]>,
}

impl JobNote {
    pub fn new(note: &v1::JobNote) -> Self {
        Self {
            action: note.action.clone(),
            user: note.user.clone(),
            reason: non_empty(&note.reason),
            needs_operator: note.needs_operator,
            indexes: note.indexes.iter().map(|range| [range.first, range.last]).collect(),
        }
    }
}
