//! Stores the ring of recent events in the image, so that watches can continue after a restart of all replicas. Each
//! flush adds the new events and removes the pages that the ring has passed, in the same batch as the records.
//!
//! A page holds consecutive events: key = revision u64 and sub u16 of the first one, big-endian; rows as in `pages`.

use std::collections::VecDeque;

use super::codec::{self, EncodedRow, StoredKey, Tag};
use super::error::{ErrorContext, StorageError};
use super::pages::{PAGE_BYTES, PageBuilder, RowReader};
use super::sled_store::{Batch, Store};
use crate::collections::ring::Ring;
use crate::event::Event;
use crate::id::Revision;

/// The order of all events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventKey {
    rev: Revision,
    sub: u16,
}

impl EventKey {
    pub fn from_event(event: &Event) -> Self {
        Self { rev: event.rev, sub: event.sub }
    }
}

impl StoredKey for EventKey {
    fn put(&self, out: &mut Vec<u8>) {
        self.rev.0.put(out);
        out.extend_from_slice(&self.sub.to_be_bytes());
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (rev, sub) = bytes.split_at_checked(8)?;
        Some(Self { rev: Revision(u64::take(rev)?), sub: u16::from_be_bytes(sub.try_into().ok()?) })
    }
}

/// Which events are stored, and in which pages.
#[derive(Default)]
pub(super) struct EventPages {
    /// Oldest first.
    pages: VecDeque<Page>,
    last: Option<EventKey>,
}

struct Page {
    first: EventKey,
    bytes: usize,
    /// Chunks that the page's value needs beside its head.
    chunks: u16,
}

impl EventPages {
    /// Makes the stored events equal to the ring of a flush batch.
    pub fn put(&mut self, ring: &Ring<Event>, batch: &mut Batch) {
        self.drop_run_past(ring, batch);
        let newest = ring.back().map(EventKey::from_event);
        if newest <= self.last {
            return;
        }
        // A small last page is written anew together with the new events, so that small flushes don't leave many small
        // pages.
        let reopened = self.pages.pop_back_if(|page| page.bytes < PAGE_BYTES / 2);
        if let Some(page) = &reopened {
            batch.remove(Tag::Event, &page.first.bytes(), page.chunks);
        }
        let last = self.last;
        let unstored = |event: &Event| {
            let key = EventKey::from_event(event);
            reopened.as_ref().is_some_and(|page| key >= page.first) || Some(key) > last
        };
        self.append(ring.iter_from(ring.partition_point(|event| !unstored(event))), batch);
        self.last = newest;
    }

    fn drop_run_past(&mut self, ring: &Ring<Event>, batch: &mut Batch) {
        let first = ring.front().map(EventKey::from_event);
        while let Some(oldest) = self.pages.front() {
            let runs_to_ring = match (self.pages.get(1), first) {
                (Some(next), Some(first)) => next.first > first,
                (None, Some(first)) => self.last >= Some(first),
                (_, None) => false,
            };
            if runs_to_ring {
                return;
            }
            batch.remove(Tag::Event, &oldest.first.bytes(), oldest.chunks);
            self.pages.pop_front();
        }
    }

    fn append<'a>(&mut self, events: impl Iterator<Item = &'a Event>, batch: &mut Batch) {
        let mut emit = |bound: Vec<u8>, page: &[u8]| {
            let chunks = batch.put(Tag::Event, &bound, page);
            let first = EventKey::take(&bound).expect("the key of an event, encoded below");
            self.pages.push_back(Page { first, bytes: page.len(), chunks });
        };
        let mut filler = PageBuilder::default();
        let mut encoded = EncodedRow::default();
        for event in events {
            encoded.set(Tag::Event, &EventKey::from_event(event), event);
            filler.push(encoded.key(), encoded.canonical(), &mut emit);
        }
        filler.finish(&mut emit);
    }

    /// Reads the stored events, in order.
    pub fn load(&mut self, store: &Store) -> Result<Vec<Event>, StorageError> {
        let mut events = Vec::new();
        let damaged = |what: String| StorageError::damaged(store.dir(), "read events of", what);
        store.scan(Tag::Event, &[], &mut |key, payload, chunks| {
            let first = EventKey::take(key).ok_or_else(|| damaged(format!("{key:02x?} is not a valid event key")))?;
            for row in RowReader(&payload) {
                let (_, bytes) = row.map_err(damaged)?;
                events.push(codec::decode_record(bytes).at(store.dir(), "read events of")?);
            }
            self.pages.push_back(Page { first, bytes: payload.len(), chunks });
            Ok(true)
        })?;
        self.last = events.last().map(EventKey::from_event);
        Ok(events)
    }
}
