//! What the core keeps of an attempt whose end the leader has acknowledged.

use proto::v1;

use super::part::Part;
use crate::agent::cluster::reports;

#[derive(Default)]
pub struct Finished {
    /// As told at `at`.
    pub exits: Vec<v1::RankExit>,
    pub consumed: v1::Consumption,
    pub started_ago_ms: u64,
    pub at: u64,
}

impl Finished {
    pub fn from_part(part: &Part, now: u64) -> Self {
        Self { exits: part.exits(now), consumed: part.consumed(), started_ago_ms: part.started_ago_ms(now), at: now }
    }

    pub fn to_proto(&self, token: u64, now: u64) -> v1::FinishedPart {
        let (exits, consumed) = (self.exits.clone(), Some(self.consumed));
        let mut part = v1::FinishedPart { token, exits, consumed, started_ago_ms: self.started_ago_ms };
        reports::age_finished(&mut part, now.saturating_sub(self.at));
        part
    }
}
