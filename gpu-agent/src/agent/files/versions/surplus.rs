//! Bounds the surplus copies: those that the cluster neither counts on nor has called obsolete.
//!
//! Such a copy may be one that another node has replaced. It may also be the last one, if the cluster was restored from
//! a backup that does not know it. So it stays for as long as it costs nothing.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::FinishedJob;

use super::core::Key;
use crate::agent::data_dir::retention::DAY_MS;

/// As long as the checkpoint of an unsuccessful job is kept.
pub(in crate::agent::files) const KEEP_MS: u64 = 7 * 24 * 3_600_000;
/// As many as the cluster keeps of one job.
pub const MAX_VERSIONS_PER_JOB: usize = 6;

const EVICTION_INTERVAL_MS: u64 = 10_000;

/// The state of the node when a reply arrives.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// By a monotonic clock.
    pub now_ms: u64,
    /// What can be written before the disk is so low that old output is removed.
    pub spare_bytes: u64,
}

pub(super) struct SurplusCopy {
    pub key: Key,
    pub job_id: u64,
    pub bytes: u64,
    pub since_ms: u64,
}

/// The copies to delete. `copies` are oldest first, and `needed_bytes` is the space to keep for the next checkpoint.
pub(super) fn select_evictions(copies: &[SurplusCopy], needed_bytes: u64, conditions: Conditions) -> Vec<Key> {
    let mut versions_of_job = BTreeMap::<u64, BTreeSet<(u64, u64)>>::new();
    for copy in copies {
        versions_of_job.entry(copy.job_id).or_default().insert((copy.key.0, copy.key.1));
    }
    let (mut spare_bytes, mut evicted) = (conditions.spare_bytes, Vec::new());
    for copy in copies {
        let this_and_newer = versions_of_job[&copy.job_id].range((copy.key.0, copy.key.1)..).count();
        let has_expired = conditions.now_ms >= copy.since_ms.saturating_add(KEEP_MS);
        // A job's newest copy may be its last, so it goes only for space that is missing now.
        let wanted_bytes = if this_and_newer == 1 { 0 } else { needed_bytes };
        if has_expired || this_and_newer > MAX_VERSIONS_PER_JOB || spare_bytes <= wanted_bytes {
            spare_bytes = spare_bytes.saturating_add(copy.bytes);
            evicted.push(copy.key);
        }
    }
    evicted
}

/// Decides when the copies of an ended job's persistent directory expire. They are results, and follow the same rule:
/// after the agent's `--keep-output`, or after a day if the disk is low.
#[derive(Clone, Debug)]
pub struct Expiry {
    pub keep_ms: u64,
    jobs: Vec<u64>,
    /// Some job would expire if the disk were low.
    pub has_evictable: bool,
    /// When a job last expired for lack of space.
    evicted_ms: Option<u64>,
}

impl Default for Expiry {
    fn default() -> Self {
        Self { keep_ms: u64::MAX, jobs: Vec::new(), has_evictable: false, evicted_ms: None }
    }
}

impl Expiry {
    /// For the next report.
    pub fn jobs(&self) -> &[u64] {
        &self.jobs
    }

    /// `finished` is oldest first.
    pub fn update(&mut self, finished: &[FinishedJob], conditions: Conditions) {
        let is_chosen = |job: &&FinishedJob| job.ended_ago_ms >= self.keep_ms || self.jobs.contains(&job.job_id);
        let mut jobs: Vec<u64> = finished.iter().filter(is_chosen).map(|job| job.job_id).collect();
        self.has_evictable = finished.first().is_some_and(|job| job.ended_ago_ms >= DAY_MS);
        // Those of one day at a time, since the space of a deleted copy comes free only later.
        let is_due =
            self.evicted_ms.is_none_or(|at_ms| conditions.now_ms >= at_ms.saturating_add(EVICTION_INTERVAL_MS));
        if let Some(oldest) = finished.first().filter(|job| job.ended_ago_ms >= DAY_MS)
            && conditions.spare_bytes == 0
            && is_due
            && jobs.is_empty()
        {
            let of_that_day =
                finished.iter().take_while(|job| job.ended_ago_ms / DAY_MS == oldest.ended_ago_ms / DAY_MS);
            jobs.extend(of_that_day.map(|job| job.job_id));
            self.evicted_ms = Some(conditions.now_ms);
        }
        self.jobs = jobs;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finished_directory_expires_with_age_or_after_a_day_on_a_low_disk() {
        let expired = |ages: [u64; 2], spare_bytes| {
            let mut expiry = Expiry { keep_ms: 30 * DAY_MS, ..Expiry::default() };
            let finished = [0, 1].map(|job| FinishedJob { job_id: job as u64, ended_ago_ms: ages[job] * DAY_MS });
            expiry.update(&finished, Conditions { now_ms: 0, spare_bytes });
            expiry.jobs
        };
        assert_eq!([expired([31, 30], 1), expired([29, 2], 0)], [vec![0, 1], vec![0]]);
        assert!(expired([29, 2], 1).is_empty() && expired([0, 0], 0).is_empty());
    }

    #[test]
    fn a_jobs_newest_checkpoint_copy_is_evicted_last() {
        let copies = [1, 2].map(|serial| SurplusCopy { key: (7, serial, 0), job_id: 1, bytes: 0, since_ms: 0 });
        let evicted = |spare_bytes| select_evictions(&copies, 400, Conditions { now_ms: 0, spare_bytes });
        assert_eq!([500, 300, 0].map(evicted), [vec![], vec![(7, 1, 0)], vec![(7, 1, 0), (7, 2, 0)]]);
    }
}
