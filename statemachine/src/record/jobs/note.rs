//! Who held, cancelled or requeued a job, and why. `jobs::notes` has the rules.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobNote {
    pub kind: NoteKind,
    pub by: String,
    /// One line. Only an operator's hold may have none.
    pub reason: String,
    /// For some tasks of an array: their numbers, as in `Progress::held`. Empty = the whole job.
    pub tasks: Vec<(u32, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoteKind {
    Hold,
    /// A hold that only an operator can release.
    OperatorHold,
    Cancel,
    Requeue {
        /// The job's latest attempt at that time; 0 = none.
        attempt: u32,
    },
}

impl NoteKind {
    pub fn is_hold(self) -> bool {
        matches!(self, NoteKind::Hold | NoteKind::OperatorHold)
    }
}

/// An operator has put the job at the top of the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    pub by: String,
    /// Higher for a later push, which goes first.
    pub serial: u64,
}
