//! This replica's state machine: applies entries, writes and installs snapshots, and publishes its progress. The rules
//! of apply are in the `statemachine` crate. `adapter` connects it to openraft, `image_writer` persists it, and
//! `raft::maintenance` purges the log.

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use statemachine::State;
use statemachine::record::LogPosition;
use statemachine::settings::Settings;
use statemachine::storage::{
    self, Cause, FLUSH_THRESHOLD_RECORDS, FlushBatch, MAX_UNFLUSHED_BYTES, MAX_UNFLUSHED_RECORDS, Persisted, Recovered,
    Source, StateImage, StorageError, codec, snapshot,
};
use tokio::sync::watch;

use super::flush_signal::FlushSignal;
use super::verification_mark::Mark;
use crate::raft::transport::wire;
use crate::raft::types::{
    ApplyReply, Entry, EntryPayload, LeaderId, LogId, Payload, SnapshotFiles, StoredMembership, log_id,
};

/// Each replica publishes its state's digest at the multiples of this log index.
pub const ENTRIES_PER_DIGEST: u64 = 4_096;
/// How long a stopping replica waits for readers of the old image.
const READER_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between warnings while waiting for readers of the old image.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Time between tries to write to a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum attempts to write a snapshot whose history is being dropped concurrently.
const MAX_SNAPSHOT_ATTEMPTS: usize = 3;

/// The state machine's apply progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Index of the last applied entry; 0 also before the first.
    pub index: u64,
    pub revision: u64,
    /// The leader that proposed the last entry; `None` before the first.
    pub(crate) leader: Option<LeaderId>,
    /// The feature level that the group uses.
    pub level: u16,
}

impl Applied {
    /// Whether the entry at `index` is applied.
    pub fn has(&self, index: u64) -> bool {
        self.leader.is_some() && self.index >= index
    }
}

/// A state's digest at one log index. All replicas must have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    pub index: u64,
    pub value: u128,
}

/// Positions that decide how much of the log must stay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watermarks {
    /// Last log indexes of the oldest and the newest snapshot that is kept.
    pub oldest_snapshot: Option<u64>,
    pub newest_snapshot: Option<u64>,
    /// Index up to which the image is on disk.
    pub image: Option<u64>,
    /// Bytes of payloads applied since the newest snapshot.
    pub bytes_since_snapshot: u64,
}

impl Watermarks {
    /// Index up to which recovery does not need the log, since both the oldest snapshot and the image are past it.
    pub fn purgeable(&self) -> Option<u64> {
        Some(self.oldest_snapshot?.min(self.image?))
    }
}

/// The part of a replica that apply, readers and the image's thread share.
pub struct Shared {
    live: Mutex<Live>,
    /// `None` during a snapshot installation, and permanently if that failed.
    image: Mutex<Option<Arc<StateImage>>>,
    /// Locked while the image is replaced or written.
    pub(super) writing: Mutex<()>,
    /// The replica's directory.
    dir: PathBuf,
    /// The newest snapshot that verified.
    current: Mutex<Option<SnapshotFiles>>,
    pub(super) bell: FlushSignal,
    pub(crate) mark: Mark,
    applied: watch::Sender<Applied>,
    digest: watch::Sender<Option<Digest>>,
    marks: watch::Sender<Watermarks>,
    image_behind: watch::Sender<bool>,
    /// Whether the disk lacks room for another cut.
    short_of_room: watch::Sender<bool>,
    failed: watch::Sender<Option<String>>,
}

struct Live {
    state: State,
    /// Set while an entry is applied, and left set after a panic. Such a state must never be persisted.
    half_applied: bool,
    /// Bytes of entries applied since the last cut.
    uncut_bytes: usize,
    /// Changed records at which the next cut is due.
    cut_due: usize,
    /// Position of the last cut.
    cut_at: LogPosition,
    /// Number of the last record of the audit log that this replica has logged.
    last_logged_audit: u64,
    /// The state whose digest the image's thread is to publish.
    to_digest: Option<State>,
}

impl Live {
    /// The records of the audit log since the last call.
    fn new_audit_lines(&mut self) -> Vec<String> {
        let newest = self.state.last_audit_number();
        let logged = std::mem::replace(&mut self.last_logged_audit, newest);
        if logged >= newest {
            return Vec::new();
        }
        self.state.audit_entries(logged, "").map(|(_, line)| line.to_owned()).collect()
    }
}

impl Shared {
    /// Continues from the state recovered from `dir`. `cluster` is the id for a group that has no state yet.
    pub fn new(dir: &Path, cluster: [u8; 16], recovered: Recovered) -> io::Result<Self> {
        let Recovered { state, image, source } = recovered;
        let (state, on_disk) = match source {
            Source::Empty => (State::new(cluster, Settings::default()), None),
            Source::Image | Source::Snapshot(_) => {
                let index = state.meta.applied.index;
                (state, Some(index))
            }
            // Startup recovery has already fetched a snapshot in this case.
            Source::NeedsLeaderSnapshot => return Err(io::Error::other("there is no state to begin from")),
        };
        let applied = applied_of(&state);
        let (cut_at, last_logged_audit) = (state.meta.applied, state.last_audit_number());
        let cut_due = draw_cut_due();
        let live =
            Live { state, half_applied: false, uncut_bytes: 0, cut_due, cut_at, last_logged_audit, to_digest: None };
        let shared = Self {
            live: Mutex::new(live),
            image: Mutex::new(Some(Arc::new(image))),
            writing: Mutex::default(),
            dir: dir.to_owned(),
            current: Mutex::default(),
            bell: FlushSignal::default(),
            mark: Mark::default(),
            applied: watch::Sender::new(applied),
            digest: watch::Sender::default(),
            marks: watch::Sender::new(Watermarks { image: on_disk, ..Watermarks::default() }),
            image_behind: watch::Sender::default(),
            short_of_room: watch::Sender::default(),
            failed: watch::Sender::default(),
        };
        let newest = snapshot::newest_valid(&shared.snapshots(), 0).map_err(io::Error::other)?;
        shared.has_snapshot(newest).map_err(io::Error::other)?;
        Ok(shared)
    }

    /// The directory of snapshots.
    pub fn snapshots(&self) -> PathBuf {
        storage::snapshots_dir(&self.dir)
    }

    /// Reads the newest applied state in place. This blocks apply, so `at` must take microseconds. Prefer it for reads
    /// after every entry: a clone forces the next entry to copy what it changes.
    pub fn with_state<T>(&self, at: impl FnOnce(&State) -> T) -> T {
        at(&self.live().state)
    }

    /// A clone of the newest applied state: O(1).
    pub fn state(&self) -> State {
        self.live().state.clone()
    }

    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    pub fn digest(&self) -> watch::Receiver<Option<Digest>> {
        self.digest.subscribe()
    }

    pub fn marks(&self) -> watch::Receiver<Watermarks> {
        self.marks.subscribe()
    }

    /// Whether the image waits for room on the disk.
    pub fn short_of_room(&self) -> watch::Receiver<bool> {
        self.short_of_room.subscribe()
    }

    pub(super) fn say_short_of_room(&self, short: bool) {
        self.short_of_room.send_if_modified(|known| std::mem::replace(known, short) != short);
    }

    pub fn image_behind(&self) -> watch::Receiver<bool> {
        self.image_behind.subscribe()
    }

    /// The replica's directory, which holds the image.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The image, for history; `None` while a snapshot is installed, which replaces it. Callers must not keep it longer
    /// than one read, since the installation waits for them.
    pub fn image(&self) -> Option<Arc<StateImage>> {
        self.image_slot().clone()
    }

    fn image_slot(&self) -> MutexGuard<'_, Option<Arc<StateImage>>> {
        self.image.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The image. Blocks while a snapshot is installed.
    fn wait_for_image(&self) -> Result<Arc<StateImage>, StorageError> {
        let _no_one_replaces_it = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        self.image().ok_or_else(|| {
            let cause = Cause::Damaged("a snapshot's installation failed".to_owned());
            StorageError { file: self.dir.clone(), operation: "open the image of", cause }
        })
    }

    /// The reason why this replica must stop, once there is one.
    pub fn failed(&self) -> watch::Receiver<Option<String>> {
        self.failed.subscribe()
    }

    pub(crate) fn fail(&self, reason: String) {
        tracing::error!(%reason, "this replica must stop");
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            if first {
                *failed = Some(reason);
            }
            first
        });
    }

    pub(crate) fn count_bytes_anew(&self) {
        self.marks.send_modify(|marks| marks.bytes_since_snapshot = 0);
    }

    /// Takes the next cut for the image; `None` if nothing was applied since the last one.
    pub(super) fn take_cut(&self) -> Option<FlushBatch> {
        let mut live = self.live();
        if live.half_applied || live.state.meta.applied == live.cut_at {
            return None;
        }
        live.uncut_bytes = 0;
        live.cut_due = draw_cut_due();
        live.cut_at = live.state.meta.applied;
        self.image_behind.send_if_modified(|behind| std::mem::replace(behind, false));
        Some(live.state.begin_flush())
    }

    /// Puts back a cut that could not be written, so that the next one includes its changes.
    pub(super) fn take_back(&self, cut: &FlushBatch) {
        let mut live = self.live();
        live.state.abort_flush(cut);
        // So that the next cut is taken even if nothing is applied until then.
        live.cut_at = LogPosition::default();
    }

    /// Opens the image again, as of the last cut that was written. Blocks.
    pub(super) fn reopen_image(&self) -> Result<(), StorageError> {
        let _alone = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(old) = self.image_slot().take() {
            self.close(old)?;
        }
        let image = storage::reopen(&self.dir)?;
        *self.image_slot() = Some(Arc::new(image));
        tracing::info!(dir = %self.dir.display(), "reopened the database");
        Ok(())
    }

    /// Does `work`, which writes to the disk, and repeats it while the disk is full and the replica runs. Blocks.
    pub(crate) fn when_there_is_room<T>(&self, work: impl Fn() -> Result<T, StorageError>) -> Result<T, StorageError> {
        let mut is_logged = false;
        loop {
            match work() {
                Err(full) if full.is_full() && !self.bell.is_stopping() => {
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::error!(%full, "the disk is full: retrying until there is space");
                    }
                    std::thread::sleep(DISK_FULL_RETRY_DELAY);
                }
                done => return done,
            }
        }
    }

    /// Publishes the pending digest, if any. This is cheapest right after a flush, when most hashes are cached.
    pub(super) fn publish_digest(&self) {
        let Some(mut state) = self.live().to_digest.take() else { return };
        self.digest.send_replace(Some(Digest { index: state.meta.applied.index, value: state.digest() }));
    }

    pub(super) fn cut_written(&self, persisted: &Persisted) {
        self.live().state.finish_flush(persisted);
        self.marks.send_modify(|marks| marks.image = Some(persisted.applied.index));
    }

    /// Notes a finished snapshot. Snapshots may finish in another order than they began: the newest counts.
    fn has_snapshot(&self, finished: Option<SnapshotFiles>) -> Result<(), StorageError> {
        let kept = snapshot::list(&self.snapshots())?;
        let mut current = self.current();
        let index = |files: &SnapshotFiles| files.id.0.index;
        if finished.as_ref().map(index) >= current.as_ref().filter(|files| files.dir().exists()).map(index) {
            *current = finished;
        }
        self.marks.send_modify(|marks| {
            marks.newest_snapshot = current.as_ref().map(index);
            marks.oldest_snapshot = kept.last().map(|oldest| oldest.0.index);
        });
        Ok(())
    }

    /// Writes a snapshot of the present state. Blocks.
    pub(crate) fn write_snapshot(&self) -> Result<SnapshotFiles, StorageError> {
        let mut tries = 0;
        let written = loop {
            tries += 1;
            let image = self.wait_for_image()?;
            self.count_bytes_anew();
            match snapshot::write(&self.snapshots(), self.whole_state()?, &image) {
                Err(StorageError { cause: Cause::Superseded { .. }, .. }) if tries < MAX_SNAPSHOT_ATTEMPTS => {}
                Err(StorageError { cause: Cause::Replaced, .. }) => {}
                written => break written?,
            }
        };
        self.has_snapshot(Some(written.clone()))?;
        Ok(written)
    }

    /// Replaces this replica's state by another replica's snapshot. Blocks.
    pub(crate) fn install(&self, files: &SnapshotFiles) -> Result<(), StorageError> {
        let _alone = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(old) = self.image_slot().take() {
            self.close(old)?;
        }
        let (state, new) = storage::install(&self.dir, files)?;
        *self.image_slot() = Some(Arc::new(new));
        let applied = applied_of(&state);
        {
            let mut live = self.live();
            live.cut_at = state.meta.applied;
            live.uncut_bytes = 0;
            live.last_logged_audit = state.last_audit_number();
            live.state = state;
        }
        self.applied.send_replace(applied);
        self.marks.send_modify(|marks| {
            marks.image = Some(applied.index);
            marks.bytes_since_snapshot = 0;
        });
        self.has_snapshot(Some(files.clone()))
    }

    /// Waits until the image has no other readers, and closes it.
    fn close(&self, mut image: Arc<StateImage>) -> Result<(), StorageError> {
        image.wants_to_close();
        let began = Instant::now();
        let mut last_logged = began;
        loop {
            match Arc::try_unwrap(image) {
                Ok(alone) => {
                    drop(alone);
                    return Ok(());
                }
                Err(_) if self.bell.is_stopping() && began.elapsed() > READER_DRAIN_TIMEOUT => {
                    let cause = Cause::Damaged("it still has readers, and the replica is shutting down".to_owned());
                    return Err(StorageError { file: self.dir.clone(), operation: "close the image of", cause });
                }
                Err(shared) => image = shared,
            }
            if last_logged.elapsed() >= LOG_INTERVAL {
                tracing::warn!(dir = %self.dir.display(), "cannot install a snapshot while the old database has readers");
                last_logged = Instant::now();
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The newest verified snapshot. If its files are gone, another one is requested.
    pub(crate) fn newest_snapshot(&self) -> Option<SnapshotFiles> {
        let newest = self.current().clone()?;
        if newest.dir().exists() {
            return Some(newest);
        }
        self.marks.send_modify(|marks| {
            marks.newest_snapshot = None;
            marks.bytes_since_snapshot = crate::raft::openraft_config::SNAPSHOT_BYTES;
        });
        None
    }

    /// Where openraft continues at a start: at the state, or at another replica's snapshot that was not installed yet.
    pub fn start(&self) -> Option<LogId> {
        let snapshot = self.current().as_ref().map(|files| files.id.0);
        self.with_state(position).max(snapshot.map(|at| log_id(at.term, at.leader, at.index)))
    }

    pub(crate) fn current(&self) -> MutexGuard<'_, Option<SnapshotFiles>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn live(&self) -> MutexGuard<'_, Live> {
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clones the state. Fails if an entry was only partly applied.
    fn whole_state(&self) -> Result<State, StorageError> {
        let live = self.live();
        if live.half_applied {
            let cause = Cause::Damaged("an entry was only partly applied".to_owned());
            return Err(StorageError { file: self.dir.clone(), operation: "write a snapshot in", cause });
        }
        Ok(live.state.clone())
    }

    /// Applies one entry. A panic in it stops this replica, and the half-applied state is never written.
    pub(super) fn apply(&self, entry: &Entry) -> io::Result<ApplyReply> {
        std::panic::catch_unwind(AssertUnwindSafe(|| self.apply_one(entry))).unwrap_or_else(|_| {
            let what = format!(
                "entry {} can't be applied because of a bug: see the log above. The data on disk is intact. \
                 Start a newer binary on this replica",
                entry.log_id
            );
            Err(io::Error::other(what))
        })
    }

    fn apply_one(&self, entry: &Entry) -> io::Result<ApplyReply> {
        let decoded = match &entry.payload {
            EntryPayload::Normal(Payload(bytes)) => {
                Some(codec::read_entry(bytes).map_err(|err| unreadable(entry, &err))?)
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        let mark = decoded.as_ref().and_then(|decoded| Mark::set_by(decoded.entry()));
        let mut live = self.live();
        let mut outcomes = Vec::new();
        live.half_applied = true;
        if let Some(decoded) = decoded {
            let applied = live.state.apply_logged(decoded);
            outcomes = applied.map_err(|too_new| {
                live.half_applied = false;
                unreadable(entry, &too_new)
            })?;
        }
        if let EntryPayload::Membership(membership) = &entry.payload {
            let stored = StoredMembership::new(Some(entry.log_id), membership.clone());
            live.state.set_membership(wire::encode(&stored).to_vec());
        }
        let LeaderId { term, node_id } = entry.log_id.leader_id;
        live.state.set_applied(LogPosition { term, leader: node_id, index: entry.log_id.index });
        live.half_applied = false;
        live.uncut_bytes += payload_len(entry);
        if let Some(request) = mark {
            self.mark.keep(request, &live.state);
        }
        if entry.log_id.index.is_multiple_of(ENTRIES_PER_DIGEST) {
            live.to_digest = Some(live.state.clone());
        }
        Ok(ApplyReply { outcomes, revision: live.state.meta.rev.0 })
    }

    pub(super) fn has_unpublished_level(&self) -> bool {
        let level = self.live().state.meta.level;
        level != self.applied.borrow().level
    }

    /// Publishes the state's progress after a batch, and wakes the image's thread if it has enough to write. Logs new
    /// records of the audit log, for copies outside the cluster.
    pub(super) fn publish(&self, bytes: u64) {
        let (applied, is_cut_due, behind, audit_lines) = {
            let mut live = self.live();
            let uncut = live.state.unflushed();
            let behind = uncut >= MAX_UNFLUSHED_RECORDS || live.uncut_bytes >= MAX_UNFLUSHED_BYTES;
            (applied_of(&live.state), uncut >= live.cut_due, behind, live.new_audit_lines())
        };
        audit_lines.iter().for_each(|act| tracing::info!(target: "audit", "{act}"));
        self.applied.send_replace(applied);
        self.image_behind.send_if_modified(|now| std::mem::replace(now, behind) != behind);
        if is_cut_due {
            self.bell.cut_now();
        }
        self.marks.send_if_modified(|marks| {
            marks.bytes_since_snapshot += bytes;
            marks.bytes_since_snapshot >= crate::raft::openraft_config::SNAPSHOT_BYTES
        });
    }
}

/// Randomizes the flush threshold. Otherwise all replicas would write their images at once, and delay every log sync.
fn draw_cut_due() -> usize {
    rand::random_range(FLUSH_THRESHOLD_RECORDS / 2..=FLUSH_THRESHOLD_RECORDS * 3 / 2)
}

pub(crate) fn payload_len(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(Payload(bytes)) => bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// The error for an entry that this program can't apply. It stops the replica: if it skipped the entry, its state would
/// differ from the others'.
fn unreadable(entry: &Entry, err: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("entry {} can't be applied: {err}. Start a newer binary on this replica", entry.log_id))
}

fn applied_of(state: &State) -> Applied {
    let (at, level) = (state.meta.applied, state.meta.level);
    Applied { index: at.index, revision: state.meta.rev.0, leader: position(state).map(|id| id.leader_id), level }
}

/// The last applied entry. A group's first entry is its membership, so a state without one has applied nothing.
pub(super) fn position(state: &State) -> Option<LogId> {
    let at = state.meta.applied;
    (!state.meta.membership.is_empty()).then(|| log_id(at.term, at.leader, at.index))
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
