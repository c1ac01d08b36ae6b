//! Recognises an outage of something that jobs share, such as a file system: unrelated jobs fall silent together. Pure.

use std::collections::BTreeSet;

use statemachine::JobId;

/// Jobs block at their next access, so their silences begin up to this far apart.
const ONSET_TOLERANCE_MS: u64 = 60_000;
const MIN_JOBS: usize = 2;
/// One in this many jobs must be affected, since some always pause together in a large cluster.
const SHARE_DIVISOR: usize = 10;

/// An attempt that is known to write regularly, or is at risk.
pub(super) struct Witness {
    /// An array counts as one job, because its tasks have the same bugs.
    pub job: JobId,
    pub silent_ms: u64,
    /// It used to write regularly, and has stopped.
    pub is_quiet: bool,
    /// The silence has lasted for half of its stall timeout.
    pub is_at_risk: bool,
}

/// The longest silence that a current outage explains; `None` = no attempt is at risk from one.
pub(super) fn outage_ms(witnesses: &[Witness]) -> Option<u64> {
    // Whole seconds, so that the tasks of a large array collapse into a few entries.
    let length_ms = |witness: &Witness| witness.silent_ms / 1_000 * 1_000;
    let at_risk: BTreeSet<u64> = witnesses.iter().filter(|it| it.is_at_risk).map(length_ms).collect();
    if at_risk.is_empty() {
        return None;
    }
    let jobs: BTreeSet<JobId> = witnesses.iter().map(|it| it.job).collect();
    let needed = MIN_JOBS.max(jobs.len() / SHARE_DIVISOR);
    let quiet: BTreeSet<(u64, JobId)> =
        witnesses.iter().filter(|it| it.is_quiet).map(|it| (length_ms(it), it.job)).collect();
    at_risk.into_iter().rev().find_map(|silent_ms| {
        let (min_ms, max_ms) =
            (silent_ms.saturating_sub(ONSET_TOLERANCE_MS), silent_ms.saturating_add(ONSET_TOLERANCE_MS));
        let together = quiet.range((min_ms, JobId(0))..=(max_ms, JobId(u64::MAX))).map(|(_, job)| *job);
        (together.collect::<BTreeSet<_>>().len() >= needed).then_some(max_ms)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_outage(silent: [(u64, u64); 2], active_jobs: u64) -> bool {
        let witness = |(job, seconds): (u64, u64)| Witness {
            job: JobId(job),
            silent_ms: seconds * 1_000,
            is_quiet: seconds >= 10,
            is_at_risk: seconds >= 300,
        };
        let active = (0..active_jobs).map(|nth| (100 + nth, 0));
        outage_ms(&silent.into_iter().chain(active).map(witness).collect::<Vec<_>>()).is_some()
    }

    #[test]
    fn stalls_count_as_an_outage_only_if_enough_jobs_fall_silent_together() {
        assert!(is_outage([(1, 300), (2, 250)], 20));
        assert!(!is_outage([(1, 300), (2, 250)], 40), "a coincidence");
        assert!(!is_outage([(1, 300), (1, 300)], 0), "one array");
        assert!(!is_outage([(1, 300), (2, 400)], 0), "different onsets");
        assert!(!is_outage([(1, 200), (2, 200)], 0), "no timeout is near");
    }
}
