//! Live resource usage of running attempts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::{MeasureReply, MeasuredGpu, MeasuredRank};

use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::gpu_history::GpuRecorder;
use crate::agent::health::gpu_monitor::POLL_INTERVAL;
use crate::clock::boot_ms;
use crate::discovery::telemetry::Load;
use crate::ipc::control_page::{ControlPage, Phase};
use crate::ipc::record::{CONTROL, ExitRecord, Outcome};
use crate::sys::processes::ProcessTable;

/// Process scans take at most 1/N of the time, however often clients ask.
const DUTY_CYCLE_DIVISOR: u32 = 20;

/// Clones share the state.
#[derive(Clone)]
pub struct UsageMeter {
    pub history: GpuRecorder,
    attempts: Attempts,
    /// The attempts that run, by token, with their GPUs that were seen, by UUID. Never held while a file is read.
    running: Arc<Mutex<BTreeMap<u64, BTreeMap<String, Gpu>>>>,
    ranks: Arc<Mutex<BTreeMap<u64, Ranks>>>,
}

struct Gpu {
    last: Load,
    at: Instant,
    looks: u64,
    busy_sum: u64,
    peak_mib: u64,
    power_mw: Option<u32>,
}

/// The latest sample of an attempt's ranks.
#[derive(Default)]
struct Ranks {
    each: BTreeMap<u32, MeasuredRank>,
    /// Until then callers get these figures.
    good_until: Option<Instant>,
    /// The time of the last periodic sample, and the CPU time of all ranks by then.
    plotted: Option<(Instant, u64)>,
}

impl UsageMeter {
    pub fn new(attempts: Attempts) -> Self {
        Self { history: GpuRecorder::new(attempts.clone()), attempts, running: Arc::default(), ranks: Arc::default() }
    }

    /// Records which attempts run on which GPUs, and the GPU samples since the last call.
    pub fn observe<'a>(&self, parts: impl Iterator<Item = (u64, &'a [String], Option<u64>)>, loads: &[(String, Load)]) {
        let mut running = lock(&self.running);
        let mut before = std::mem::take(&mut *running);
        let at = Instant::now();
        for (token, own, share_mib) in parts {
            let mut gpus = before.remove(&token).unwrap_or_default();
            let has_reading = |load: &Load| load.busy_pct.is_some() || load.used_mib > 0;
            for (uuid, load) in loads.iter().filter(|(uuid, load)| own.contains(uuid) && has_reading(load)) {
                let load = &load.of_share(share_mib);
                let gpu = gpus.entry(uuid.clone()).or_insert(Gpu {
                    last: *load,
                    at,
                    looks: 0,
                    busy_sum: 0,
                    peak_mib: 0,
                    power_mw: None,
                });
                (gpu.last, gpu.at, gpu.peak_mib) = (*load, at, gpu.peak_mib.max(load.used_mib));
                gpu.looks += u64::from(load.busy_pct.is_some());
                gpu.busy_sum += u64::from(load.busy_pct.unwrap_or(0));
            }
            running.insert(token, gpus);
        }
    }

    /// Records the latest power draw of the GPUs in use, which `read` looks up by UUID.
    pub fn observe_power(&self, read: impl Fn(&str) -> Option<u32>) {
        lock(&self.running).values_mut().flatten().for_each(|(uuid, gpu)| gpu.power_mw = read(uuid));
    }

    /// Samples the processes of all attempts periodically, to track their peaks.
    pub async fn watch(self) {
        let mut took = Duration::ZERO;
        loop {
            tokio::time::sleep(POLL_INTERVAL.max(took * DUTY_CYCLE_DIVISOR)).await;
            let (meter, began) = (self.clone(), Instant::now());
            if tokio::task::spawn_blocking(move || meter.look_at_all()).await.is_err() {
                return;
            }
            took = began.elapsed().min(POLL_INTERVAL);
        }
    }

    fn look_at_all(&self) {
        let tokens: Vec<u64> = lock(&self.running).keys().copied().collect();
        lock(&self.ranks).retain(|token, _| tokens.contains(token));
        if tokens.is_empty() {
            return;
        }
        let processes = ProcessTable::now();
        for token in tokens {
            let mut all = lock(&self.ranks);
            let known = all.entry(token).or_default();
            self.look(token, &processes, known);
            self.plot(token, known);
        }
    }

    /// Adds the load since the last call to the attempt's history.
    fn plot(&self, token: u64, known: &mut Ranks) {
        let cpu_ms: u64 = known.each.values().map(|rank| rank.cpu_ms).sum();
        let Some((before, cpu_ms_before)) = known.plotted.replace((Instant::now(), cpu_ms)) else { return };
        let busy_pct = u128::from(cpu_ms.saturating_sub(cpu_ms_before)) * 100 / before.elapsed().as_millis().max(1);
        let used_mib = known.each.values().map(|rank| rank.mem_mib).sum();
        self.history.record_host(token, Load { busy_pct: u32::try_from(busy_pct).ok(), used_mib });
    }

    fn look(&self, token: u64, processes: &ProcessTable, known: &mut Ranks) {
        let Ok(kept) = self.attempts.read_record(token) else { return };
        for rank in kept.live.first_rank..kept.live.first_rank + kept.live.ranks {
            let dir = self.attempts.rank_dir(token, rank);
            let mib = |bytes: u64| bytes.div_ceil(1 << 20);
            let (mem_mib, peak_mib, cpu_ms) = match ExitRecord::read(&dir) {
                Ok(Some(ExitRecord { outcome: Outcome::Exited { used, .. }, .. })) => (0, used.peak_mib, used.cpu_ms),
                _ => match processes.sample_rank(&dir) {
                    Some(now) => (mib(now.bytes), mib(now.peak_bytes), now.cpu_ms),
                    None => continue,
                },
            };
            let seen = known.each.entry(rank).or_default();
            let (peak_mem_mib, cpu_ms) = (seen.peak_mem_mib.max(peak_mib), seen.cpu_ms.max(cpu_ms));
            let page = ControlPage::open(&dir.join(CONTROL)).ok().filter(|page| page.phase() == Phase::Started);
            let silent_ms = page.and_then(|page| page.activity()).map(|activity| boot_ms().saturating_sub(activity.at));
            *seen = MeasuredRank { rank, mem_mib, peak_mem_mib, cpu_ms, silent_ms };
        }
    }

    /// What the attempt uses now. Blocks while it reads files.
    pub fn measure(&self, token: u64) -> MeasureReply {
        let mut all = lock(&self.ranks);
        let (known, began) = (all.entry(token).or_default(), Instant::now());
        if known.good_until.is_none_or(|until| until <= began) {
            self.look(token, &ProcessTable::now(), known);
            known.good_until = Some(began + (began.elapsed() * DUTY_CYCLE_DIVISOR).min(POLL_INTERVAL));
        }
        let ranks = known.each.values().copied().collect();
        drop(all);
        let to_proto = |(uuid, gpu): (&String, &Gpu)| MeasuredGpu {
            uuid: uuid.clone(),
            busy_pct: gpu.last.busy_pct,
            mean_busy_pct: gpu.busy_sum.checked_div(gpu.looks).and_then(|mean| u32::try_from(mean).ok()),
            mem_mib: gpu.last.used_mib,
            peak_mem_mib: gpu.peak_mib,
            power_mw: gpu.power_mw,
            seen_ms_ago: gpu.at.elapsed().as_millis() as u64,
        };
        let gpus = lock(&self.running).get(&token).into_iter().flatten().map(to_proto).collect();
        MeasureReply { ranks, gpus, ..Default::default() }
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
