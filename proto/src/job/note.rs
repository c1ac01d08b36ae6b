//! The actions of a job's notes.

use crate::v1::JobNote;

impl JobNote {
    pub const HOLD: &str = "HOLD";
    pub const CANCEL: &str = "CANCEL";
    pub const REQUEUE: &str = "REQUEUE";

    pub fn is_hold(&self) -> bool {
        self.action == Self::HOLD
    }
}
