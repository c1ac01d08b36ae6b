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

use super::core::Key;
use super::driver::Event;
use crate::agent::data_dir::attempts::Attempts;
use crate::worker::transfer::{Activity, Moment, Probe, Tolerance};

/// The interval starts short, since a young attempt has no version yet, and grows with its age.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(45);
/// After a probe that found the directory busy, or a version that failed.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(3);
const SMALL_FILES_AFTER: Duration = Duration::from_secs(30);
/// Longer than nearly any save, because a version in the middle of one has an incomplete checkpoint.
const ANYTHING_AFTER: Duration = Duration::from_secs(600);
/// In the attempt's directory.
const SURVEY_FILE: &str = "survey";

#[derive(Default)]
struct Pace {
    /// The end of the last capture, whoever asked for it.
    captured: Option<Instant>,
    /// Since when a version has been due.
    due_since: Option<Instant>,
    /// The sequence number of this node's last request.
    requested: u64,
}

impl Pace {
    fn tolerance(&mut self) -> Tolerance {
        match self.due_since.get_or_insert_with(Instant::now).elapsed() {
            waited if waited >= ANYTHING_AFTER => Tolerance::Anything,
            waited if waited >= SMALL_FILES_AFTER => Tolerance::SmallFiles,
            _ => Tolerance::Appends,
        }
    }
}

/// Clones share their state.
#[derive(Clone)]
pub(super) struct Watchers {
    attempts: Attempts,
    /// By token, while the attempt is watched.
    paces: Arc<Mutex<BTreeMap<u64, Pace>>>,
}

impl Watchers {
    pub fn new(attempts: Attempts) -> Self {
        Self { attempts, paces: Arc::default() }
    }

    fn with_pace<T: Default>(&self, token: u64, change: impl FnOnce(&mut Pace) -> T) -> T {
        self.paces.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&token).map(change).unwrap_or_default()
    }

    fn tolerance(&self, token: u64) -> Tolerance {
        self.with_pace(token, |pace| Some(pace.tolerance())).unwrap_or(Tolerance::Appends)
    }

    fn survey_file(&self, token: u64) -> PathBuf {
        self.attempts.dir(token).join(SURVEY_FILE)
    }

    /// The condition for capturing this shard of a periodic version.
    pub fn moment(&self, (token, sequence, _): Key) -> Moment {
        let is_caller = self.with_pace(token, |pace| pace.requested == sequence);
        Moment::Quiet { tolerance: self.tolerance(token), survey: is_caller.then(|| self.survey_file(token)) }
    }

    pub fn note_capture(&self, token: u64) {
        self.with_pace(token, |pace| pace.captured = Some(Instant::now()));
    }

    /// Runs until the attempt has ended.
    pub async fn watch(self, token: u64, is_first_node: bool, events: mpsc::WeakUnboundedSender<Event>) {
        self.paces.lock().unwrap_or_else(PoisonError::into_inner).insert(token, Pace::default());
        let began = Instant::now();
        // The first node usually asks for all, which spares the others their own requests.
        let interval =
            || (began.elapsed() / 2).clamp(MIN_INTERVAL, MAX_INTERVAL).mul_f32(if is_first_node { 1.0 } else { 1.4 });
        let (mut saved_state, mut pause) = (None, interval());
        loop {
            sleep(pause).await;
            let Some(directory) = block_in_place(|| self.attempts.path_to_capture(token)) else { break };
            let since_capture = self.with_pace(token, |pace| pace.captured).map(|at| at.elapsed());
            if let Some(rest) =
                since_capture.and_then(|since| interval().checked_sub(since)).filter(|rest| !rest.is_zero())
            {
                self.with_pace(token, |pace| pace.due_since = None);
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
                self.with_pace(token, |pace| pace.due_since = None);
                interval()
            } else {
                // A directory that can never be saved, such as one over the size limit, must not be read all the time.
                let waited =
                    self.with_pace(token, |pace| pace.due_since).map_or(Duration::ZERO, |since| since.elapsed());
                (waited / 5).clamp(MIN_RETRY_DELAY, MAX_INTERVAL).max(round.elapsed().min(MAX_INTERVAL))
            };
        }
        self.paces.lock().unwrap_or_else(PoisonError::into_inner).remove(&token);
        let _ = block_in_place(|| std::fs::remove_file(self.survey_file(token)));
    }

    async fn probe(&self, token: u64, directory: PathBuf, saved_state: Option<u64>) -> Option<Activity> {
        // The ranks may be waiting to start, or their end may not be reported yet.
        if !block_in_place(|| self.attempts.may_run(token)) {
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
        let sequence = self.with_pace(token, |pace| {
            pace.requested = now_us.max(pace.requested + 1);
            pace.requested
        });
        let (respond, response) = oneshot::channel();
        let Some(events) = events.upgrade() else { return false };
        let _ = events.send(Event::Periodic { token, sequence, respond });
        matches!(response.await, Ok(Response::Saved { .. } | Response::Degraded { .. } | Response::Durable { .. }))
    }
}
