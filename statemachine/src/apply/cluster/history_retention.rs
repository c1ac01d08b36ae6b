//! Retain: drops a whole bucket of history. It is hidden from readers at once; background work then removes its jobs
//! from `ended`.
//!
//! Refuses NOT_FOUND, NOT_DUE (the bucket may still get rows, or is not the oldest). Buckets go oldest first because an
//! array leaves memory after its tasks, and only its row has their body. From level 6, a pinned input holds back only the
//! buckets that it needs.

use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::record::Ended;
use crate::state::{HOUR_MS, State};

/// The history bucket of a job archived at this cluster time: one bucket an hour.
pub(crate) fn archive_bucket(clock_ms: u64) -> u32 {
    u32::try_from(clock_ms / HOUR_MS).unwrap_or(u32::MAX)
}

pub(crate) fn apply(state: &mut State, bucket: u32) -> Result<Reply, Rejection> {
    if !state.buckets.contains(&bucket) {
        return Err(Rejection::new(Code::NotFound, format!("there is no bucket {bucket} of history")));
    }
    let now = archive_bucket(state.meta.clock_ms);
    if bucket >= now {
        return Err(Rejection::new(Code::NotDue, format!("bucket is {bucket}, only those below {now} are closed")));
    }
    let oldest = state.buckets.iter().next().map_or(bucket, |(oldest, _)| *oldest);
    if oldest < bucket && state.meta.level >= 2 && !state.may_skip_bucket(oldest) {
        return Err(Rejection::new(Code::NotDue, format!("bucket is {bucket}, {oldest} is dropped before it")));
    }
    state.buckets.remove(&bucket);
    state.meta.retiring.insert(bucket, 0);
    let gone: Vec<_> = state.archived.iter().filter(|(_, row)| row.bucket == bucket).map(|(id, _)| *id).collect();
    for id in gone {
        state.archived.remove(&id);
    }
    DONE
}

/// Removes the jobs of dropped buckets from `ended`, at most `steps` chunks.
pub(crate) fn clear_dropped(state: &mut State, steps: u32) {
    for _ in 0..steps {
        let Some((bucket, from)) = state.meta.retiring.first_key_value().map(|(bucket, from)| (*bucket, *from)) else {
            return;
        };
        let Some(chunk) = state.ended.range(from..).next().map(|(chunk, _)| *chunk) else {
            state.meta.retiring.remove(&bucket);
            continue;
        };
        let names = |ended: &Ended| {
            ended.jobs.values().any(|job| job.1 == bucket) || ended.unbegun.values().any(|tasks| tasks.bucket == bucket)
        };
        if state.ended.get(&chunk).is_some_and(names) {
            let empty = state.ended.update(&chunk, |ended| {
                ended.jobs.retain(|_, job| job.1 != bucket);
                ended.unbegun.retain(|_, tasks| tasks.bucket != bucket);
                ended.jobs.is_empty() && ended.unbegun.is_empty()
            });
            if empty == Some(true) {
                state.ended.remove(&chunk);
            }
        }
        state.meta.retiring.insert(bucket, chunk.saturating_add(1));
    }
}
