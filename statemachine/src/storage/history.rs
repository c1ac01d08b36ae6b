//! Finished jobs that left memory: how the image stores and finds their rows. `apply` decides which jobs are archived
//! and when a bucket is dropped; `repair` restores damaged rows.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::codec::{self, StoredKey, Tag};
use super::error::{Cause, DamagedHistory, ErrorContext, StorageError};
use super::history_format::{GROUP_SIZE, HistoryKey, bucket_of, group_key, group_of};
use super::image::StateImage;
use super::pages::{RowReader, put_row};
use super::sled_store::Batch;
use crate::id::JobId;
use crate::record::{Body, Bucket, HistoryRow};
use crate::state::State;

/// Called with key and canonical bytes of each history row.
pub(super) type EachHistoryRow<'a> = &'a mut dyn FnMut(HistoryKey, &[u8]) -> Result<(), StorageError>;

/// A span of wall time, in ms, in which jobs ended; 0 = without this bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Window {
    pub since_ms: i64,
    pub until_ms: i64,
}

impl Window {
    /// Whether jobs of this hour may have ended within it.
    fn meets(self, hour: &Bucket) -> bool {
        (self.since_ms <= 0 || hour.newest_wall_ms >= self.since_ms)
            && (self.until_ms <= 0 || hour.first_end_ms < self.until_ms)
    }
}

/// The stored rows of one group of job ids.
pub(super) struct Group {
    /// Job id / [`GROUP_SIZE`].
    pub number: u64,
    /// Keys of the group's values, with the number of their chunks; 0 if the value can't be read.
    pub values: Vec<(Vec<u8>, u16)>,
    pub rows: BTreeMap<HistoryKey, Vec<u8>>,
    /// Set if a value of the group can't be read.
    pub damage: Option<StorageError>,
}

impl Group {
    fn new(number: u64) -> Self {
        Self { number, values: Vec::new(), rows: BTreeMap::new(), damage: None }
    }
}

impl StateImage {
    /// A job that left memory: from `state`, which must be this replica's current one, if no flush holds the row yet,
    /// else from disk. `None` if the job never left memory or its bucket was dropped.
    pub fn history(&self, state: &State, job: JobId) -> Result<Option<Arc<HistoryRow>>, StorageError> {
        if let Some(row) = state.archived.get(&job) {
            return Ok(Some(row.clone()));
        }
        let bucket = state.ended_job(job).map(|(_, bucket)| bucket).filter(|bucket| state.buckets.contains(bucket));
        let Some(bucket) = bucket else { return Ok(None) };
        let (mut found, mut damage) = (None, None);
        self.store.scan_past_damage(Tag::History, &group_key(bucket, job.0 / GROUP_SIZE), &mut |key, read| {
            // Another value of the group may hold the job.
            match self.rows_under(key, read, |row| row.job == job) {
                Ok(rows) => found = rows.into_iter().next(),
                Err(error) => damage = Some(error),
            }
            Ok(found.is_none())
        })?;
        match (found, damage) {
            (Some(row), _) => Ok(Some(Arc::new(row))),
            (None, Some(damage)) => Err(damage),
            (None, None) => Err(self.damaged_history(bucket, job.0..=job.0, "its row is missing")),
        }
    }

    /// The command and environment of a job in history. An array has the body of its tasks; it leaves memory, and
    /// history, no earlier than they do. The exception is an expired task in an hour that is kept for another job's
    /// input: its body is empty.
    pub fn body_of(&self, state: &State, row: &HistoryRow) -> Result<Body, StorageError> {
        let Some(array) = row.body_in() else { return Ok(row.body.clone()) };
        if let Some(body) = state.bodies.get(&array) {
            return Ok(body.clone());
        }
        Ok(self.history(state, array)?.map_or_else(Body::default, |row| row.body.clone()))
    }

    /// Jobs that left memory, latest hour first, and within an hour highest id first. Returns up to `limit` jobs below
    /// `before`, the key of the last row on the previous page (`None` for the first page).
    pub fn history_list(
        &self,
        state: &State,
        before: Option<HistoryKey>,
        limit: usize,
    ) -> Result<Vec<Arc<HistoryRow>>, StorageError> {
        self.history_within(state, Window::default(), before, limit)
    }

    /// Like `history_list`, but skips hours in which no job ended within the window. Results may still lie outside it.
    pub fn history_within(
        &self,
        state: &State,
        window: Window,
        before: Option<HistoryKey>,
        limit: usize,
    ) -> Result<Vec<Arc<HistoryRow>>, StorageError> {
        let mut hours = state.buckets.iter().filter(|(_, hour)| window.meets(hour)).map(|(bucket, _)| *bucket);
        let Some(first) = hours.next() else { return Ok(Vec::new()) };
        let behind = HistoryKey { bucket: hours.next_back().unwrap_or(first).saturating_add(1), job: JobId(0) };
        let before = before.map_or(behind, |before| before.min(behind));
        let mut rows: BTreeMap<HistoryKey, Arc<HistoryRow>> = BTreeMap::new();
        let fits = |row: &HistoryRow| {
            HistoryKey::from_row(row) < before && row.bucket >= first && state.buckets.contains(&row.bucket)
        };
        rows.extend(
            state.archived.values().filter(|row| fits(row)).map(|row| (HistoryKey::from_row(row), row.clone())),
        );

        let mut read = 0;
        let mut last_group = Vec::new();
        let below = group_key(before.bucket, (before.job.0 / GROUP_SIZE).saturating_add(1));
        self.store.scan_down(Tag::History, &below, &mut |key, value| {
            let group = key.get(..12).unwrap_or_default();
            if read >= limit && group != last_group {
                return Ok(false);
            }
            last_group = group.to_vec();
            if bucket_of(key).is_some_and(|bucket| bucket < first) {
                return Ok(false);
            }
            if !bucket_of(key).is_some_and(|bucket| state.buckets.contains(&bucket)) {
                // The values of a dropped hour are about to be deleted.
                return Ok(true);
            }
            for row in self.rows_under(key, value, |row| row < before)?.into_iter().filter(|row| fits(row)) {
                read += 1;
                rows.entry(HistoryKey::from_row(&row)).or_insert_with(|| Arc::new(row));
            }
            Ok(true)
        })?;
        Ok(rows.into_values().rev().take(limit).collect())
    }

    /// Calls `each` with the stored rows of a bucket, job ids ascending.
    pub(super) fn bucket_rows(&self, bucket: u32, each: EachHistoryRow) -> Result<(), StorageError> {
        self.groups(bucket, &mut |group| match group.damage {
            Some(damage) => Err(damage),
            None => group.rows.iter().try_for_each(|(key, bytes)| each(*key, bytes)),
        })
    }

    /// Calls `each` with every stored group of a bucket, ascending.
    pub(super) fn groups(
        &self,
        bucket: u32,
        each: &mut dyn FnMut(Group) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut group: Option<Group> = None;
        self.store.scan_past_damage(Tag::History, &bucket.to_be_bytes(), &mut |key, read| {
            let number = group_of(key).ok_or_else(|| self.malformed_key(key))?;
            if let Some(whole) = group.take_if(|group| group.number != number) {
                each(whole)?;
            }
            let group = group.get_or_insert_with(|| Group::new(number));
            group.values.push((key.to_vec(), read.as_ref().map_or(0, |(_, chunks)| *chunks)));
            match read.and_then(|(payload, _)| self.stored_rows(&payload)) {
                Ok(rows) => group.rows.extend(rows),
                Err(error) => group.damage = Some(self.damage_under(key, error)),
            }
            Ok(true)
        })?;
        group.map_or(Ok(()), each)
    }

    fn stored_rows(&self, payload: &[u8]) -> Result<Vec<(HistoryKey, Vec<u8>)>, StorageError> {
        let row = |row: Result<(&[u8], &[u8]), String>| {
            let (key, bytes) = row.map_err(|text| self.damaged_row(text))?;
            let key = HistoryKey::take(key).ok_or_else(|| self.damaged_row("a key is malformed"))?;
            Ok((key, bytes.to_vec()))
        };
        RowReader(payload).map(row).collect()
    }

    /// Stores rows in a new image, given as (key, canonical bytes), all of one bucket and in order of their ids.
    pub(super) fn put_history(&self, rows: &[(HistoryKey, Vec<u8>)], index: u64) -> Result<(), StorageError> {
        let mut batch = Batch::default();
        for group in rows.chunk_by(|left, right| left.0.job.0 / GROUP_SIZE == right.0.job.0 / GROUP_SIZE) {
            let mut payload = Vec::new();
            group.iter().for_each(|(key, bytes)| put_row(&mut payload, &key.bytes(), bytes));
            let first = group[0].0;
            let key = [group_key(first.bucket, first.job.0 / GROUP_SIZE), index.to_be_bytes().to_vec()].concat();
            batch.put(Tag::History, &key, &payload);
        }
        self.store.apply(batch)
    }

    /// Decodes the wanted rows of a value.
    fn rows_under(
        &self,
        key: &[u8],
        read: Result<(Vec<u8>, u16), StorageError>,
        is_wanted: impl Fn(HistoryKey) -> bool,
    ) -> Result<Vec<HistoryRow>, StorageError> {
        let rows = read.and_then(|(payload, _)| {
            let wanted = self.stored_rows(&payload)?.into_iter().filter(|(key, _)| is_wanted(*key));
            wanted.map(|(_, bytes)| codec::decode_record(&bytes).at(self.dir(), "read a history row of")).collect()
        });
        rows.map_err(|error| self.damage_under(key, error))
    }

    /// Turns the error of an unreadable value into one that names its jobs. Errors of the disk itself stay as they are.
    fn damage_under(&self, key: &[u8], error: StorageError) -> StorageError {
        match (bucket_of(key), group_of(key)) {
            (Some(bucket), Some(group)) if !matches!(error.cause, Cause::Io(_)) => {
                let first = group * GROUP_SIZE;
                self.damaged_history(bucket, first..=first + (GROUP_SIZE - 1), error.cause.to_string())
            }
            _ => error,
        }
    }

    pub(super) fn damaged_history(
        &self,
        bucket: u32,
        jobs: RangeInclusive<u64>,
        what: impl Into<String>,
    ) -> StorageError {
        let damaged = DamagedHistory { bucket, first: *jobs.start(), last: *jobs.end(), what: what.into() };
        StorageError { file: self.dir().into(), operation: "read", cause: Cause::History(Box::new(damaged)) }
    }

    fn malformed_key(&self, key: &[u8]) -> StorageError {
        self.damaged_row(format!("the key {key:02x?} is malformed"))
    }

    fn damaged_row(&self, text: impl Into<String>) -> StorageError {
        StorageError::damaged(self.dir(), "read a history value of", text)
    }
}
