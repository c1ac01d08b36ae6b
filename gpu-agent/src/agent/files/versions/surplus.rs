//! Bounds the surplus copies: those that the cluster neither counts on nor has called obsolete.
//!
//! Such a copy may be one that another node has replaced. It may also be the last one, if the cluster was restored from
//! a backup that does not know it. So it stays for as long as it costs nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::core::Key;

/// As long as the checkpoint of an unsuccessful job is kept.
pub(in crate::agent::files) const KEEP_MS: u64 = 7 * 24 * 3_600_000;
/// As many as the cluster keeps of one job.
pub const MAX_VERSIONS_PER_JOB: usize = 6;

/// The state of the node when a reply arrives.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// By a monotonic clock.
    pub now_ms: u64,
    /// What can be written before the disk is low.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jobs_newest_checkpoint_copy_is_evicted_last() {
        let copies = [1, 2].map(|serial| SurplusCopy { key: (7, serial, 0), job_id: 1, bytes: 0, since_ms: 0 });
        let evicted = |spare_bytes| select_evictions(&copies, 400, Conditions { now_ms: 0, spare_bytes });
        assert_eq!([500, 300, 0].map(evicted), [vec![], vec![(7, 1, 0)], vec![(7, 1, 0), (7, 2, 0)]]);
    }
}
