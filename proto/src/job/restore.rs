//! The checkpoints that a resubmitted job goes on from. They travel in one of the job's variables, as a JSON object of paths by
//! the index of the task. An agent takes that variable out, and gives each task its own path.

use std::collections::BTreeMap;

pub const VARIABLE: &str = "ARES_RESTORE_LIST";

/// By the index of the task; 0 for a job that is no array.
pub type Checkpoints = BTreeMap<u32, String>;

/// Parses the variable's value. Invalid input yields no checkpoints.
pub fn read(value: &str) -> Checkpoints {
    serde_json::from_str(value).unwrap_or_default()
}

pub fn written(checkpoints: &Checkpoints) -> String {
    serde_json::to_string(checkpoints).unwrap_or_default()
}
