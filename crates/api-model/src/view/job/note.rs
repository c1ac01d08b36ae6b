//! A note on a job.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use crate::view::format::non_empty;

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

/// The effect of a hold on a job or array that has started, whose state does not show it.
pub fn describe_hold(job: &v1::Job) -> Option<&'static str> {
    let is_held = job.result.is_none() && job.spec.as_ref().is_some_and(|spec| spec.hold);
    if !is_held || job.reason_code == "HELD" {
        return None;
    }
    Some(if job.array.is_some() {
        "it is held: its running tasks go on, but none starts until it is released"
    } else {
        "it is held: it goes on, but does not start again until it is released"
    })
}
