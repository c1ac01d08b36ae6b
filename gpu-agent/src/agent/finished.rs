//! What the core keeps of an attempt whose end the leader has acknowledged.

use proto::v1;

use super::ages;
use super::part::Part;

#[derive(Default)]
pub struct Finished {
    /// As told at `at`.
    pub exits: Vec<v1::RankExit>,
    pub consumed: v1::Consumption,
    pub at: u64,
}

impl Finished {
    pub fn of(part: &Part, now: u64) -> Self {
        Self { exits: part.exits(now), consumed: part.consumed(), at: now }
    }

    pub fn told(&self, token: u64, now: u64) -> v1::FinishedPart {
        let mut exits = self.exits.clone();
        ages::age(&mut exits, now.saturating_sub(self.at));
        v1::FinishedPart { token, exits, consumed: Some(self.consumed) }
    }
}
