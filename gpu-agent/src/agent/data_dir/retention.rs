//! Decides which output of ended attempts is removed, and when. Pure: times are ms since 1970.
//!
//! Nothing goes before its date, however full the disk is. The output of a job's earlier attempts stays for as long as
//! the job runs here, since it may hold a checkpoint. Nothing is removed by a clock that may have jumped: see
//! [`ClockStability`]. The leader has the last word: see `super::pins`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The shortest retention that a cluster can have.
pub const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// A wall clock that differs by more than this from the machine's own count of time has jumped.
const MAX_CLOCK_JUMP_MS: u64 = 3_600 * 1_000;
/// Longest time between two boots over which the wall clock is trusted.
const MAX_DOWNTIME_MS: u64 = 7 * DAY_MS;

/// An attempt whose end the leader has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedAttempt {
    pub job_id: u64,
    pub ended_ms: u64,
}

/// Why the output of an attempt was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalReason {
    Age,
    /// Only in the notes of earlier releases.
    Disk,
}

/// Attempts whose output has reached its age. `running`: jobs with a live attempt here.
pub fn expired(old: &BTreeMap<u64, EndedAttempt>, running: &BTreeSet<u64>, now: u64, keep_ms: u64) -> Vec<u64> {
    let over = |old: &EndedAttempt| old.ended_ms.saturating_add(keep_ms) <= now && !running.contains(&old.job_id);
    old.iter().filter(|(_, old)| over(old)).map(|(token, _)| *token).collect()
}

/// How long the wall clock has agreed with the machine's own count of time. If it jumps, through an empty battery or a
/// wrong time server, all output seems old at once. So nothing is removed until the clock has been steady for as long
/// as output is safe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStability {
    pub boot: String,
    boot_ms: u64,
    wall_ms: u64,
    for_ms: u64,
}

impl ClockStability {
    pub fn new(boot: &str) -> Self {
        Self { boot: boot.to_owned(), ..Self::default() }
    }

    /// Compares the clocks, and returns for how many ms they have agreed.
    pub fn observe(&mut self, boot: &str, boot_ms: u64, wall_ms: u64) -> u64 {
        let went = wall_ms.checked_sub(self.wall_ms);
        let passed =
            if self.boot == boot { boot_ms.checked_sub(self.boot_ms) } else { went.filter(|ms| *ms < MAX_DOWNTIME_MS) };
        let steady = went.zip(passed).filter(|(went, passed)| went.abs_diff(*passed) < MAX_CLOCK_JUMP_MS);
        let for_ms = steady.map_or(0, |(_, passed)| self.for_ms.saturating_add(passed));
        *self = Self { boot: boot.to_owned(), boot_ms, wall_ms, for_ms };
        for_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn old(job_id: u64, day: u64) -> EndedAttempt {
        EndedAttempt { job_id, ended_ms: day * DAY_MS }
    }

    #[test]
    fn output_expires_after_the_retention_period() {
        let all = BTreeMap::from([(1, old(1, 10)), (2, old(2, 11))]);
        let none = BTreeSet::new();
        assert_eq!(expired(&all, &none, 40 * DAY_MS - 1, 30 * DAY_MS), Vec::<u64>::new());
        assert_eq!(expired(&all, &none, 40 * DAY_MS, 30 * DAY_MS), vec![1]);
        assert_eq!(expired(&all, &BTreeSet::from([1]), 50 * DAY_MS, 30 * DAY_MS), vec![2]);
    }

    #[test]
    fn a_clock_jump_resets_how_long_the_clock_has_been_stable() {
        let mut steady = ClockStability::default();
        let began = 20_000 * DAY_MS;
        assert_eq!(steady.observe("a", 1_000, began), 0);
        assert_eq!(steady.observe("a", 1_000 + DAY_MS, began + DAY_MS), DAY_MS);
        // The agent was away for a day, and the machine was rebooted.
        assert_eq!(steady.observe("b", 5, began + 2 * DAY_MS), 2 * DAY_MS);
        // The clock jumps a year ahead and back.
        assert_eq!(steady.observe("b", 10, began + 365 * DAY_MS), 0);
        assert_eq!(steady.observe("b", 20, began + 2 * DAY_MS), 0);
        assert_eq!(steady.observe("c", 20, began + 365 * DAY_MS), 0);
    }
}
