//! Samples the output activity of running attempts for the heartbeats, and dumps stacks on request. Only the leader sees
//! all ranks of a gang, so it decides what has stalled.

mod redirected;
mod stacks;
pub mod waits;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::{ActivityReport, PartActivity};
use tokio::task::{JoinHandle, spawn_blocking};

use super::launch::shims::{Shims, TrackedRank};
use crate::clock::boot_ms;
use crate::ipc::control_page::ControlPage;
use crate::shim::usage::sample::ProcessSnapshot;
use redirected::Offsets;

const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Within those bounds, sampling takes at most 1/N of the time.
const DUTY_CYCLE_DIVISOR: u32 = 200;

/// Clones share the state.
#[derive(Clone, Default)]
pub struct ActivityMonitor(Arc<Mutex<Shared>>);

#[derive(Default)]
struct Shared {
    sampled_at: u64,
    parts: Vec<PartActivity>,
    /// The requested dumps by token, each with its tasks once it has begun.
    dumps: BTreeMap<u64, Vec<JoinHandle<()>>>,
}

impl ActivityMonitor {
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
        let (mut offsets, mut interval) = (Offsets::default(), MIN_SAMPLE_INTERVAL);
        loop {
            tokio::time::sleep(interval).await;
            let (monitor, shims, began) = (self.clone(), shims.clone(), Instant::now());
            let Ok(next) = spawn_blocking(move || monitor.sample(&shims, &offsets)).await else { return };
            offsets = next;
            interval = (began.elapsed() * DUTY_CYCLE_DIVISOR).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL);
        }
    }

    fn sample(&self, shims: &Shims, before: &Offsets) -> Offsets {
        let (now, processes, mut offsets) = (boot_ms(), LazyCell::new(ProcessSnapshot::now), Offsets::default());
        let mut ranks = shims.tracked_ranks();
        for rank in &mut ranks {
            let own = redirected::offsets(&processes.below(rank.shim_pid));
            if !own.is_subset(before) {
                rank.activity.at = boot_ms();
                let _ = ControlPage::record_output(&rank.dir, rank.activity.at);
            }
            offsets.extend(own);
        }
        let attempts = ranks.chunk_by(|one, next| one.token == next.token);
        let mut shared = self.lock();
        (shared.sampled_at, shared.parts) = (now, attempts.filter_map(|ranks| summarize(ranks, now)).collect());
        for (token, tasks) in shared.dumps.iter_mut().filter(|(_, tasks)| tasks.is_empty()) {
            for rank in ranks.iter().filter(|rank| rank.token == *token) {
                let (dir, pids) = (rank.dir.clone(), processes.below(rank.shim_pid));
                tasks.push(spawn_blocking(move || {
                    let _ = waits::save(&dir);
                    stacks::dump(&dir, &pids);
                }));
            }
        }
        offsets
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn summarize(ranks: &[TrackedRank], now: u64) -> Option<PartActivity> {
    let busiest = ranks.iter().max_by_key(|rank| rank.activity.seconds)?;
    Some(PartActivity {
        token: busiest.token,
        ranks: ranks.len() as u32,
        silent_ms: now.saturating_sub(ranks.iter().map(|rank| rank.activity.at).max()?),
        active_seconds: busiest.activity.seconds,
        longest_pause_ms: busiest.activity.longest_pause_ms,
        stacks_dumped: false,
        output_silent_ms: None,
    })
}
