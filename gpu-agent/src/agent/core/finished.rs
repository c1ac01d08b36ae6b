//! What the core keeps of an attempt whose end the leader has acknowledged.

use proto::v1;

use super::part::Part;

#[derive(Default)]
pub struct Finished {
    /// Their ages are relative to `at`.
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
        let exits = self.exits.clone();
        let consumed = Some(self.consumed.clone());
        let mut part = v1::FinishedPart { token, exits, consumed, started_ago_ms: self.started_ago_ms };
        age_finished(&mut part, now.saturating_sub(self.at));
        part
    }
}

/// Makes its start and its exits older by `passed` ms.
pub fn age_finished(part: &mut v1::FinishedPart, passed: u64) {
    add_elapsed(&mut part.started_ago_ms, passed);
    age_exits(&mut part.exits, passed);
}

pub fn age_exits(exits: &mut [v1::RankExit], passed: u64) {
    exits.iter_mut().for_each(|exit| add_elapsed(&mut exit.ended_ago_ms, passed));
}

/// Increases an age, unless it is 0 (unknown).
pub fn add_elapsed(ago_ms: &mut u64, passed: u64) {
    if *ago_ms > 0 {
        *ago_ms += passed;
    }
}
