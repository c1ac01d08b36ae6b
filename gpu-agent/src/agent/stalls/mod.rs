//! Samples the progress of running attempts for the heartbeats, and dumps stacks on request. Only the leader sees
//! all ranks of a gang, so it decides what has stalled.

mod stacks;
pub mod stated;
mod tracker;
pub mod waits;
mod writes;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::{ActivityReport, PartActivity, RankProgress};
use tokio::task::{JoinHandle, spawn_blocking};

use super::data_dir::attempts::Attempts;
use super::launch::shims::Shims;
use crate::clock::boot_ms;
use crate::sys::processes::ProcessTable;
use tracker::ProgressTracker;

const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Within those bounds, sampling takes at most 1/N of the time.
const DUTY_CYCLE_DIVISOR: u32 = 200;

/// Clones share the state.
#[derive(Clone)]
pub struct ActivityMonitor {
    shared: Arc<Mutex<Shared>>,
    attempts: Attempts,
}

/// By token.
type Trackers = BTreeMap<u64, ProgressTracker>;

#[derive(Default)]
struct Shared {
    sampled_at: u64,
    parts: Vec<PartActivity>,
    /// By token and rank.
    sources: BTreeMap<(u64, u32), RankProgress>,
    /// The requested dumps by token, each with its tasks once it has begun.
    dumps: BTreeMap<u64, Vec<JoinHandle<()>>>,
}

impl ActivityMonitor {
    pub fn new(attempts: Attempts) -> Self {
        Self { shared: Arc::default(), attempts }
    }

    pub fn progress(&self, token: u64, rank: u32) -> Option<RankProgress> {
        let shared = self.lock();
        let source = shared.sources.get(&(token, rank))?.clone();
        Some(RankProgress { age_ms: source.age_ms + boot_ms().saturating_sub(shared.sampled_at), ..source })
    }

    pub fn report(&self) -> Option<ActivityReport> {
        let shared = self.lock();
        let is_done = |tasks: &Vec<JoinHandle<()>>| !tasks.is_empty() && tasks.iter().all(JoinHandle::is_finished);
        let part = |part: &PartActivity| PartActivity {
            stacks_dumped: shared.dumps.get(&part.token).is_some_and(is_done),
            ..*part
        };
        let age_ms = boot_ms().saturating_sub(shared.sampled_at);
        (!shared.parts.is_empty()).then(|| ActivityReport { age_ms, parts: shared.parts.iter().map(part).collect() })
    }

    /// An attempt is dumped once for as long as consecutive calls name it.
    pub fn request_stacks(&self, tokens: &[u64]) {
        let dumps = &mut self.lock().dumps;
        *dumps = tokens.iter().map(|token| (*token, dumps.remove(token).unwrap_or_default())).collect();
    }

    pub async fn watch(self, shims: Shims) {
        let (mut trackers, mut interval) = (Trackers::new(), MIN_SAMPLE_INTERVAL);
        loop {
            tokio::time::sleep(interval).await;
            let (monitor, shims, began) = (self.clone(), shims.clone(), Instant::now());
            let Ok(next) = spawn_blocking(move || monitor.sample(&shims, trackers)).await else { return };
            trackers = next;
            interval = (began.elapsed() * DUTY_CYCLE_DIVISOR).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL);
        }
    }

    fn sample(&self, shims: &Shims, mut before: Trackers) -> Trackers {
        let (now, processes, mut trackers) = (boot_ms(), LazyCell::new(ProcessTable::now), Trackers::new());
        let (mut ranks, mut parts, mut sources) = (shims.tracked_ranks(), Vec::new(), BTreeMap::new());
        for ranks in ranks.chunk_by_mut(|one, next| one.token == next.token) {
            let token = ranks[0].token;
            let mut tracker = before.remove(&token).unwrap_or_default();
            parts.extend(tracker.sample(ranks, &processes, &self.attempts, now));
            sources.extend(tracker.sources(now).map(|(rank, source)| ((token, rank), source)));
            trackers.insert(token, tracker);
        }
        let mut shared = self.lock();
        (shared.sampled_at, shared.parts, shared.sources) = (now, parts, sources);
        for (token, tasks) in shared.dumps.iter_mut().filter(|(_, tasks)| tasks.is_empty()) {
            for rank in ranks.iter().filter(|rank| rank.token == *token) {
                let (dir, pids) = (rank.dir.clone(), processes.below(rank.shim_pid));
                tasks.push(spawn_blocking(move || {
                    let _ = waits::save(&dir);
                    stacks::dump(&dir, &pids);
                }));
            }
        }
        trackers
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
