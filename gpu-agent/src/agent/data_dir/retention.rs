//! Decides which output of ended attempts is removed, and when. Pure: times are ms since 1970.
//!
//! Output stays until it reaches its age. It goes earlier only if the disk is short, and never within a day after its
//! job's end. The output of a job's earlier attempts stays for as long as the job runs here, since it may hold a
//! checkpoint. Nothing is removed by a clock that may have jumped: see [`ClockStability`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::sys::dir_tree::Usage;

/// The output of an ended job stays for at least this long, even on a short disk.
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
    /// Bytes on disk; `None` = not counted yet.
    pub bytes: Option<u64>,
}

/// Why the output of an attempt was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalReason {
    Age,
    Disk,
}

/// Attempts whose output has reached its age. `running`: jobs with a live attempt here.
pub fn expired(old: &BTreeMap<u64, EndedAttempt>, running: &BTreeSet<u64>, now: u64, keep_ms: u64) -> Vec<u64> {
    let over = |old: &EndedAttempt| old.ended_ms.saturating_add(keep_ms) <= now && !running.contains(&old.job_id);
    old.iter().filter(|(_, old)| over(old)).map(|(token, _)| *token).collect()
}

/// Attempts whose output may go because the disk is short, in order of removal: by the day of the attempt's end, and
/// the largest of a day first. All attempts of a job are safe until a day after its last one ended here.
pub fn evictable(old: &BTreeMap<u64, EndedAttempt>, running: &BTreeSet<u64>, now: u64, keep_ms: u64) -> Vec<u64> {
    let mut ends: BTreeMap<u64, u64> = BTreeMap::new();
    for old in old.values() {
        let end = ends.entry(old.job_id).or_default();
        *end = old.ended_ms.max(*end);
    }
    let stays = keep_ms.min(DAY_MS);
    let mut spare: Vec<(u64, &EndedAttempt)> = old
        .iter()
        .filter(|(_, old)| ends[&old.job_id].saturating_add(stays) <= now && !running.contains(&old.job_id))
        .map(|(token, old)| (*token, old))
        .collect();
    spare.sort_by_key(|(token, old)| (old.ended_ms / DAY_MS, std::cmp::Reverse(old.bytes), *token));
    spare.into_iter().map(|(token, _)| token).collect()
}

/// The first candidates that together hold what is `missing`. One of unknown size may hold all of it, so it is the last.
pub fn select_evictions(mut candidates: Vec<u64>, mut missing: Usage, size: impl Fn(u64) -> Option<Usage>) -> Vec<u64> {
    candidates.retain(|token| {
        let is_needed = missing.bytes > 0 || missing.inodes > 0;
        if is_needed {
            missing = missing.saturating_sub(size(*token).unwrap_or(missing));
        }
        is_needed
    });
    candidates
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

    fn old(job_id: u64, day: u64, bytes: u64) -> EndedAttempt {
        EndedAttempt { job_id, ended_ms: day * DAY_MS, bytes: Some(bytes) }
    }

    #[test]
    fn output_expires_after_the_retention_period() {
        let all = BTreeMap::from([(1, old(1, 10, 5)), (2, old(2, 11, 5))]);
        let none = BTreeSet::new();
        assert_eq!(expired(&all, &none, 40 * DAY_MS - 1, 30 * DAY_MS), Vec::<u64>::new());
        assert_eq!(expired(&all, &none, 40 * DAY_MS, 30 * DAY_MS), vec![1]);
        assert_eq!(expired(&all, &BTreeSet::from([1]), 50 * DAY_MS, 30 * DAY_MS), vec![2]);
    }

    #[test]
    fn output_older_than_a_day_is_evicted_oldest_first_then_largest_first() {
        let all = BTreeMap::from([
            (1, old(1, 11, 900)),
            (2, old(2, 10, 5)),
            (3, old(3, 10, 70)),
            (4, old(4, 20, 10_000)),
            // The job's next attempt has just ended.
            (5, old(6, 2, 10_000)),
            (6, old(6, 20, 1)),
        ]);
        let none = BTreeSet::new();
        assert_eq!(evictable(&all, &none, 21 * DAY_MS - 1, 30 * DAY_MS), vec![3, 2, 1]);
        assert_eq!(evictable(&all, &none, 21 * DAY_MS, 30 * DAY_MS), vec![5, 3, 2, 1, 4, 6]);
        assert_eq!(evictable(&all, &BTreeSet::from([3, 6]), 21 * DAY_MS, 30 * DAY_MS), vec![2, 1, 4]);
    }

    #[test]
    fn eviction_stops_at_its_target_or_at_an_unknown_size() {
        let size = |token| (token != 3).then_some(Usage { bytes: 10, inodes: 1 });
        for (bytes, inodes, expected) in [(0, 0, vec![]), (10, 0, vec![1]), (1, 2, vec![1, 2]), (99, 0, vec![1, 2, 3])]
        {
            assert_eq!(select_evictions(vec![1, 2, 3, 4], Usage { bytes, inodes }, size), expected);
        }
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
