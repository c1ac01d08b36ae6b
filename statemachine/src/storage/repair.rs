//! Restores damaged rows of history from copies: finds the rows of a bucket that can't be read, looks for them in the
//! local snapshots, and writes them to the image. raft-node fetches copies from other replicas.
//!
//! A bucket is written only if all its rows add up to the replicated sum in the state, so a wrong copy does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::codec::{self, StoredKey, Tag};
use super::error::StorageError;
use super::history_format::{GROUP_SIZE, HistoryKey, group_key, hash_and_size};
use super::image::StateImage;
use super::pages::put_row;
use super::recovery::snapshots_dir;
use super::sled_store::Batch;
use super::snapshot::{self, Snapshot};
use crate::id::JobId;
use crate::record::HistoryRow;
use crate::state::State;

/// Canonical bytes of rows, by job.
pub type Copies = BTreeMap<JobId, Vec<u8>>;

/// A row as it is stored, and as replicas send it to each other.
pub fn canonical_row(row: &HistoryRow) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(512);
    codec::canonical(row, &mut bytes);
    bytes
}

/// The rows of these jobs in the snapshots of a replica's directory. A snapshot that can't be read is skipped with a
/// warning.
pub fn copies_in_snapshots(dir: &Path, bucket: u32, jobs: &BTreeSet<JobId>) -> Result<Copies, StorageError> {
    let snapshots = snapshots_dir(dir);
    let mut copies = Copies::new();
    for id in snapshot::list(&snapshots)? {
        let mut found = Copies::new();
        let read = Snapshot::open(&snapshots, id).and_then(|snapshot| {
            snapshot.history_of(bucket, &mut |key, bytes| {
                if jobs.contains(&key.job) && !copies.contains_key(&key.job) {
                    found.insert(key.job, bytes.to_vec());
                }
                Ok(())
            })
        });
        match read {
            Ok(()) => copies.append(&mut found),
            Err(error) => tracing::warn!(%error, snapshot = %id, "cannot use its history to repair damaged rows"),
        }
    }
    Ok(copies)
}

impl StateImage {
    /// The jobs of a bucket whose rows are neither readable here nor in `state`, which must be this replica's current
    /// one.
    pub fn missing_history(&self, state: &State, bucket: u32) -> Result<BTreeSet<JobId>, StorageError> {
        let mut missing = jobs_of(state, bucket);
        missing.retain(|job| !state.archived.contains_key(job));
        self.groups(bucket, &mut |group| {
            for key in group.rows.keys() {
                missing.remove(&key.job);
            }
            Ok(())
        })?;
        Ok(missing)
    }

    /// Rewrites the damaged groups of a bucket, with `copies` for the unreadable rows, and makes them durable. Refused,
    /// with nothing changed, if rows and copies together don't match the bucket in `state`. Blocks flushes meanwhile.
    pub fn repair_history(&self, state: &State, bucket: u32, copies: &Copies) -> Result<(), StorageError> {
        let Some(sums) = state.buckets.get(&bucket) else { return Ok(()) };
        let _no_cut = self.written.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let _history_stays = self.history.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut mended = BucketRepair { state, bucket, rows: 0, sum: 0, batch: Batch::default() };
        for row in state.archived.values().filter(|row| row.bucket == bucket) {
            mended.rows += 1;
            mended.sum = mended.sum.wrapping_add(hash_and_size(row).0);
        }
        let mut copies = copies.clone();
        self.groups(bucket, &mut |mut group| {
            let whole = group.damage.is_none();
            let known = group.rows.len();
            let first = JobId(group.number * GROUP_SIZE);
            let of_group: Vec<JobId> = copies
                .range(first..)
                .map(|(job, _)| *job)
                .take_while(|job| job.0 / GROUP_SIZE == group.number)
                .collect();
            for job in of_group {
                let bytes = copies.remove(&job).unwrap_or_default();
                group.rows.entry(HistoryKey { bucket, job }).or_insert(bytes);
            }
            mended.count(&group.rows);
            if !whole || group.rows.len() > known {
                for (key, chunks) in &group.values {
                    mended.batch.remove(Tag::History, key, *chunks);
                }
                mended.put(group.number, &group.rows);
            }
            Ok(())
        })?;
        // The rest belongs to groups without any stored value.
        let mut lost: BTreeMap<u64, BTreeMap<HistoryKey, Vec<u8>>> = BTreeMap::new();
        for (job, bytes) in copies {
            lost.entry(job.0 / GROUP_SIZE).or_default().insert(HistoryKey { bucket, job }, bytes);
        }
        for (number, rows) in &lost {
            mended.count(rows);
            mended.put(*number, rows);
        }
        if (mended.rows, mended.sum) != (sums.rows, sums.sum) {
            let what = format!("its rows and their copies are {} of {}, or not the right ones", mended.rows, sums.rows);
            return Err(self.damaged_history(bucket, 0..=sums.highest_job.0, what));
        }
        self.store.apply(mended.batch)?;
        self.store.persist()
    }
}

/// A bucket being restored.
struct BucketRepair<'a> {
    state: &'a State,
    bucket: u32,
    /// Must equal the bucket's numbers in the state.
    rows: u64,
    sum: u128,
    batch: Batch,
}

impl BucketRepair<'_> {
    /// Adds up the rows that the state expects in the image.
    fn count(&mut self, rows: &BTreeMap<HistoryKey, Vec<u8>>) {
        for (key, bytes) in rows {
            // The image may hold jobs that left memory after the state was cloned.
            let known = self.state.ended_job(key.job).is_some_and(|(_, hour)| hour == self.bucket);
            if known && !self.state.archived.contains_key(&key.job) {
                self.rows += 1;
                self.sum = self.sum.wrapping_add(codec::hash_row(Tag::History, &key.bytes(), bytes));
            }
        }
    }

    /// Stores a whole group as one value. Its key has log index 0, at which there is no flush, so no flush overwrites
    /// it.
    fn put(&mut self, number: u64, rows: &BTreeMap<HistoryKey, Vec<u8>>) {
        let mut payload = Vec::new();
        rows.iter().for_each(|(key, bytes)| put_row(&mut payload, &key.bytes(), bytes));
        let key = [group_key(self.bucket, number), 0u64.to_be_bytes().to_vec()].concat();
        self.batch.put(Tag::History, &key, &payload);
    }
}

/// The jobs of a bucket.
fn jobs_of(state: &State, bucket: u32) -> BTreeSet<JobId> {
    let chunks = state.ended.iter().flat_map(|(chunk, ended)| {
        ended.jobs.iter().map(move |(place, (_, hour))| (JobId((chunk << 8) | u64::from(*place)), *hour))
    });
    chunks.filter(|(job, hour)| *hour == bucket && state.ended_job(*job).is_some()).map(|(job, _)| job).collect()
}
