//! The tables of a state without their types: a list of all tables with their tags, and access to rows by encoded key.
//! A table that is added to the state, to `Tag` and here is part of the digest, the image and the snapshots.

use std::ops::Bound;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::{self, CodecError, EncodedRow, StoredKey, Tag};
use crate::collections::table::Table;
use crate::state::State;

/// Called with (encoded key, canonical bytes) of each row.
pub(crate) type EachRow<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

/// A table without its types.
pub(crate) trait Rows {
    /// Encoded keys that changed since the last flush, in order.
    fn uncut_keys(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_>;
    fn uncut(&self) -> usize;
    fn forget_uncut(&mut self);
    /// Encodes the rows from `from` (or the first) up to, but without, `to` (or to the end), and keeps their hashes.
    fn encode_range(&self, tag: Tag, from: Option<&[u8]>, to: Option<&[u8]>, each: EachRow) -> Result<(), CodecError>;
    /// Loads one row into a table that is being filled.
    fn restore(&mut self, tag: Tag, key: &[u8], canonical: &[u8]) -> Result<(), CodecError>;
    /// The sum of the hashes of all rows. Only those are hashed that have changed since the last call.
    fn digest(&mut self, tag: Tag) -> u128;
    /// The sum computed from all rows, without the kept hashes.
    fn sum_from_scratch(&self, tag: Tag) -> u128;
}

impl<K: StoredKey, V: Clone + Serialize + DeserializeOwned> Rows for Table<K, V> {
    fn uncut_keys(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        Box::new(self.changed_since_flush().map(StoredKey::bytes))
    }

    fn uncut(&self) -> usize {
        self.unflushed_rows()
    }

    fn forget_uncut(&mut self) {
        self.mark_cut();
    }

    fn encode_range(&self, tag: Tag, from: Option<&[u8]>, to: Option<&[u8]>, each: EachRow) -> Result<(), CodecError> {
        let decode = |bytes: &[u8]| K::take(bytes).ok_or(CodecError::Key { tag: tag as u8, len: bytes.len() });
        let from = from.map(decode).transpose()?.map_or(Bound::Unbounded, Bound::Included);
        let to = to.map(decode).transpose()?.map_or(Bound::Unbounded, Bound::Excluded);
        let mut encoded = EncodedRow::default();
        for (key, row) in self.shared_range((from, to)) {
            encoded.set::<K, V>(tag, key, row);
            if row.known_hash().is_none() {
                row.set_hash(encoded.hash());
            }
            each(encoded.key(), encoded.canonical());
        }
        Ok(())
    }

    fn restore(&mut self, tag: Tag, key: &[u8], canonical: &[u8]) -> Result<(), CodecError> {
        let hash = codec::hash_row(tag, key, canonical);
        let row_key = K::take(key).ok_or(CodecError::Key { tag: tag as u8, len: key.len() })?;
        self.restore(row_key, codec::decode_record(canonical)?, hash);
        Ok(())
    }

    fn digest(&mut self, tag: Tag) -> u128 {
        let mut encoded = EncodedRow::default();
        self.sum(|key, row| {
            encoded.set(tag, key, row);
            encoded.hash()
        })
    }

    fn sum_from_scratch(&self, tag: Tag) -> u128 {
        self.iter().fold(0, |sum, (row_key, value)| {
            let mut bytes = Vec::new();
            codec::canonical(value, &mut bytes);
            sum.wrapping_add(codec::hash_row(tag, &row_key.bytes(), &bytes))
        })
    }
}

macro_rules! tables {
    ($($tag:ident $field:ident;)*) => {
        /// The tags of all stored tables, in the order of `all`. Meta is one record, not a table.
        pub(crate) const TAGS: &[Tag] = &[$(Tag::$tag),*];

        pub(crate) fn all(state: &State) -> Vec<(Tag, &dyn Rows)> {
            vec![$((Tag::$tag, &state.$field as &dyn Rows)),*]
        }

        pub(crate) fn all_mut(state: &mut State) -> Vec<(Tag, &mut dyn Rows)> {
            vec![$((Tag::$tag, &mut state.$field as &mut dyn Rows)),*]
        }

        /// [`Table::unmark_cut`] for each table.
        pub(crate) fn unmark_cut(state: &mut State, before: &State) {
            $(state.$field.unmark_cut(&before.$field);)*
        }

        /// [`Table::take_sum`] for each table.
        pub(crate) fn take_sums(state: &mut State, other: &State) {
            $(state.$field.take_sum(&other.$field);)*
        }

        /// The table of a tag byte; `None` for Meta, history, events and unknown tags.
        pub(crate) fn of_tag(state: &mut State, tag: u8) -> Option<(Tag, &mut dyn Rows)> {
            $(if tag == Tag::$tag as u8 {
                return Some((Tag::$tag, &mut state.$field as &mut dyn Rows));
            })*
            None
        }
    };
}

tables! {
    Job jobs;
    Body bodies;
    Task tasks;
    Lease leases;
    Node nodes;
    Alloc allocs;
    Class classes;
    Tenant tenants;
    Queue queues;
    Session sessions;
    Lock locks;
    Request requests;
    Ended ended;
    Bucket buckets;
    Name names;
    GpuToken gpu_tokens;
    Priority priorities;
    Claim claims;
    Reservation reservations;
    Runs runs;
    LastUse last_use;
    Person people;
    AccessToken access;
    RemovedMachine removed_machines;
    Audit audit;
    UserKey user_keys;
    Spent spent;
    Waits waits;
    Totals totals;
    Partner partners;
    Guest guests;
    Upload uploads;
    GpuTime gpu_time;
    NodeCapacity node_capacity;
    Checkpoints checkpoints;
    Service services;
    Removal removals;
    KeptServiceName kept_service_names;
    Rule rules;
}
