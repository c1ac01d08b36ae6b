//! The IO thread: takes the waiting requests in order, writes them, syncs once, and then answers. Only this thread
//! writes to the disk while the log is open.
//!
//! Order of syncs. An append is written, synced and then answered. Before a vote is saved, everything earlier is
//! synced. For a new segment, the old one is synced, the next file (the spare one, or a new one) gets its base frame
//! and is synced, then the directory is synced, and only then entries are appended. A purge's frame is synced before
//! the first segment is removed.
//!
//! On a full disk the thread waits: nothing is acknowledged, and requests keep their order. Any other error stops the
//! log permanently. That matters most for a failed sync: the kernel may have dropped the data, and reports that only
//! once.

mod repair;
#[cfg(feature = "simulated")]
mod simulated;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use planted::{Bug, planted};

use super::deleted_files::check_place;
use super::disk_reserve::Reserve;
use super::disk_space::is_full;
use super::durable_offset::{DurableOffset, DurableOffsetFile};
use super::frame::{Base, Frame, Kind};
use super::recovery::Recovered;
use super::segment::{Segment, SegmentFile};
use super::shared::{Request, Shared};
use super::spare_segment::Spare;
use super::view::FramePosition;
use super::vote::VoteFiles;
use super::{Done, EntryId, LogError, Options, Record, Vote};
use crate::data_dir::handle::OpenDir;

#[cfg(feature = "simulated")]
pub(crate) use simulated::SimulatedWriter;

/// Bytes of frames that are gathered before a write.
const BUFFER_BYTES: usize = 1 << 20;
/// Bytes taken from the queue before a sync, so that the first requests do not wait too long.
const MAX_BATCH_BYTES: usize = 16 << 20;
/// Fastest growth of the log, in bytes per second, at which a spare segment is made. Beyond it the disk is busy with
/// the data, and zeros in advance would double that.
const MAX_GROWTH_RATE_FOR_SPARE: u64 = 32 << 20;
/// Time between tries to write to a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Writer {
    options: Options,
    shared: Arc<Shared>,
    queue: Receiver<Request>,
    votes: VoteFiles,
    durable_file: DurableOffsetFile,
    reserve: Reserve,
    next_reserve_try: Instant,
    next_file_check: Instant,
    spare: Spare,
    /// Closed segments, oldest first.
    closed: VecDeque<Segment>,
    current: Segment,
    current_since: Instant,
    /// Offset in the current segment below which everything is durable.
    synced: u64,
    /// Encoded frames for the end of the current segment.
    buffer: Vec<u8>,
    disk: Disk,
    /// The newest known commit point. `committed_written` is the newest one recorded in a frame.
    committed: Option<EntryId>,
    committed_written: Option<EntryId>,
    /// Callbacks to answer after the next sync.
    waiting: Vec<Done>,
    purged_since_sync: bool,
    #[cfg(feature = "simulated")]
    at_risk: super::power_cut::UnsyncedBytes,
    /// The log's directory, which stays locked while this handle is open.
    dir: Arc<OpenDir>,
}

enum Wait {
    Request(Request),
    Pause,
    End,
}

/// The log's state according to the frames encoded so far.
struct Disk {
    purged: Option<EntryId>,
    first: u64,
    end: u64,
    last: Option<EntryId>,
    /// The view's truncation count as of the last request processed.
    truncations: u64,
}

impl Writer {
    /// Continues from what recovery found.
    pub(super) fn new(options: Options, shared: Arc<Shared>, queue: Receiver<Request>, recovered: Recovered) -> Writer {
        let Recovered { view, mut segments, votes, dir } = recovered;
        let dir = Arc::new(dir);
        let current = segments.pop_back().expect("recovery leaves a segment");
        let state = view.state();
        let disk = Disk {
            purged: state.purged,
            first: view.live().start,
            end: view.live().end,
            last: state.last,
            truncations: view.truncations(),
        };
        let committed = view.committed;
        let reserve = Reserve::new(dir.clone(), options.reserve_bytes);
        let spare = Spare::new(dir.clone(), options.segment_bytes);
        shared.begin(view);
        let durable_file = DurableOffsetFile::open(&dir);
        let recovered_len = current.len;
        let mut writer = Writer {
            synced: recovered_len,
            closed: segments,
            current,
            current_since: Instant::now(),
            votes,
            durable_file,
            reserve,
            next_reserve_try: Instant::now(),
            next_file_check: Instant::now() + options.look_every,
            spare,
            buffer: Vec::new(),
            disk,
            committed,
            committed_written: committed,
            waiting: Vec::new(),
            purged_since_sync: false,
            #[cfg(feature = "simulated")]
            at_risk: super::power_cut::UnsyncedBytes::behind(recovered_len),
            dir,
            options,
            shared,
            queue,
        };
        writer.note_durable();
        writer.take_reserve(Reserve::take);
        writer
    }

    /// Runs until the log's last handle is gone.
    pub(super) fn run(mut self) {
        let mut outcome = Ok(());
        while outcome.is_ok() {
            outcome = match self.wait() {
                Wait::Request(first) => {
                    let batch = self.collect_batch(first);
                    self.serve(batch)
                }
                Wait::Pause => self.on_idle(),
                Wait::End => return self.finish(),
            };
        }
        if let Err(error) = outcome {
            self.refuse_all(error);
        }
    }

    fn wait(&mut self) -> Wait {
        self.learn_commit_point();
        match self.queue.recv_timeout(self.idle_timeout()) {
            Ok(request) => Wait::Request(request),
            Err(RecvTimeoutError::Timeout) => Wait::Pause,
            Err(RecvTimeoutError::Disconnected) => Wait::End,
        }
    }

    /// How long to wait for a request before doing idle work.
    fn idle_timeout(&self) -> Duration {
        let until_check = self.next_file_check.saturating_duration_since(Instant::now());
        if self.mark_is_due() {
            return until_check.min(self.options.mark_after);
        }
        if self.reserve.held() { until_check } else { until_check.min(DISK_FULL_RETRY_DELAY) }
    }

    fn collect_batch(&self, first: Request) -> Vec<Request> {
        let mut bytes = first.bytes();
        let mut batch = vec![first];
        while bytes < MAX_BATCH_BYTES
            && let Ok(request) = self.queue.try_recv()
        {
            bytes += request.bytes();
            batch.push(request);
        }
        batch
    }

    fn on_idle(&mut self) -> Result<(), LogError> {
        self.renew_reserve();
        self.learn_commit_point();
        if self.mark_is_due() {
            self.encode_mark();
            // Not synced: if the mark is lost, only the newest batch lacks protection against damage.
            self.write()?;
        }
        self.check_files()
    }

    /// Copies the commit point from the view, unless its entry is still queued.
    fn learn_commit_point(&mut self) {
        let known = self.shared.view().committed;
        if known.is_none_or(|id| id.index < self.disk.end) {
            self.committed = known;
        }
    }

    /// Whether a mark would record a newer synced offset or commit point. Marks are skipped on a full disk.
    fn mark_is_due(&self) -> bool {
        self.reserve.held() && (self.current.recorded < self.synced || self.committed != self.committed_written)
    }

    fn serve(&mut self, batch: Vec<Request>) -> Result<(), LogError> {
        let mut requests = batch.into_iter();
        while let Some(request) = requests.next() {
            if let Err(error) = self.take(request) {
                let cause = self.shared.stop(&error);
                for request in requests {
                    request.refuse(&cause);
                }
                return Err(error);
            }
        }
        self.settle()
    }

    fn take(&mut self, request: Request) -> Result<(), LogError> {
        match request {
            Request::Append { records, truncations, done } => {
                self.waiting.push(done);
                self.disk.truncations = truncations;
                self.append(records)
            }
            Request::Truncate { after, end, truncations, done } => {
                self.waiting.push(done);
                self.disk.truncations = truncations;
                self.truncate(after, end)
            }
            Request::Purge { upto, done } => {
                self.waiting.push(done);
                self.purge(upto)
            }
            Request::SaveVote { vote, done } => {
                let saved = self.settle().and_then(|()| self.save_vote(vote));
                answer(done, &saved);
                saved
            }
        }
    }

    fn append(&mut self, records: Vec<Record>) -> Result<(), LogError> {
        let mut places = Vec::with_capacity(records.len());
        for Record { id, tag, data } in &records {
            self.make_room()?;
            let offset = self.encode(Frame { synced: self.synced, kind: Kind::Entry, tag: *tag, id: *id, data });
            places.push((id.index, FramePosition { segment: self.current.file.number, offset: offset as u32 }));
            self.current.max_index = self.current.max_index.max(Some(id.index));
            if self.disk.last.is_none() {
                self.disk.first = id.index;
            }
            (self.disk.last, self.disk.end) = (Some(*id), id.index + 1);
        }
        let mut view = self.shared.view();
        for (index, place) in places {
            view.place(index, place);
        }
        Ok(())
    }

    fn truncate(&mut self, after: Option<EntryId>, end: u64) -> Result<(), LogError> {
        self.make_room()?;
        self.encode(Frame::with_optional_id(Kind::Truncate, self.synced, after, &[]));
        self.disk.end = end;
        self.disk.last = if end == self.disk.first { self.disk.purged } else { after };
        self.shared.view().displace(end);
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<(), LogError> {
        self.make_room()?;
        self.encode(Frame::with_optional_id(Kind::Purge, self.synced, Some(upto), &[]));
        self.disk.purged = Some(upto);
        self.disk.first = upto.index + 1;
        if self.disk.first >= self.disk.end {
            (self.disk.last, self.disk.end) = (Some(upto), self.disk.first);
        }
        self.purged_since_sync = true;
        Ok(())
    }

    fn save_vote(&mut self, vote: Vote) -> Result<(), LogError> {
        if !planted(Bug::VoteNotKept) {
            self.retry_while_full(|it| it.votes.save(Some(vote), it.durable()))?;
        }
        self.shared.view().vote = Some(vote);
        Ok(())
    }

    /// Adds a frame to the buffer. Returns its offset in the segment.
    fn encode(&mut self, frame: Frame<'_>) -> u64 {
        let offset = self.current.len + self.buffer.len() as u64;
        frame.encode(self.current.file.number, offset, &mut self.buffer);
        self.current.recorded = frame.synced;
        offset
    }

    fn encode_mark(&mut self) {
        self.encode(Frame::with_optional_id(Kind::Mark, self.synced, self.committed, &[]));
        self.committed_written = self.committed;
    }

    /// Writes the buffer if it is large; begins the next segment if the current one is full.
    fn make_room(&mut self) -> Result<(), LogError> {
        if self.current.len + self.buffer.len() as u64 >= self.options.segment_bytes {
            return self.roll();
        }
        if self.buffer.len() >= BUFFER_BYTES { self.write() } else { Ok(()) }
    }

    /// Syncs everything taken since the last sync, answers all requests, and then removes purged segments.
    fn settle(&mut self) -> Result<(), LogError> {
        if !self.buffer.is_empty() {
            self.learn_commit_point();
            if self.committed != self.committed_written {
                self.encode_mark();
            }
            self.write()?;
            self.sync()?;
            self.ensure_segment_linked()?;
        }
        self.shared.settle(self.disk.end, self.disk.truncations);
        // Newest first: openraft keeps only the highest reported index, so the older callbacks wake no task.
        for done in self.waiting.drain(..).rev() {
            done(Ok(()));
        }
        if std::mem::take(&mut self.purged_since_sync) {
            self.remove_purged_segments()?;
        }
        self.renew_reserve();
        self.check_files()
    }

    /// Writes the buffer; waits while the disk is full.
    fn write(&mut self) -> Result<(), LogError> {
        self.retry_while_full(|it| it.try_write().map_err(LogError::io("write", &it.current.file.path)))?;
        if self.spare_is_due() && self.spare.is_wanted() {
            // Spread the work over the time that the segment's first quarter took to fill.
            self.spare.prepare(self.current_since.elapsed());
        }
        Ok(())
    }

    /// Whether to make a spare file. Not at a segment's beginning, since a log that hardly grows need not take the
    /// space, and not at its end, since making the file takes a moment.
    fn spare_is_due(&self) -> bool {
        if cfg!(feature = "simulated") {
            // The background thread would make the simulation nondeterministic.
            return false;
        }
        let pace_allows = self.current_since.elapsed().as_secs_f64() * MAX_GROWTH_RATE_FOR_SPARE as f64;
        self.reserve.held()
            && self.current.len >= self.options.segment_bytes / 4
            && self.current.len as f64 <= pace_allows
    }

    /// Writes the buffer, or leaves the file as it was.
    fn try_write(&mut self) -> io::Result<()> {
        self.current.write(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogError> {
        if self.synced < self.current.len {
            let synced = self.shared.sync_data(&self.current.file.file);
            #[cfg(feature = "simulated")]
            self.at_risk.synced(&self.current.file.path, self.current.len, synced.is_ok());
            if !planted(Bug::FsyncErrorIgnored) {
                synced.map_err(LogError::io("sync", &self.current.file.path))?;
            }
            self.synced = self.current.len;
            self.note_durable();
        }
        Ok(())
    }

    fn note_durable(&self) {
        self.durable_file.record(self.durable());
    }

    fn durable(&self) -> DurableOffset {
        DurableOffset { segment: self.current.file.number, offset: self.synced }
    }

    fn roll(&mut self) -> Result<(), LogError> {
        self.write()?;
        self.sync()?;
        self.current.close().map_err(LogError::io("cut", &self.current.file.path))?;
        let next = self.create_next()?;
        self.shared.view().segments.insert(next.file.number, next.file.clone());
        self.synced = next.len;
        #[cfg(feature = "simulated")]
        {
            self.at_risk = super::power_cut::UnsyncedBytes::behind(next.len);
        }
        let full = std::mem::replace(&mut self.current, next);
        self.current_since = Instant::now();
        self.closed.push_back(full);
        self.note_durable();
        Ok(())
    }

    fn create_next(&mut self) -> Result<Segment, LogError> {
        let number = self.current.file.number + 1;
        let base = Base { first: self.disk.first, last: self.disk.last };
        check_place(&self.dir)?;
        self.retry_while_full(|it| {
            let spare = it.spare.take();
            let created = Segment::create(&it.dir, number, it.disk.purged, base, spare);
            created.map_err(LogError::io("create a segment in", &it.dir.path))
        })
    }

    /// Removes purged segments, oldest first, so that the others never have a gap.
    fn remove_purged_segments(&mut self) -> Result<(), LogError> {
        let purged = self.disk.purged.map(|id| id.index);
        check_place(&self.dir)?;
        let mut removed = false;
        while let Some(oldest) = self.closed.pop_front_if(|oldest| oldest.max_index <= purged) {
            let path = &oldest.file.path;
            match self.dir.remove(SegmentFile::name(oldest.file.number)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(LogError::io("remove", path)(error));
                }
                _ => {}
            }
            self.shared.view().segments.remove(&oldest.file.number);
            removed = true;
        }
        if removed {
            self.dir.sync().map_err(LogError::io("sync", &self.dir.path))?;
        }
        Ok(())
    }

    /// Repeats a step until the disk has room for it. On copy-on-write file systems overwriting takes room, too.
    fn retry_while_full<T>(&mut self, mut step: impl FnMut(&mut Self) -> Result<T, LogError>) -> Result<T, LogError> {
        loop {
            match step(self) {
                Err(error) if error.is_full() => self.wait_for_space()?,
                done => return done,
            }
        }
    }

    /// Releases the reserve and the spare segment, or sleeps if both are gone. Fails only after `give_up_waiting`.
    fn wait_for_space(&mut self) -> Result<(), LogError> {
        self.shared.disk_full(true);
        if self.reserve.give_up() | self.spare.give_up() {
            tracing::warn!(path = %self.dir.path.display(), "the disk is full; releasing the log's reserved space to finish pending writes");
            self.next_reserve_try = Instant::now() + DISK_FULL_RETRY_DELAY;
            return Ok(());
        }
        if self.shared.give_up_waiting.load(Ordering::Acquire) {
            return Err(LogError::Full { path: self.current.file.path.clone() });
        }
        std::thread::sleep(DISK_FULL_RETRY_DELAY);
        Ok(())
    }

    /// Periodically tries to allocate the reserve again. Success clears the disk-full state.
    fn renew_reserve(&mut self) {
        if !self.reserve.held() && Instant::now() >= self.next_reserve_try {
            self.take_reserve(Reserve::take_again);
        }
    }

    fn take_reserve(&mut self, take: fn(&mut Reserve) -> io::Result<()>) {
        let taken = take(&mut self.reserve);
        // Other errors, such as a file size limit, do not mean that the disk is full.
        let is_short = taken.as_ref().is_err_and(is_full);
        self.next_reserve_try = Instant::now() + if is_short { DISK_FULL_RETRY_DELAY } else { self.options.look_every };
        if let Err(error) = &taken {
            tracing::debug!(%error, "the log's reserve can't be taken");
        }
        self.shared.disk_full(is_short);
    }

    /// Writes and syncs a final mark at shutdown. No caller waits for this, so a failure is only logged.
    fn finish(&mut self) {
        self.learn_commit_point();
        if self.mark_is_due() {
            self.encode_mark();
        }
        let written = self.try_write().map_err(LogError::io("write", &self.current.file.path));
        if let Err(error) = written.and_then(|()| self.sync()) {
            tracing::warn!(%error, "failed to write the log's final marker");
        }
    }

    /// Answers all requests with the reason for which the log stopped, until the last handle is gone.
    fn refuse_all(&mut self, error: LogError) {
        let cause = self.fail_pending(&error);
        while let Ok(request) = self.queue.recv() {
            request.refuse(&cause);
        }
    }

    fn fail_pending(&mut self, error: &LogError) -> Arc<str> {
        let cause = self.shared.stop(error);
        for done in self.waiting.drain(..) {
            done(Err(LogError::Stopped(cause.clone())));
        }
        cause
    }
}

fn answer(done: Done, result: &Result<(), LogError>) {
    match result {
        Ok(()) => done(Ok(())),
        Err(error) => done(Err(LogError::Stopped(error.to_string().into()))),
    }
}
