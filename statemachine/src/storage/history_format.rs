//! The keys and values under which the image stores finished jobs.
//!
//! A value holds the rows of up to 64 consecutive job ids from one flush: key = bucket u32, job id / 64 u64, log index
//! of the flush u64, big-endian. So a flush only adds values, a job is found by one short scan (`State::ended_job`
//! knows its bucket), and a dropped bucket is one range of keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::codec::{self, StoredKey, Tag};
use super::pages::put_row;
use super::sled_store::Batch;
use crate::id::JobId;
use crate::record::HistoryRow;

/// Job ids that share a value.
pub(super) const GROUP_SIZE: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryKey {
    pub bucket: u32,
    pub job: JobId,
}

impl StoredKey for HistoryKey {
    fn put(&self, out: &mut Vec<u8>) {
        self.bucket.put(out);
        self.job.put(out);
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (bucket, job) = bytes.split_at_checked(4)?;
        Some(Self { bucket: u32::take(bucket)?, job: JobId::take(job)? })
    }
}

impl HistoryKey {
    pub fn from_row(row: &HistoryRow) -> Self {
        Self { bucket: row.bucket, job: row.id }
    }
}

/// The hash and size of a row, which it adds to `Bucket::sum` and `Bucket::bytes`.
pub fn hash_and_size(row: &HistoryRow) -> (u128, u64) {
    let mut bytes = Vec::with_capacity(512);
    codec::canonical(row, &mut bytes);
    (codec::hash_row(Tag::History, &HistoryKey::from_row(row).bytes(), &bytes), bytes.len() as u64)
}

/// Adds archived rows to a batch.
pub(super) fn put<'a>(rows: impl Iterator<Item = &'a Arc<HistoryRow>>, index: u64, batch: &mut Batch) {
    let mut groups: BTreeMap<(u32, u64), Vec<u8>> = BTreeMap::new();
    let mut bytes = Vec::with_capacity(512);
    for row in rows {
        bytes.clear();
        codec::canonical(row.as_ref(), &mut bytes);
        put_row(
            groups.entry((row.bucket, row.id.0 / GROUP_SIZE)).or_default(),
            &HistoryKey::from_row(row).bytes(),
            &bytes,
        );
    }
    for ((bucket, group), payload) in groups {
        batch.put(Tag::History, &[group_key(bucket, group), index.to_be_bytes().to_vec()].concat(), &payload);
    }
}

pub(super) fn group_key(bucket: u32, group: u64) -> Vec<u8> {
    [&bucket.to_be_bytes()[..], &group.to_be_bytes()].concat()
}

/// The bucket in the key of a value.
pub(super) fn bucket_of(key: &[u8]) -> Option<u32> {
    u32::take(key.get(..4)?)
}

pub(super) fn group_of(key: &[u8]) -> Option<u64> {
    u64::take(key.get(4..12)?)
}
