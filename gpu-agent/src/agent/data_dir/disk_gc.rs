//! The garbage collection thread: removes attempts whose date has passed, records when, packs attempts that left no
//! files, empties the caches of a low disk, and reports a full one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::attempts::Attempts;
use super::disk_users::{Blame, DiskUsers};
use super::fence::keep_spare;
use super::io_watchdog::{IoWatchdog, is_out_of_space};
use super::owner_stamp::OwnerStamp;
use super::pins::Pins;
use super::retention::{EndedAttempt, RemovalReason};
use super::step_images::ImageEviction;
use super::trash::Trash;
use crate::agent::files::staging::Uploads;
use crate::agent::files::versions::Checkpoints;
use crate::agent::launch::launcher::LauncherRequest;
use crate::agent::recovery::exit_journals;
use crate::agent::{Error, Options};
use crate::clock::{boot_ms, wall_ms};
use crate::sys::disk_space::{DiskSpace, Shortage};

/// Time between two checks of the free space, each of which is one system call.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the caches are emptied while the disk stays low.
const RELIEF_INTERVAL: Duration = Duration::from_secs(60);
/// How long caches and second copies have to go before a job is blamed.
const RELIEF_WAIT: Duration = Duration::from_secs(3);
/// Time between two collections.
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// How long after its end an attempt that left nothing keeps its directory.
const PACK_AFTER_MS: u64 = 5 * 60 * 1_000;
/// Most time spent on packing in one check.
const PACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a collection waits for deletions.
const WORKER_WAIT: Duration = Duration::from_secs(1);
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(5);
const TRASH_SWEEP_INTERVAL: Duration = Duration::from_secs(6 * 3_600);

/// What a full disk lacks, and the subscriber to changes. Clones share it.
#[derive(Clone)]
pub struct DiskStatus {
    lacks: Arc<Mutex<Option<Shortage>>>,
    blame: Arc<Mutex<Blame>>,
    changed: Arc<Mutex<Option<Arc<Notify>>>>,
    jobs_with_results: Arc<AtomicU32>,
}

impl DiskStatus {
    /// Starts with the disk's present state.
    pub fn for_dir(dir: &Path) -> Self {
        let lacks = DiskSpace::at(dir).ok().and_then(|space| space.shortage(None));
        Self {
            lacks: Arc::new(Mutex::new(lacks)),
            blame: Arc::default(),
            changed: Arc::default(),
            jobs_with_results: Arc::default(),
        }
    }

    /// A sentence that names the job that has filled the disk; empty = not known.
    pub fn holder(&self) -> String {
        self.blame.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).sentence.clone()
    }

    /// The token of the running attempt that has filled the disk.
    pub fn filler(&self) -> Option<u64> {
        self.blame.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).filler
    }

    /// The number of jobs whose ended attempts have left files here.
    pub fn jobs_with_results(&self) -> u32 {
        self.jobs_with_results.load(Ordering::Relaxed)
    }

    /// `None` = new work has room.
    pub fn shortage(&self) -> Option<Shortage> {
        *self.lacks.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub fn subscribe(&self, changed: Arc<Notify>) {
        *self.changed.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = Some(changed);
    }

    fn set(&self, lacks: Option<Shortage>, blame: &Blame) {
        let blamed =
            std::mem::replace(&mut *self.blame.lock().unwrap_or_else(|poisoned| poisoned.into_inner()), blame.clone());
        let before = std::mem::replace(&mut *self.lacks.lock().unwrap_or_else(|poisoned| poisoned.into_inner()), lacks);
        if (before != lacks || blamed != *blame)
            && let Some(changed) = &*self.changed.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
        {
            changed.notify_one();
        }
    }
}

pub struct DiskGc {
    pub dir: PathBuf,
    pub boot: String,
    pub attempts: Attempts,
    pub keep: Duration,
    pub disk: DiskStatus,
    /// Orders to the launcher, which writes the fence file.
    pub orders: Sender<LauncherRequest>,
    files: IoWatchdog,
    old: BTreeMap<u64, EndedAttempt>,
    trash: Trash,
    next_sweep: Instant,
    images: ImageEviction,
    deletions: Vec<JoinHandle<()>>,
    users: DiskUsers,
    /// Since when the disk is low.
    low_since: Option<Instant>,
    /// When the caches were last emptied, and the task that did so.
    relief: Option<(Instant, JoinHandle<()>)>,
    /// Ended attempts that have not been considered for packing: the time of the end, and the token.
    to_pack: BTreeSet<(u64, u64)>,
    /// By job, the ended attempts whose work directory is not empty.
    with_results: BTreeMap<u64, BTreeSet<u64>>,
    writer: OwnerStamp,
    /// Whether this agent has written its own record into the directory.
    noted: bool,
}

impl DiskGc {
    /// `writer`: this machine in its present boot.
    pub fn new(
        dir: &Path,
        mut writer: OwnerStamp,
        trash: Trash,
        options: &Options,
        disk: DiskStatus,
        orders: Sender<LauncherRequest>,
        files: IoWatchdog,
    ) -> Self {
        let boot = writer.steady.boot.clone();
        if let Some(known) = OwnerStamp::read(dir) {
            writer.steady = known.steady;
        }
        Self {
            dir: dir.to_owned(),
            boot,
            attempts: trash.attempts.clone(),
            users: DiskUsers::new(trash.attempts.clone(), trash.runtime.clone()),
            trash,
            next_sweep: Instant::now(),
            deletions: Vec::new(),
            low_since: None,
            relief: None,
            keep: options.keep_output,
            images: ImageEviction::new(options.keep_images, options.image_space),
            disk,
            orders,
            files,
            old: BTreeMap::new(),
            to_pack: BTreeSet::new(),
            with_results: BTreeMap::new(),
            writer,
            noted: false,
        }
    }

    /// Runs until the launcher, which reports ended attempts, is gone.
    pub(in crate::agent) fn run(
        mut self,
        ended: Receiver<Vec<u64>>,
        mut pins: Pins,
        checkpoints: Checkpoints,
        uploads: Arc<Uploads>,
    ) {
        let gc_interval = GC_INTERVAL.min(self.keep).max(Duration::from_millis(50));
        let mut next_check = Instant::now();
        let mut next_collection = next_check;
        loop {
            match ended.recv_timeout(next_check.saturating_duration_since(Instant::now())) {
                Ok(tokens) => {
                    for token in tokens {
                        self.learn(token);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    if Instant::now() >= next_collection {
                        self.collect(&mut pins);
                        next_collection = Instant::now() + gc_interval;
                    }
                    for token in checkpoints.take_removed() {
                        self.count_results(token);
                    }
                    self.check_space(&checkpoints, &uploads);
                    next_check = next_collection.min(Instant::now() + SPACE_INTERVAL);
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Registers an ended attempt for removal. An attempt that was never started has no directory.
    fn learn(&mut self, token: u64) {
        self.discard_private_tmp(token);
        if let Some(delete) = self.attempts.step_scratch(token)
            && let Ok(owner) = self.attempts.owner(token)
        {
            let workers = self.attempts.workers().clone();
            let task = self.trash.runtime.spawn(async move {
                if let Err(error) = workers.run(&owner, delete).await {
                    tracing::warn!(token, %error, "failed to remove the containers of an attempt's steps");
                }
            });
            self.deletions.push(task);
            self.images.request();
        }
        match self.attempts.retention_info(token) {
            Ok(old) => {
                self.old.insert(token, old);
                self.to_pack.insert((old.ended_ms, token));
                self.count_results(token);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(token, %error, "failed to inspect an ended attempt; keeping it"),
        }
    }

    fn discard_private_tmp(&mut self, token: u64) {
        let tmp = self.attempts.private_tmp(token);
        if !tmp.exists() {
            return;
        }
        let owner = self.attempts.owner(token).ok();
        // They were root's while the job ran, and only their owner can delete root's mount points in them.
        // Under an earlier release the job itself wrote here, so a name may be a hard link to anything.
        let entries = std::fs::read_dir(&tmp).into_iter().flatten().flatten();
        for dir in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            let _ = std::os::unix::fs::lchown(dir.path(), owner.as_ref().map(|owner| owner.credentials.uid), None);
        }
        match self.trash.discard(&tmp, owner) {
            Ok(task) => self.deletions.extend(task),
            Err(error) => tracing::warn!(token, %error, "failed to discard an attempt's /tmp"),
        }
    }

    /// Call this whenever the ended attempt's files may have changed.
    fn count_results(&mut self, token: u64) {
        self.users.forget(token);
        let Some(job) = self.old.get(&token).map(|old| old.job_id) else { return };
        let tokens = self.with_results.entry(job).or_default();
        if self.attempts.has_files(token).unwrap_or(false) {
            tokens.insert(token);
        } else {
            tokens.remove(&token);
        }
        if tokens.is_empty() {
            self.with_results.remove(&job);
        }
        self.disk.jobs_with_results.store(self.with_results.len() as u32, Ordering::Relaxed);
    }

    fn collect(&mut self, pins: &mut Pins) {
        let now = wall_ms();
        let steady_ms = self.writer.steady.observe(&self.boot, boot_ms(), now);
        let under_way = self.files.begin("noting the clock", &self.dir);
        // Two machines that started on this directory at the same time find each other here. The one with the lower
        // boot id stays.
        if let Some(other) = OwnerStamp::read(&self.dir).filter(|found| self.noted && found.steady.boot < self.boot) {
            let _ = self.orders.send(LauncherRequest::Leave(Error::Shared(other.to_string())));
            return;
        }
        let noted = self.writer.write(&self.dir);
        drop(under_way);
        self.noted |= noted.is_ok();
        self.files.record_write(&noted);
        self.images.poll(&self.attempts, &self.trash.runtime);
        if self.files.write_error().is_some() {
            return;
        }
        if let Err(error) = exit_journals::remove_settled(&self.attempts, |token| self.old.contains_key(&token)) {
            tracing::debug!(%error, "failed to remove the exit journals of an earlier release");
        }
        if Instant::now() >= self.next_sweep {
            self.deletions.extend(self.trash.sweep());
            self.next_sweep = Instant::now() + TRASH_SWEEP_INTERVAL;
        }
        self.deletions.retain(|task| !task.is_finished());
        if pins.is_due(self.low_since.is_some())
            && let Some(running) = self.running()
        {
            let none = BTreeMap::new();
            let old = if steady_ms >= pins.min_age_ms() { &self.old } else { &none };
            let tokens = pins.removable(old, &running, now, &self.trash.runtime);
            self.remove(tokens, now);
        }
        self.pack(now);
        self.users.remeasure_named();
        if self.space().is_some_and(|space| space.shortage(self.disk.shortage()).is_none()) {
            keep_spare(&self.dir);
        }
    }

    fn check_space(&mut self, checkpoints: &Checkpoints, uploads: &Arc<Uploads>) {
        // A collection warns of the error.
        let Ok(space) = DiskSpace::at(&self.dir) else { return };
        if space.to_free().is_some() {
            self.relieve(checkpoints, uploads);
            self.low_since.get_or_insert_with(Instant::now);
        } else {
            self.low_since = None;
        }
        let before = self.disk.shortage();
        let lacks = space.shortage(before);
        match lacks {
            Some(lack) if lacks != before => {
                let DiskSpace { free, free_files, .. } = space;
                tracing::error!(dir = %self.dir.display(), free, free_files, "the disk {}: not accepting new jobs", lack.description());
            }
            None if before.is_some() => {
                tracing::info!(dir = %self.dir.display(), free = space.free, "the disk has free space again");
            }
            _ => {}
        }
        let mut blame = Blame::default();
        match lacks {
            None => self.users.follow(space, &self.old),
            Some(_) if self.low_since.is_some_and(|since| since.elapsed() < RELIEF_WAIT) => {}
            Some(lack) => blame = self.users.blame(space, lack, &self.old),
        }
        self.disk.set(lacks, &blame);
    }

    /// Empties the caches of a low disk, and then asks the leader to release second copies.
    fn relieve(&mut self, checkpoints: &Checkpoints, uploads: &Arc<Uploads>) {
        if let Some((began, task)) = &self.relief {
            let interval = if self.low_since.is_some() { RELIEF_INTERVAL } else { RELIEF_WAIT };
            if !task.is_finished() || began.elapsed() < interval {
                return;
            }
        }
        self.images.poll(&self.attempts, &self.trash.runtime);
        let checkpoints = checkpoints.clone();
        let uploads = uploads.clone();
        let task = self.trash.runtime.spawn(async move {
            uploads.drop_caches().await;
            checkpoints.report_low_disk();
        });
        self.relief = Some((Instant::now(), task));
    }

    /// Packs the attempts that are due, the oldest first.
    fn pack(&mut self, now: u64) {
        let due: Vec<(u64, u64)> = self.to_pack.range(..(now.saturating_sub(PACK_AFTER_MS), 0)).copied().collect();
        let began = Instant::now();
        for (ended_ms, token) in due.into_iter().take_while(|_| began.elapsed() < PACK_TIMEOUT) {
            match self.attempts.pack(token) {
                Err(error) if is_out_of_space(&error) => return,
                Err(error) => tracing::warn!(token, %error, "failed to pack an attempt; keeping its directory"),
                Ok(()) => {}
            }
            self.to_pack.remove(&(ended_ms, token));
            self.count_results(token);
        }
    }

    /// Jobs with an attempt on this machine that has not ended; `None` = the launcher is gone.
    fn running(&self) -> Option<BTreeSet<u64>> {
        let (tell, answer) = channel();
        self.orders.send(LauncherRequest::TellJobs(tell)).ok()?;
        answer.recv().ok()
    }

    fn space(&self) -> Option<DiskSpace> {
        DiskSpace::at(&self.dir).inspect_err(|error| tracing::warn!(%error, "failed to check the agent's disk")).ok()
    }

    /// Whether the fence file on disk now bars all attempts up to `floor`.
    fn raise(&self, floor: u64) -> bool {
        let (done, answer) = channel();
        self.orders.send(LauncherRequest::Raise { floor, done }).is_ok() && answer.recv() == Ok(true)
    }

    /// If the disk is full (true), removes these attempts' work directories. Their records still bar a second start.
    fn make_room_for_fence(&mut self, tokens: &[u64]) -> bool {
        let is_full = self.space().is_some_and(|space| space.shortage(None).is_some());
        if is_full {
            self.discard_work(tokens);
        }
        is_full
    }

    fn discard_work(&mut self, tokens: &[u64]) {
        for &token in tokens {
            let discard = |()| self.trash.discard(&self.attempts.work(token), self.attempts.owner(token).ok());
            match self.attempts.unpin_work(token).and_then(discard) {
                Ok(task) => self.deletions.extend(task),
                Err(error) => tracing::warn!(token, %error, "failed to discard a work directory"),
            }
            self.count_results(token);
        }
        let began = Instant::now();
        while self.deletions.iter().any(|task| !task.is_finished()) && began.elapsed() < WORKER_WAIT {
            std::thread::sleep(WORKER_POLL_INTERVAL);
        }
    }

    /// Removes old attempts. The fence file is raised first, so that none of them can start again.
    fn remove(&mut self, tokens: Vec<u64>, now: u64) {
        let Some(floor) = tokens.iter().max().copied() else { return };
        let is_raised = self.raise(floor) || (self.make_room_for_fence(&tokens) && self.raise(floor));
        if !is_raised {
            return;
        }
        let noted = self.attempts.note_removed(&tokens, now, RemovalReason::Age);
        tracing::info!(attempts = tokens.len(), "removing old output");
        self.discard_work(&tokens);
        for &token in &tokens {
            if let Err(error) = self.attempts.remove(token) {
                tracing::warn!(token, %error, "failed to remove old output");
                // Retries when it is due again.
                self.old.entry(token).and_modify(|old| old.ended_ms = now);
            } else {
                self.old.remove(&token);
            }
        }
        // A full disk has room for the note only now.
        if let Err(error) = noted.or_else(|_| self.attempts.note_removed(&tokens, now, RemovalReason::Age)) {
            tracing::warn!(%error, "failed to record why old output was removed");
        }
    }
}
