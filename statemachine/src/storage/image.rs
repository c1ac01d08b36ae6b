//! The image: a copy of the state on disk, at one log index. A flush batch is a clone of the state, taken in O(1) by
//! the thread that applies entries; another thread encodes and writes it.
//!
//! The image is only read at the start and for history; otherwise the state in memory counts. The caller must write a
//! flush batch only once the local log is durable up to its index.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::codec::{self, CodecError, Tag};
use super::error::{Cause, ErrorContext, StorageError};
use super::events::EventPages;
use super::pages::{PAGE_BYTES, PageBuilder, Pages, RowReader, Run};
use super::rows::{self, Rows};
use super::sled_store::{Batch, Store};
use crate::id::JobId;
use crate::record::{HistoryRow, LogPosition, Meta};
use crate::state::State;

/// If more records than this have changed since the last flush, the caller refuses new commands (IMAGE_BEHIND) until a
/// flush completes: the records, and the versions that they replaced, stay in memory until then.
pub const MAX_UNFLUSHED_RECORDS: usize = 262_144;
/// The same limit in bytes of entries applied since the last flush.
pub const MAX_UNFLUSHED_BYTES: usize = 256 << 20;
/// A flush is due once about this many records have changed (syncs of the log wait while the disk handles a flush), ...
pub const FLUSH_THRESHOLD_RECORDS: usize = 8_192;
/// ... or once the oldest change is this old, in ms. Flushes don't overlap, so they grow with the load, and a record
/// that changes twice between them is written once.
pub const FLUSH_INTERVAL_MS: u64 = 1_000;

/// A state to be written, with the keys changed since the previous flush. Cloning is O(1).
#[derive(Clone)]
pub struct FlushBatch {
    state: State,
}

/// The result of a completed flush, for the owner of the state.
#[derive(Clone, Debug)]
pub struct Persisted {
    pub applied: LogPosition,
    /// The state's digest at that position.
    pub digest: u128,
    /// Number of changed records.
    pub records: usize,
    /// Values and bytes passed to sled.
    pub values: usize,
    pub bytes: usize,
    /// The state that was written.
    state: State,
}

/// Stored under tag 0 in the same batch as the records: the log position of the image, and more.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub meta: Meta,
    /// The digest of all records, including this meta.
    pub digest: u128,
}

impl State {
    /// Records changed since the last flush, including archived rows.
    pub fn unflushed(&self) -> usize {
        rows::all(self).iter().map(|(_, table)| table.uncut()).sum::<usize>() + self.archived.len()
    }

    /// Takes a flush batch in O(1); later changes belong to the next one. Archived rows stay readable in this state
    /// until [`State::finish_flush`].
    pub fn begin_flush(&mut self) -> FlushBatch {
        let state = self.clone();
        for (_, table) in rows::all_mut(self) {
            table.forget_uncut();
        }
        FlushBatch { state }
    }

    /// Takes back a batch that could not be written: its changes are part of the next one.
    pub fn abort_flush(&mut self, cut: &FlushBatch) {
        rows::unmark_cut(self, &cut.state);
    }

    /// Takes over the hashes of a completed flush, and drops the archived rows that it holds, as the image now serves
    /// them. Must be called before the next flush. Neither the digest nor a command's answer depends on archived rows.
    pub fn finish_flush(&mut self, persisted: &Persisted) {
        self.take_digest(&persisted.state);
        for job in persisted.state.archived.keys() {
            self.archived.remove(job);
        }
    }
}

impl FlushBatch {
    pub fn applied(&self) -> LogPosition {
        self.state.meta.applied
    }

    pub fn records(&self) -> usize {
        self.state.unflushed()
    }
}

/// The image of one replica. One thread writes; any thread may read history.
pub struct StateImage {
    pub(super) store: Store,
    pub(super) written: Mutex<Written>,
    /// Locked for reading while a snapshot or a repair needs all history of a state; for writing while buckets are
    /// deleted.
    pub(super) history: RwLock<()>,
    /// Set when the owner wants to close the image; long reads then end early.
    closes: AtomicBool,
}

#[derive(Default)]
pub(super) struct Written {
    /// In the order of `rows::TAGS`.
    pages: Vec<Pages>,
    events: EventPages,
    /// Rows that the last flush archived. The next flush may still hold them, and must not store them twice.
    archived: OrdMap<JobId, Arc<HistoryRow>>,
    /// Buckets dropped from the state whose rows are still stored.
    dropped: BTreeSet<u32>,
}

impl StateImage {
    /// Opens the image in `dir` (created if absent), without reading a state.
    pub(super) fn open(dir: &Path) -> Result<Self, StorageError> {
        let written = Written { pages: rows::TAGS.iter().map(|_| Pages::default()).collect(), ..Default::default() };
        let store = Store::open(dir)?;
        Ok(Self { store, written: Mutex::new(written), history: RwLock::new(()), closes: AtomicBool::new(false) })
    }

    /// Asks a snapshot that is being written from this image to end, so that the owner can close it.
    pub fn wants_to_close(&self) {
        self.closes.store(true, Ordering::Relaxed);
    }

    pub(super) fn check_open(&self) -> Result<(), StorageError> {
        match self.closes.load(Ordering::Relaxed) {
            true => {
                Err(StorageError { file: self.dir().into(), operation: "read the image in", cause: Cause::Replaced })
            }
            false => Ok(()),
        }
    }

    pub fn dir(&self) -> &Path {
        self.store.dir()
    }

    /// Writes a flush batch and makes it durable, as a whole or not at all. After an error the image must not be
    /// written again. If the disk was full ([`StorageError::is_full`]), the owner may abort the flush and continue with
    /// `storage::reopen`.
    pub fn write(&self, cut: FlushBatch) -> Result<Persisted, StorageError> {
        let mut state = cut.state;
        let mut written = self.written.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut batch = Batch::default();
        let records = state.unflushed();

        for (number, (tag, table)) in rows::all(&state).into_iter().enumerate() {
            put_changed(&mut written.pages[number], tag, table, &mut batch).at(self.dir(), "encode a cut for")?;
        }
        let fresh = state.archived.iter().filter(|(job, _)| !written.archived.contains_key(*job)).map(|(_, row)| row);
        super::history_format::put(fresh, state.meta.applied.index, &mut batch);
        written.events.put(&state.events, &mut batch);
        let head = Head { digest: state.digest(), meta: state.meta.clone() };
        put_head(&head, &mut batch);

        let (values, bytes) = (batch.values, batch.bytes);
        self.store.apply(batch)?;
        self.store.persist()?;

        written.archived = state.archived.clone();
        // A bucket may also have come and gone since the last flush.
        let buckets = state.buckets.changed_since_flush().copied().chain(state.archived.values().map(|row| row.bucket));
        written.dropped.extend(buckets.filter(|bucket| !state.buckets.contains(bucket)));
        self.delete_dropped(&mut written)?;
        Ok(Persisted { applied: head.meta.applied, digest: head.digest, records, values, bytes, state })
    }

    /// Fills an empty image with a whole state, whose history rows were put before.
    pub(super) fn fill(&self, state: &mut State) -> Result<(), StorageError> {
        let mut written = self.written.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        for (number, (tag, table)) in rows::all(state).into_iter().enumerate() {
            self.put_all(&mut written.pages[number], tag, table)?;
        }
        let mut batch = Batch::default();
        super::history_format::put(state.archived.values(), state.meta.applied.index, &mut batch);
        written.events.put(&state.events, &mut batch);
        self.store.apply(batch)?;
        // The head comes last: an image without one is unfinished.
        self.store.persist()?;
        let mut batch = Batch::default();
        put_head(&Head { digest: state.digest(), meta: state.meta.clone() }, &mut batch);
        self.store.apply(batch)?;
        self.store.persist()
    }

    /// Writes all rows of a table, in batches of a few MiB.
    fn put_all(&self, pages: &mut Pages, tag: Tag, table: &dyn Rows) -> Result<(), StorageError> {
        const BATCH: usize = 8 << 20;
        let mut batch = Batch::default();
        let mut result = Ok(());
        let mut filler = PageBuilder::default();
        let mut emit = |bound: Vec<u8>, page: &[u8]| {
            put_page(pages, &mut batch, tag, bound, page);
            if batch.bytes > BATCH && result.is_ok() {
                result = self.store.apply(std::mem::take(&mut batch));
            }
        };
        table
            .encode_range(tag, None, None, &mut |key, bytes| filler.push(key, bytes, &mut emit))
            .at(self.dir(), "encode the state for")?;
        filler.finish(&mut emit);
        result?;
        self.store.apply(batch)
    }

    /// The verified state of the image; `None` if the image was never finished. The caller must rebuild the indexes.
    pub(super) fn load(&self) -> Result<Option<State>, StorageError> {
        let Some(head) = self.head()? else { return Ok(None) };
        let mut written = self.written.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut state = State { meta: head.meta, ..State::default() };
        for (number, (tag, table)) in rows::all_mut(&mut state).into_iter().enumerate() {
            let pages = &mut written.pages[number];
            self.store.scan(tag, &[], &mut |bound, payload, chunks| {
                for row in RowReader(&payload) {
                    let (key, bytes) = row.map_err(|text| StorageError::damaged(self.dir(), "read a page of", text))?;
                    table.restore(tag, key, bytes).at(self.dir(), "read a record of")?;
                }
                pages.add(bound.to_vec(), chunks);
                Ok(true)
            })?;
        }
        let found = state.digest();
        if found != head.digest {
            let what = format!("the digest of its records is {found:032x}, should be {:032x}", head.digest);
            return Err(StorageError::damaged(self.dir(), "load", what));
        }
        state.restore_events(written.events.load(&self.store)?);
        self.delete_unknown_buckets(&state)?;
        Ok(Some(state))
    }

    /// Position and digest, without the records.
    pub(super) fn head(&self) -> Result<Option<Head>, StorageError> {
        let Some((payload, _)) = self.store.get(Tag::Meta, &[])? else { return Ok(None) };
        codec::decode_record(&payload).at(self.dir(), "read the head of").map(Some)
    }

    fn delete_dropped(&self, written: &mut Written) -> Result<(), StorageError> {
        // A snapshot that is being written still reads these rows: the next flush deletes them.
        let Ok(_alone) = self.history.try_write() else { return Ok(()) };
        for bucket in std::mem::take(&mut written.dropped) {
            self.store.remove_prefix(Tag::History, &bucket.to_be_bytes())?;
        }
        Ok(())
    }

    /// Deletes the rows of dropped buckets that a crash left behind.
    fn delete_unknown_buckets(&self, state: &State) -> Result<(), StorageError> {
        let mut from = 0u32;
        while let Some(key) = self.store.first_key_from(Tag::History, &from.to_be_bytes())? {
            let bucket = super::history_format::bucket_of(&key)
                .ok_or_else(|| StorageError::damaged(self.dir(), "read a history key of", format!("{key:02x?}")))?;
            if !state.buckets.contains(&bucket) {
                self.store.remove_prefix(Tag::History, &bucket.to_be_bytes())?;
            }
            match bucket.checked_add(1) {
                Some(next) => from = next,
                None => break,
            }
        }
        Ok(())
    }
}

/// Rewrites the pages that hold changed keys, and removes pages without rows.
fn put_changed(pages: &mut Pages, tag: Tag, table: &dyn Rows, batch: &mut Batch) -> Result<(), CodecError> {
    if table.uncut() == 0 {
        return Ok(());
    }
    for run in pages.runs(table.uncut_keys()) {
        put_run(pages, run, tag, table, batch)?;
    }
    Ok(())
}

fn put_run(pages: &mut Pages, run: Run, tag: Tag, table: &dyn Rows, batch: &mut Batch) -> Result<(), CodecError> {
    let mut filler = PageBuilder::default();
    // The old pages go first: a new one may have the same bound.
    let mut rewrite = |run: &Run, pages: &mut Pages, filler: &mut PageBuilder| {
        pages.remove(run).into_iter().for_each(|(bound, chunks)| batch.remove(tag, &bound, chunks));
        table.encode_range(tag, run.from.as_deref(), run.to.as_deref(), &mut |key, bytes| {
            filler.push(key, bytes, &mut |bound, page| put_page(pages, batch, tag, bound, page));
        })
    };
    rewrite(&run, pages, &mut filler)?;
    // A small remainder after removals is merged into the next page.
    if let Some(next) = run.to.filter(|_| (1..PAGE_BYTES / 4).contains(&filler.waiting())) {
        let to = pages.after(&next);
        rewrite(&Run { from: Some(next), to }, pages, &mut filler)?;
    }
    filler.finish(&mut |bound, page| put_page(pages, batch, tag, bound, page));
    Ok(())
}

fn put_page(pages: &mut Pages, batch: &mut Batch, tag: Tag, bound: Vec<u8>, page: &[u8]) {
    let chunks = batch.put(tag, &bound, page);
    pages.add(bound, chunks);
}

fn put_head(head: &Head, batch: &mut Batch) {
    let mut bytes = Vec::with_capacity(1_024);
    codec::canonical(head, &mut bytes);
    // The head has the state's level and is read first: a binary that is too old stops there, instead of taking newer
    // records for damage.
    batch.put_of(head.meta.level, Tag::Meta, &[], &bytes);
}
