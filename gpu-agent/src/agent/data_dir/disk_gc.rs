//! The garbage collection thread: removes old output under the retention policy, records when and why, packs attempts
//! that left no files, and reports a full disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::attempts::Attempts;
use super::fence::keep_spare;
use super::io_watchdog::{IoWatchdog, is_out_of_space};
use super::owner_stamp::OwnerStamp;
use super::pins::Pins;
use super::retention::{DAY_MS, EndedAttempt, RemovalReason, evictable, expired, select_evictions};
use super::step_images::ImageEviction;
use super::trash::Trash;
use crate::agent::files::versions::Checkpoints;
use crate::agent::launch::launcher::LauncherRequest;
use crate::agent::recovery::exit_journals;
use crate::agent::server::logs::format_minute;
use crate::agent::{Error, Options};
use crate::clock::{boot_ms, wall_ms};
use crate::sys::dir_tree::Usage;
use crate::sys::disk_space::{DiskSpace, Shortage};
use crate::worker::tree::Measure;

/// Time between two checks of the disk.
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// How long after its end an attempt that left nothing keeps its directory.
const PACK_AFTER_MS: u64 = 5 * 60 * 1_000;
/// Most time spent on packing in one check.
const PACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a check waits for workers. Later checks pick up the results of slower ones.
const WORKER_WAIT: Duration = Duration::from_secs(1);
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long eviction is postponed for unfinished measurements and deletions, without which it removes too much.
const MAX_EVICTION_DELAY: Duration = Duration::from_secs(60);
const TRASH_SWEEP_INTERVAL: Duration = Duration::from_secs(6 * 3_600);
/// Bytes below which a job is not named as the one that filled the disk.
const MIN_CULPRIT_BYTES: u64 = 1 << 20;
/// Longest path in a reason, in bytes; a whole reason has room for 512.
const MAX_PATH_BYTES: usize = 200;

/// What a full disk lacks, and the subscriber to changes. Clones share it.
#[derive(Clone)]
pub struct DiskStatus {
    lacks: Arc<Mutex<Option<Shortage>>>,
    /// A sentence that names the job that holds most of it; empty = not known.
    holder: Arc<Mutex<String>>,
    changed: Arc<Mutex<Option<Arc<Notify>>>>,
    jobs_with_results: Arc<AtomicU32>,
}

impl DiskStatus {
    /// Starts with the disk's present state.
    pub fn for_dir(dir: &Path) -> Self {
        let lacks = DiskSpace::at(dir).ok().and_then(|space| space.shortage(None));
        Self {
            lacks: Arc::new(Mutex::new(lacks)),
            holder: Arc::default(),
            changed: Arc::default(),
            jobs_with_results: Arc::default(),
        }
    }

    pub fn holder(&self) -> String {
        self.holder.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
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

    fn set(&self, lacks: Option<Shortage>) {
        let before = std::mem::replace(&mut *self.lacks.lock().unwrap_or_else(|poisoned| poisoned.into_inner()), lacks);
        if before != lacks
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
    /// With the space that each will free, if it was measured.
    deletions: Vec<(JoinHandle<()>, Usage)>,
    /// The content of work directories; unset while a worker measures it.
    work_usage: BTreeMap<u64, Arc<OnceLock<Usage>>>,
    eviction_postponed: Option<Instant>,
    /// Ended attempts that have not been considered for packing: the time of the end, and the token.
    to_pack: BTreeSet<(u64, u64)>,
    /// By job, the ended attempts whose work directory is not empty.
    with_results: BTreeMap<u64, BTreeSet<u64>>,
    writer: OwnerStamp,
    /// Whether this agent has written its own record into the directory.
    noted: bool,
    /// The attempt last reported as holding most of a full disk, and whether it had ended.
    last_reported: Option<(u64, bool)>,
}

/// The sentence on the job that holds most of the disk. `bytes`: all that its attempt holds; `work`: the part in its
/// work directory. `stays_ms`: until when the files are kept; `None` = the job runs.
fn describe_largest_user(
    dir: &Path,
    (free, bytes, work): (u64, u64, u64),
    (job, user): (u64, &str),
    stays_ms: Option<u64>,
) -> String {
    let (what, remove) = if work > bytes / 2 { ("files", "rm -r") } else { ("output", "rm") };
    let path = dir.join(if work > bytes / 2 { "work" } else { "*/log" });
    let of_user = if user.is_empty() { String::new() } else { format!(" of user {user}") };
    let summary = format!("{} free; {} are {what} of job {job}{of_user}", size(free), size(bytes));
    match stays_ms {
        None => format!("{summary}, which is running: ares cancel {job} stops it"),
        // A truncated path could name another directory, and the message advises removing it.
        Some(at) if path.as_os_str().len() + of_user.len() > MAX_PATH_BYTES => {
            format!("{summary}, which has ended; they are kept until {}", format_minute(at))
        }
        Some(at) => format!(
            "{summary}, which has ended; they are kept until {}. To delete them now, run on that node: {remove} {}",
            format_minute(at),
            path.display()
        ),
    }
}

fn size(bytes: u64) -> String {
    match bytes >> 20 {
        0 => format!("{} KiB", bytes >> 10),
        mib @ 1..10_240 => format!("{mib} MiB"),
        mib => format!("{} GiB", mib >> 10),
    }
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
            trash,
            next_sweep: Instant::now(),
            deletions: Vec::new(),
            work_usage: BTreeMap::new(),
            eviction_postponed: None,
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
            last_reported: None,
        }
    }

    /// Runs until the launcher, which reports ended attempts, is gone.
    pub(in crate::agent) fn run(mut self, ended: Receiver<Vec<u64>>, mut pins: Pins, checkpoints: Checkpoints) {
        let every = GC_INTERVAL.min(self.keep).max(Duration::from_millis(50));
        let mut looked: Option<Instant> = None;
        loop {
            let wait = looked.map_or(Duration::ZERO, |at| every.saturating_sub(at.elapsed()));
            match ended.recv_timeout(wait) {
                Ok(tokens) => {
                    for token in tokens {
                        self.learn(token);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.look(&mut pins, &checkpoints);
                    looked = Some(Instant::now());
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Registers an ended attempt for removal. An attempt that was never started has no directory.
    fn learn(&mut self, token: u64) {
        self.work_usage.remove(&token);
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
            self.deletions.push((task, Usage::default()));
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
        match self.trash.discard(&tmp, self.attempts.owner(token).ok()) {
            Ok(task) => self.deletions.extend(task.map(|task| (task, Usage::default()))),
            Err(error) => tracing::warn!(token, %error, "failed to discard an attempt's /tmp"),
        }
    }

    /// Call this whenever the ended attempt's files may have changed.
    fn count_results(&mut self, token: u64) {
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

    fn look(&mut self, pins: &mut Pins, checkpoints: &Checkpoints) {
        let now = wall_ms();
        let keep_ms = u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX);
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
            self.deletions.extend(self.trash.sweep().into_iter().map(|task| (task, Usage::default())));
            self.next_sweep = Instant::now() + TRASH_SWEEP_INTERVAL;
        }
        self.deletions.retain(|(task, _)| !task.is_finished());
        for token in checkpoints.take_removed() {
            self.work_usage.remove(&token);
            self.old.entry(token).and_modify(|old| old.bytes = None);
            self.count_results(token);
        }
        if steady_ms >= keep_ms.min(DAY_MS)
            && let is_short = self.space().is_some_and(|space| space.to_free().is_some())
            && let Some(running) = self.protected(pins, is_short, now, keep_ms)
        {
            self.remove(expired(&self.old, &running, now, keep_ms), now, RemovalReason::Age);
            if let Some(space) = self.space().filter(|_| is_short)
                && let Some(bytes) = space.to_free()
            {
                let missing = Usage { bytes, inodes: space.inodes_to_free() };
                let enough = self.enough(missing, &running, checkpoints, now, keep_ms);
                self.remove(enough, now, RemovalReason::Disk);
            } else {
                self.eviction_postponed = None;
            }
        }
        self.pack(now);
        if let Some(space) = self.space() {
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
            if lacks == Some(Shortage::Room) {
                self.find_holder(space.free);
            }
            self.disk.set(lacks);
            if lacks.is_none() {
                keep_spare(&self.dir);
            }
        }
    }

    /// Packs the attempts that are due, the oldest first.
    fn pack(&mut self, now: u64) {
        let due: Vec<(u64, u64)> = self.to_pack.range(..(now.saturating_sub(PACK_AFTER_MS), 0)).copied().collect();
        if due.is_empty() {
            return;
        }
        let Ok(occupied) = self.attempts.occupied() else { return };
        let began = Instant::now();
        for (ended_ms, token) in due.into_iter().take_while(|_| began.elapsed() < PACK_TIMEOUT) {
            if !occupied.contains(&token) {
                match self.attempts.pack(token) {
                    Err(error) if is_out_of_space(&error) => return,
                    Err(error) => tracing::warn!(token, %error, "failed to pack an attempt; keeping its directory"),
                    Ok(()) => {}
                }
            }
            self.to_pack.remove(&(ended_ms, token));
            self.count_results(token);
            self.old.entry(token).and_modify(|old| old.bytes = None);
        }
    }

    /// The running and the pinned jobs. Without a leader nothing is removed, unless the disk is full.
    fn protected(&self, pins: &mut Pins, is_short: bool, now: u64, keep_ms: u64) -> Option<BTreeSet<u64>> {
        let mut jobs = self.running()?;
        let due = expired(&self.old, &jobs, now, if is_short { keep_ms.min(DAY_MS) } else { keep_ms });
        let candidates: Vec<(u64, u64)> = due.iter().map(|token| (self.old[token].job_id, *token)).collect();
        let is_current = pins.refresh(&candidates, &self.trash.runtime);
        jobs.extend(&pins.jobs);
        (is_current || self.disk.shortage().is_some()).then_some(jobs)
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

    /// Finds the job that holds most of the disk, and tells its user or an operator how to free the space at once.
    fn find_holder(&mut self, free: u64) {
        let tokens = self.attempts.tokens().unwrap_or_default();
        self.measure(&tokens);
        let known = |token: u64| self.old.get(&token).and_then(|old| old.bytes);
        let held = tokens.into_iter().map(|token| (known(token).unwrap_or_else(|| self.usage(token).bytes), token));
        let Some((bytes, token)) = held.max() else { return };
        let (work_bytes, is_over) = (self.measured(token).unwrap_or_default().bytes, self.old.contains_key(&token));
        // Running jobs keep writing, and the user may delete this attempt's files, so the next check measures them again.
        self.work_usage
            .retain(|other, usage| usage.get().is_none() || (*other != token && self.old.contains_key(other)));
        self.old.entry(token).and_modify(|old| old.bytes = None);
        let Some(old) = self.attempts.retention_info(token).ok().filter(|_| bytes >= MIN_CULPRIT_BYTES) else { return };
        if self.last_reported == Some((token, is_over)) {
            return;
        }
        self.last_reported = Some((token, is_over));
        let stays_ms =
            old.ended_ms.saturating_add(u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX).min(DAY_MS));
        let holder = describe_largest_user(
            &self.attempts.dir(token),
            (free, bytes, work_bytes),
            (old.job_id, &self.attempts.read_record(token).map(|kept| kept.user).unwrap_or_default()),
            is_over.then_some(stays_ms),
        );
        *self.disk.holder.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = holder;
    }

    /// Starts a worker for each work directory of unknown size. Returns whether all sizes are known.
    fn measure(&mut self, tokens: &[u64]) -> bool {
        for &token in tokens {
            self.work_usage.entry(token).or_insert_with(|| start_measuring(&self.attempts, token, &self.trash.runtime));
        }
        let is_complete = wait_briefly(|| tokens.iter().all(|token| self.measured(*token).is_some()));
        for &token in tokens {
            if let Some(work) = self.measured(token)
                && let Some(old) = self.old.get_mut(&token)
            {
                old.bytes.get_or_insert_with(|| (self.attempts.usage(token) + work).bytes);
            }
        }
        is_complete
    }

    fn measured(&self, token: u64) -> Option<Usage> {
        self.work_usage.get(&token)?.get().copied()
    }

    fn usage(&self, token: u64) -> Usage {
        self.attempts.usage(token) + self.measured(token).unwrap_or_default()
    }

    /// The first attempts that may be removed, as many as together hold what is `missing`.
    fn enough(
        &mut self,
        missing: Usage,
        running: &BTreeSet<u64>,
        checkpoints: &Checkpoints,
        now: u64,
        keep_ms: u64,
    ) -> Vec<u64> {
        let is_settled = self.measure(&evictable(&self.old, running, now, keep_ms)) && self.deletions.is_empty();
        // Cached images and surplus copies go first, and `missing` may predate their eviction.
        let is_settled = is_settled && self.images.is_idle() && !checkpoints.has_surplus();
        if !is_settled && self.eviction_postponed.get_or_insert_with(Instant::now).elapsed() < MAX_EVICTION_DELAY {
            return Vec::new();
        }
        self.eviction_postponed = None;
        let missing = self.deletions.iter().map(|(_, usage)| *usage).fold(missing, Usage::saturating_sub);
        let size = |token| self.measured(token).map(|work| self.attempts.usage(token) + work);
        select_evictions(evictable(&self.old, running, now, keep_ms), missing, size)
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
            let usage = self.measured(token).unwrap_or_default();
            match self.trash.discard(&self.attempts.work(token), self.attempts.owner(token).ok()) {
                Ok(task) => self.deletions.extend(task.map(|task| (task, usage))),
                Err(error) => tracing::warn!(token, %error, "failed to discard a work directory"),
            }
            self.work_usage.remove(&token);
            self.count_results(token);
        }
        wait_briefly(|| {
            self.deletions.retain(|(task, _)| !task.is_finished());
            self.deletions.is_empty()
        });
    }

    /// Removes old attempts. The fence file is raised first, so that none of them can start again.
    fn remove(&mut self, tokens: Vec<u64>, now: u64, why: RemovalReason) {
        let Some(floor) = tokens.iter().max().copied() else { return };
        let is_raised = self.raise(floor) || (self.make_room_for_fence(&tokens) && self.raise(floor));
        if !is_raised {
            return;
        }
        let noted = self.attempts.note_removed(&tokens, now, why);
        tracing::info!(attempts = tokens.len(), ?why, "removing old output");
        self.discard_work(&tokens);
        for &token in &tokens {
            if let Err(error) = self.attempts.remove(token) {
                tracing::warn!(token, %error, "failed to remove old output");
                // Retries when it is due again.
                self.old.entry(token).and_modify(|old| (old.ended_ms, old.bytes) = (now, None));
            } else {
                self.old.remove(&token);
            }
        }
        // A full disk has room for the note only now.
        if let Err(error) = noted.or_else(|_| self.attempts.note_removed(&tokens, now, why)) {
            tracing::warn!(%error, "failed to record why old output was removed");
        }
    }
}

/// A directory that cannot be measured counts as empty.
fn start_measuring(attempts: &Attempts, token: u64, runtime: &Handle) -> Arc<OnceLock<Usage>> {
    let work = attempts.has_files(token).unwrap_or(false).then(|| attempts.work(token));
    let dirs: Vec<_> = work.into_iter().chain(Some(attempts.private_tmp(token)).filter(|tmp| tmp.exists())).collect();
    let Some(Ok(owner)) = (!dirs.is_empty()).then(|| attempts.owner(token)) else {
        return Arc::new(Usage::default().into());
    };
    let usage = Arc::new(OnceLock::new());
    let (result, workers) = (usage.clone(), attempts.workers().clone());
    runtime.spawn(async move {
        let mut total = Usage::default();
        for dir in dirs {
            total = total + workers.run(&owner, Measure(dir)).await.unwrap_or_default();
        }
        result.set(total)
    });
    usage
}

fn wait_briefly(mut is_done: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() > WORKER_WAIT {
            return false;
        }
        std::thread::sleep(WORKER_POLL_INTERVAL);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_full_disk_message_names_the_largest_job_and_how_to_free_space() {
        let summary = |dir: &str, work, stays_ms| {
            describe_largest_user(Path::new(dir), (1 << 20, 138 << 20, work), (17, "ann"), stays_ms)
        };
        assert_eq!(
            summary("/d/attempts/9", 0, Some(0)),
            "1 MiB free; 138 MiB are output of job 17 of user ann, which has ended; they are kept until \
             1970-01-01 at 00:00 UTC. To delete them now, run on that node: rm /d/attempts/9/*/log"
        );
        assert!(summary("/d/attempts/9", 100 << 20, Some(0)).ends_with("rm -r /d/attempts/9/work"));
        assert!(
            summary("/d/attempts/9", 0, None)
                .ends_with("output of job 17 of user ann, which is running: ares cancel 17 stops it")
        );
        assert!(!summary(&"/d".repeat(100), 0, Some(0)).contains("rm"), "half a path is another one");
    }
}
