//! Decides when a running attempt's persistent directory is captured.
//!
//! A task for each attempt probes the directory at intervals, and requests a checkpoint version when it has changed and is quiet.
//! The longer no checkpoint version succeeds, the more writing counts as quiet. Any node of a gang may ask; the others then capture
//! their shards at once or refuse, and the caller confirms that its own files have not changed meanwhile.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use job_runtime::checkpoint_log::Response;
use tokio::sync::{mpsc, oneshot};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};
use vocabulary::checkpoint::BRIEF_JOB_MS;

use super::core::Key;
use super::directories::Directories;
use super::driver::Event;
use super::pace::Pace;
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts};
use crate::agent::files::trees::Pause;
use crate::sys::disk_space::DiskSpace;
use crate::worker::transfer::{Activity, Captured, Moment, Probe, Tolerance};

/// The interval starts short, since a young attempt has no version yet, and grows with its age.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(45);
/// After a probe that found the directory busy, or a version that failed.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(3);
/// In the attempt's directory.
const SURVEY_FILE: &str = "survey";

/// Clones share their state.
#[derive(Clone)]
pub(super) struct Watchers {
    attempts: Attempts,
    directories: Directories,
    /// By token, while the attempt is watched. With the start of that.
    paces: Arc<Mutex<BTreeMap<u64, (Instant, Pace)>>>,
}

impl Watchers {
    pub fn new(attempts: Attempts, directories: Directories) -> Self {
        Self { attempts, directories, paces: Arc::default() }
    }

    /// `change` also gets the time by the pace's clock.
    fn with_pace<T: Default>(&self, token: u64, change: impl FnOnce(&mut Pace, Duration) -> T) -> T {
        let mut paces = self.paces.lock().unwrap_or_else(PoisonError::into_inner);
        paces.get_mut(&token).map(|(began, pace)| change(pace, began.elapsed())).unwrap_or_default()
    }

    fn tolerance(&self, token: u64) -> Tolerance {
        self.with_pace(token, |pace, now| Some(pace.tolerance(now))).unwrap_or(Tolerance::Appends)
    }

    fn survey_file(&self, token: u64) -> PathBuf {
        self.attempts.dir(token).join(SURVEY_FILE)
    }

    /// The condition for capturing this shard of a periodic version.
    pub fn moment(&self, (token, sequence, _): Key) -> Moment {
        let is_caller = self.with_pace(token, |pace, _| pace.requested == sequence);
        Moment::Quiet { tolerance: self.tolerance(token), survey: is_caller.then(|| self.survey_file(token)) }
    }

    fn free_bytes(&self) -> u64 {
        let space = block_in_place(|| DiskSpace::at(self.attempts.root()));
        space.map_or(u64::MAX, |space| if space.size == 0 { u64::MAX } else { space.free })
    }

    /// As in [`Pace::budget`].
    pub fn budget(&self, token: u64) -> Option<u64> {
        let free_bytes = self.free_bytes();
        self.with_pace(token, |pace, now| pace.budget(now, free_bytes))
    }

    pub fn freeze_limit(&self, token: u64) -> Duration {
        self.with_pace(token, |pace, now| pace.freeze_limit(now))
    }

    pub fn note_capture(&self, token: u64, captured: Option<&Captured>, pause: Pause) {
        self.with_pace(token, |pace, now| pace.note_capture(now, captured, pause));
    }

    /// Runs until the attempt has ended.
    pub async fn watch(self, token: u64, record: AttemptRecord, events: mpsc::WeakUnboundedSender<Event>) {
        let began = Instant::now();
        let pace = Pace::new(record.persists_by_default);
        self.paces.lock().unwrap_or_else(PoisonError::into_inner).insert(token, (began, pace));
        // The first node usually asks for all, which spares the others their own requests.
        let factor = if record.live.first_rank == 0 { 1.0 } else { 1.4 };
        let interval = || (began.elapsed() / 2).clamp(MIN_INTERVAL, MAX_INTERVAL).mul_f32(factor);
        let mut saved_state = None;
        let mut pause = interval();
        loop {
            sleep(pause).await;
            let Some(directory) = block_in_place(|| self.attempts.path_to_capture(token)) else { break };
            let rest = self.time_until_due(token, record.live.job_id, interval());
            if !rest.is_zero() {
                self.with_pace(token, |pace, _| pace.due_since = None);
                pause = rest;
                continue;
            }
            let round = Instant::now();
            let is_current = match self.probe(token, directory, saved_state).await {
                Some(Activity::Unchanged) => true,
                Some(Activity::Quiet(state)) if self.request(token, &events).await => {
                    saved_state = Some(state);
                    true
                }
                Some(Activity::Quiet(_) | Activity::Busy) | None => false,
            };
            pause = if is_current {
                self.with_pace(token, |pace, _| pace.due_since = None);
                interval()
            } else {
                // A directory that can never be saved, such as one over the size limit, must not be read all the time.
                let waited = self.with_pace(token, |pace, now| now.saturating_sub(pace.due_since.unwrap_or(now)));
                (waited / 5).clamp(MIN_RETRY_DELAY, MAX_INTERVAL).max(round.elapsed().min(MAX_INTERVAL))
            };
        }
        self.paces.lock().unwrap_or_else(PoisonError::into_inner).remove(&token);
        let _ = block_in_place(|| std::fs::remove_file(self.survey_file(token)));
    }

    /// At most `interval`.
    fn time_until_due(&self, token: u64, job_id: u64, interval: Duration) -> Duration {
        let may_be_brief = !block_in_place(|| self.directories.is_tracked(token, job_id));
        let free_bytes = self.free_bytes();
        self.with_pace(token, |pace, now| match pace.captured {
            _ if pace.lacks_budget(now, free_bytes) => interval,
            Some(captured) => (captured + interval).saturating_sub(now),
            None if pace.is_default && may_be_brief => {
                Duration::from_millis(BRIEF_JOB_MS).saturating_sub(now).min(interval)
            }
            None => Duration::ZERO,
        })
    }

    async fn probe(&self, token: u64, directory: PathBuf, saved_state: Option<u64>) -> Option<Activity> {
        // The ranks may be waiting to start, or their end may not be reported yet.
        if !block_in_place(|| self.attempts.may_run(token)) {
            return Some(Activity::Unchanged);
        }
        // Many jobs write only to shared storage.
        let is_empty = block_in_place(|| self.attempts.has_files(token)).is_ok_and(|has_files| !has_files);
        if is_empty && self.with_pace(token, |pace, _| pace.captured.is_none()) {
            return Some(Activity::Unchanged);
        }
        let (owner, work) = block_in_place(|| Some((self.attempts.owner(token).ok()?, self.attempts.work(token))))?;
        let probe =
            Probe { work, directory, saved_state, tolerance: self.tolerance(token), survey: self.survey_file(token) };
        match self.attempts.workers().run(&owner, probe).await {
            Ok(activity) => Some(activity),
            // The capture fails for the same reason, and that is reported to the user.
            Err(error) if error.kind() == std::io::ErrorKind::Other => Some(Activity::Quiet(0)),
            Err(error) => {
                tracing::warn!(token, %error, "failed to check a persistent directory");
                None
            }
        }
    }

    /// Returns whether the version was taken.
    async fn request(&self, token: u64, events: &mpsc::WeakUnboundedSender<Event>) -> bool {
        // As with `ares checkpoint done`, the clock orders the requests of different nodes.
        let now_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
        let sequence = self.with_pace(token, |pace, _| {
            pace.requested = now_us.max(pace.requested + 1);
            pace.requested
        });
        let (respond, response) = oneshot::channel();
        let Some(events) = events.upgrade() else { return false };
        let _ = events.send(Event::Periodic { token, sequence, respond });
        matches!(response.await, Ok(Response::Saved { .. } | Response::Degraded { .. } | Response::Durable { .. }))
    }
}
