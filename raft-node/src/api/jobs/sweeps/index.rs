//! Finds the resubmissions of a job. Each records its original, so this inverts that field: lazily, and only as far back
//! as anybody has asked.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use statemachine::record::Job;
use statemachine::storage::{HistoryKey, StateImage, StorageError, Window};
use statemachine::{JobId, State};

const SCAN_BATCH_SIZE: usize = 4_096;

#[derive(Clone, Default)]
pub(in crate::api) struct ResubmissionIndex(Arc<Mutex<Option<Scanned>>>);

struct Scanned {
    /// All jobs after `after` and below `next` have been seen.
    after: JobId,
    next: JobId,
    /// No later job was submitted before this time.
    wall_ms: i64,
    /// Originals with their resubmissions.
    pairs: BTreeSet<(JobId, JobId)>,
}

impl ResubmissionIndex {
    /// The resubmissions of this job or of its tasks. It may read history, so call it on a blocking thread.
    pub(super) fn find(
        &self,
        state: &State,
        image: &StateImage,
        id: JobId,
        job: &Job,
    ) -> Result<Vec<JobId>, StorageError> {
        let next = JobId(state.meta.next_job);
        let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let empty = || Scanned { after: next, next, wall_ms: state.meta.wall_ms, pairs: BTreeSet::new() };
        let scanned = guard.get_or_insert_with(empty);
        if id < scanned.after {
            scan(state, image, id, job.submitted_wall_ms, &mut scanned.pairs)?;
            scanned.after = id;
        } else if scanned.next < next {
            scan(state, image, scanned.next, scanned.wall_ms, &mut scanned.pairs)?;
        }
        // An older state than the last call's lacks some jobs, so the next call must look for them again.
        scanned.next = next;
        scanned.wall_ms = state.meta.wall_ms;
        let last = JobId(id.0 + job.spec.array().map_or(0, |array| u64::from(array.tasks())));
        let pairs = scanned.pairs.range((id, JobId(0))..=(last, JobId(u64::MAX)));
        // Another call may have had a newer state.
        Ok(pairs.map(|(_, new)| *new).filter(|new| *new < next).collect())
    }
}

/// Adds the jobs from `first` on, which were submitted since `since_ms`.
fn scan(
    state: &State,
    image: &StateImage,
    first: JobId,
    since_ms: i64,
    pairs: &mut BTreeSet<(JobId, JobId)>,
) -> Result<(), StorageError> {
    let mut note = |id: JobId, job: &Job| {
        if job.spec.again_of() != JobId(0) {
            pairs.insert((job.spec.again_of(), id));
        }
    };
    state.jobs.range(first..).for_each(|(id, job)| note(*id, &job.value));
    if state.ended_before(JobId(state.meta.next_job)).is_none_or(|newest| newest < first) {
        return Ok(());
    }
    let mut before = None;
    loop {
        let rows = image.history_within(state, Window { since_ms, until_ms: 0 }, before, SCAN_BATCH_SIZE)?;
        rows.iter().for_each(|row| note(row.id, &row.job.value));
        if rows.len() < SCAN_BATCH_SIZE {
            return Ok(());
        }
        before = rows.last().map(|row| HistoryKey::from_row(row));
    }
}
