//! Polls the health and load of the GPUs. A memory fault lasts until an operator clears it; a transient condition, such
//! as overheating, keeps new jobs away while it lasts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1;
use tokio::sync::Notify;

use super::facts::{DRIVER_ASKS, DRIVER_HANGS, NO_FABRIC, NVLINK_DOWN, REMAP_PENDING, SLOWED};
use crate::discovery::telemetry::{Load, Reading, Vitals};
use crate::discovery::xid::{self, Diagnosis, Remedy};
use crate::discovery::{BackendError, Fault, GpuBackend, HealthEvent};

/// Default interval between GPU samples.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Consecutive samples needed to enter and to leave the throttled state. Leaving takes longer, because a GPU cools down
/// as soon as its job ends.
const THROTTLED_SAMPLES: u32 = 6;
const RECOVERY_SAMPLES: u32 = 60;
/// Samples after a driver event in which new memory errors count as already reported.
const XID_DEDUP_SAMPLES: u32 = 2;

/// Clones share the state.
#[derive(Clone, Default)]
pub struct GpuMonitor {
    state: Arc<Mutex<State>>,
    /// When the last recheck began. Locked during every poll, so that readings are applied in order.
    polling: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

#[derive(Default)]
struct State {
    /// By UUID.
    gpus: BTreeMap<String, GpuCondition>,
    /// Load samples with their GPU's UUID, not yet taken.
    loads: Vec<(String, Load)>,
    faults: Vec<HealthEvent>,
    hangs: Option<String>,
    has_polled: bool,
}

#[derive(Default)]
struct GpuCondition {
    vitals: Vitals,
    /// The last count that the driver reported. Old errors would look new if a failed call counted as 0.
    memory_errors: Option<u64>,
    most_nvlinks: u32,
    slow: u32,
    calm: u32,
    is_slow: bool,
    dedup_samples_left: u32,
    /// The last poll returned a reading.
    is_read: bool,
    /// The first and last sample of the current idle period.
    idle: Option<(Instant, Instant)>,
}

impl GpuMonitor {
    /// Polls for the life of the agent, and notifies `changed` after each poll.
    pub async fn watch(self, backend: Arc<dyn GpuBackend>, every: Duration, changed: Arc<Notify>) {
        loop {
            tokio::time::sleep(every).await;
            let _polling = self.polling.lock().await;
            let looking = Arc::clone(&backend);
            let Ok(read) = tokio::task::spawn_blocking(move || looking.vitals()).await else { return };
            self.observe(read);
            changed.notify_one();
        }
    }

    /// Polls for faults now. Callers that wait together share one poll.
    pub async fn recheck(&self, backend: Arc<dyn GpuBackend>) {
        let requested = Instant::now();
        let mut began = self.polling.lock().await;
        if began.is_some_and(|began| began > requested) {
            return;
        }
        *began = Some(Instant::now());
        if let Ok(read) = tokio::task::spawn_blocking(move || backend.vitals()).await {
            self.record(read, false);
        }
    }

    pub fn observe(&self, read: Result<Vec<Reading>, BackendError>) {
        self.record(read, true);
    }

    /// Only periodic samples count towards averages and durations.
    fn record(&self, read: Result<Vec<Reading>, BackendError>, is_periodic: bool) {
        let mut state = self.lock();
        let State { gpus, loads, faults, hangs, has_polled } = &mut *state;
        let is_first_poll = !std::mem::replace(has_polled, true);
        *hangs = read.as_ref().err().map(ToString::to_string);
        gpus.values_mut().for_each(|known| known.is_read = false);
        let now = Instant::now();
        for Reading { gpu_uuid, slot, vitals } in read.unwrap_or_default() {
            let known = gpus.entry(gpu_uuid.clone()).or_default();
            if vitals.unreadable {
                // Keep the counters, or old errors would look new when the GPU returns.
                (known.vitals.unreadable, known.idle) = (true, None);
                continue;
            }
            known.is_read = true;
            known.idle = (vitals.load.busy_pct == Some(0)).then(|| (known.idle.map_or(now, |(first, _)| first), now));
            // The agent discounts its first poll. A GPU that responds only later may have old errors too.
            let is_late = known.memory_errors.is_none() && !is_first_poll;
            let found = known.see(vitals, !is_late && !gpu_uuid.starts_with("MIG-"));
            if is_periodic {
                loads.push((gpu_uuid.clone(), vitals.load));
                known.count_sample();
            }
            faults.extend(found.into_iter().map(|judgement| HealthEvent {
                gpu_uuid: gpu_uuid.clone(),
                slot,
                what: Fault::Memory,
                judgement,
            }));
        }
    }

    /// Records that the driver has just reported a memory error that drains this GPU.
    pub fn record_driver_error(&self, gpu: &str) {
        if let Some(known) = self.lock().gpus.get_mut(gpu) {
            known.dedup_samples_left = XID_DEDUP_SAMPLES;
        }
    }

    /// Takes the faults that were found since the last call.
    pub fn take_faults(&self) -> Vec<HealthEvent> {
        std::mem::take(&mut self.lock().faults)
    }

    /// Takes the load samples since the last call.
    pub fn take_loads(&self) -> Vec<(String, Load)> {
        std::mem::take(&mut self.lock().loads)
    }

    /// The latest load samples of these GPUs, for the leader.
    pub fn last_loads(&self, gpus: &[v1::GpuFacts]) -> Vec<v1::GpuLoad> {
        let state = self.lock();
        let load_of = |(slot, gpu): (u32, &v1::GpuFacts)| {
            let GpuCondition { vitals, idle, .. } = state.gpus.get(&gpu.uuid).filter(|known| known.is_read)?;
            Some(v1::GpuLoad {
                slot,
                busy_pct: vitals.load.busy_pct,
                idle_ms: idle.map(|(first, last)| last.duration_since(first).as_millis() as u64),
                used_mib: vitals.load.used_mib,
                power_mw: vitals.power_mw,
                celsius: vitals.celsius,
            })
        };
        (0..).zip(gpus).filter_map(load_of).collect()
    }

    pub fn power_mw(&self, gpu: &str) -> Option<u32> {
        self.lock().gpus.get(gpu)?.vitals.power_mw
    }

    /// Whether this GPU has a condition that can crash a job. Throttling is none.
    pub fn is_broken(&self, gpu: &str) -> bool {
        let state = self.lock();
        state.hangs.is_some() || state.gpus.get(gpu).is_some_and(GpuCondition::is_broken)
    }

    /// Why this GPU gets no new job for now.
    pub fn unavailable_reason(&self, gpu: &str) -> Option<String> {
        let state = self.lock();
        let hangs =
            state.hangs.as_ref().map(|hangs| format!("{DRIVER_HANGS}: {hangs}; if this persists, reboot the node"));
        hangs.or_else(|| state.gpus.get(gpu)?.why(gpu))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GpuCondition {
    /// Records a sample, and returns the faults that are new in it. `names_job`: new memory errors affect its job.
    fn see(&mut self, now: Vitals, names_job: bool) -> Vec<Diagnosis> {
        let mut faults = Vec::new();
        if now.memory_errors.unwrap_or(0) > self.memory_errors.unwrap_or(0) && self.dedup_samples_left == 0 {
            faults.push(if names_job { xid::MEMORY } else { xid::UNATTRIBUTED_MEMORY });
        }
        self.memory_errors = now.memory_errors.or(self.memory_errors);
        if now.remap_failed && !self.vitals.remap_failed {
            faults.push(xid::REMAP_FAILED);
        }
        self.most_nvlinks = self.most_nvlinks.max(now.nvlinks.unwrap_or(0)).max(now.expected_nvlinks);
        self.vitals = now;
        faults
    }

    fn count_sample(&mut self) {
        self.dedup_samples_left = self.dedup_samples_left.saturating_sub(1);
        (self.slow, self.calm) = match self.vitals.too_hot || self.vitals.power_brake {
            true => (self.slow.saturating_add(1), 0),
            false => (0, self.calm.saturating_add(1)),
        };
        self.is_slow = self.slow >= THROTTLED_SAMPLES || self.is_slow && self.calm < RECOVERY_SAMPLES;
    }

    fn nvlinks_down(&self) -> u32 {
        self.vitals.nvlinks.map_or(0, |up| self.most_nvlinks.saturating_sub(up))
    }

    fn is_broken(&self) -> bool {
        let now = &self.vitals;
        now.unreadable
            || now.off_fabric
            || now.has_new_manager
            || now.asks.is_some()
            || self.nvlinks_down() > 0
            || now.remap_pending
    }

    fn why(&self, gpu: &str) -> Option<String> {
        let (now, reset) = (&self.vitals, Remedy::Reset.instruction(gpu));
        let down = self.nvlinks_down();
        if now.unreadable {
            return Some(format!("{DRIVER_HANGS}: the driver cannot read this GPU; if this persists, reboot the node"));
        }
        if now.off_fabric {
            let then = "check nvidia-fabricmanager";
            return Some(format!("{NO_FABRIC}: it is not in the NVLink fabric; {then}"));
        }
        if now.has_new_manager {
            return Some(format!("{NO_FABRIC}: the fabric manager was restarted; reset all GPUs, or reboot the node"));
        }
        if let Some(step) = now.asks {
            return Some(format!("{DRIVER_ASKS}: the driver requests a recovery action; {}", step.instruction(gpu)));
        }
        if down > 0 {
            return Some(format!("{NVLINK_DOWN}: {down} of its {} NVLinks are down; {reset}", self.most_nvlinks));
        }
        if now.remap_pending {
            return Some(format!("{REMAP_PENDING}: faulty memory will be remapped at the next reset; {reset}"));
        }
        let why = if now.power_brake { "the power supply of the machine" } else { "heat" };
        self.is_slow
            .then(|| format!("{SLOWED}: {why} throttles it to half speed or less; check the node's cooling and power"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: &str = "GPU-a";

    fn see(conditions: &GpuMonitor, vitals: Vitals) -> Vec<&'static str> {
        conditions.observe(Ok(vec![Reading { gpu_uuid: GPU.into(), slot: 3, vitals }]));
        conditions.take_faults().into_iter().map(|fault| fault.judgement.meaning).collect()
    }

    fn why(conditions: &GpuMonitor) -> String {
        let why = conditions.unavailable_reason(GPU).unwrap_or_default();
        why.split(':').next().unwrap_or_default().to_owned()
    }

    #[test]
    fn each_new_memory_error_is_reported_as_a_fault_once() {
        let conditions = GpuMonitor::default();
        let errors = |count| Vitals { memory_errors: Some(count), ..Vitals::default() };
        assert_eq!(see(&conditions, errors(1)), [xid::MEMORY.meaning], "it came before this agent");
        see(&conditions, Vitals { unreadable: true, ..Vitals::default() });
        see(&conditions, Vitals::default());
        assert!(see(&conditions, errors(1)).is_empty() && conditions.unavailable_reason(GPU).is_none());
        conditions.record_driver_error(GPU);
        assert!(see(&conditions, errors(2)).is_empty(), "its XID was told");
        see(&conditions, errors(2));
        assert_eq!(see(&conditions, errors(3)), [xid::MEMORY.meaning]);
        assert!(see(&conditions, errors(0)).is_empty(), "it was reset");
        let worn = Vitals { remap_failed: true, ..Vitals::default() };
        assert_eq!(see(&conditions, worn), [xid::REMAP_FAILED.meaning]);
        assert!(see(&conditions, worn).is_empty());
    }

    #[test]
    fn memory_errors_seen_after_a_driver_hang_are_not_attributed_to_a_job() {
        let conditions = GpuMonitor::default();
        conditions.observe(Err(BackendError::Unresponsive { call: "inventory", seconds: 5 }));
        for (count, expected) in [(1, xid::UNATTRIBUTED_MEMORY), (2, xid::MEMORY)] {
            let vitals = Vitals { memory_errors: Some(count), ..Vitals::default() };
            conditions.observe(Ok(vec![Reading { gpu_uuid: GPU.into(), slot: 3, vitals }]));
            assert_eq!(conditions.take_faults()[0].judgement, expected);
        }
    }

    #[test]
    fn a_transient_condition_blocks_new_jobs_until_it_clears() {
        let conditions = GpuMonitor::default();
        let sound = Vitals { nvlinks: Some(18), ..Vitals::default() };
        for (vitals, word) in [
            (sound, ""),
            (Vitals { nvlinks: Some(16), ..sound }, NVLINK_DOWN),
            (Vitals { nvlinks: None, ..sound }, ""),
            (Vitals { unreadable: true, ..sound }, DRIVER_HANGS),
            (Vitals { remap_pending: true, ..sound }, REMAP_PENDING),
            (Vitals { off_fabric: true, nvlinks: Some(0), ..sound }, NO_FABRIC),
            (Vitals { asks: Some(Remedy::Reboot), ..sound }, DRIVER_ASKS),
            (sound, ""),
        ] {
            assert!(see(&conditions, vitals).is_empty());
            assert_eq!(why(&conditions), word);
            assert_eq!(conditions.is_broken(GPU), !word.is_empty());
        }
        conditions.observe(Err(BackendError::Unresponsive { call: "inventory", seconds: 30 }));
        assert_eq!(why(&conditions), DRIVER_HANGS);
        conditions.observe(Ok(Vec::new()));
        assert_eq!(why(&conditions), "");
    }

    #[test]
    fn only_sustained_overheating_makes_a_gpu_unavailable() {
        let conditions = GpuMonitor::default();
        let looks = |too_hot, count: u32| {
            (0..count).for_each(|_| drop(see(&conditions, Vitals { too_hot, ..Vitals::default() })));
            why(&conditions)
        };
        assert_eq!((looks(true, THROTTLED_SAMPLES - 1).as_str(), looks(false, 1).as_str()), ("", ""));
        assert_eq!(looks(true, THROTTLED_SAMPLES), SLOWED);
        assert_eq!(looks(false, RECOVERY_SAMPLES - 1), SLOWED, "without a job it is cool");
        assert_eq!(looks(false, 1), "");
    }

    #[test]
    fn gpu_idle_time_counts_from_the_first_consecutive_idle_sample() {
        let conditions = GpuMonitor::default();
        let gpus = ["GPU-other", "GPU-a"].map(|uuid| v1::GpuFacts { uuid: uuid.into(), ..Default::default() });
        let load_of = |busy_pct| {
            see(&conditions, Vitals { load: Load { busy_pct, used_mib: 0 }, ..Vitals::default() });
            conditions.last_loads(&gpus).iter().map(|load| (load.slot, load.idle_ms)).collect::<Vec<_>>()
        };
        assert_eq!(load_of(Some(0)), [(1, Some(0))]);
        std::thread::sleep(Duration::from_millis(2));
        assert!(load_of(Some(0))[0].1 >= Some(2));
        assert_eq!([load_of(Some(1)), load_of(Some(0)), load_of(None)], [[(1, None)], [(1, Some(0))], [(1, None)]]);
        conditions.observe(Ok(Vec::new()));
        assert_eq!(conditions.last_loads(&gpus), [], "an old reading is not told");
    }
}
