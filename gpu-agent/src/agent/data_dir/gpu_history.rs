//! Load and memory over time for each GPU of an attempt and for its processes, stored with its output.
//!
//! A series always covers the whole attempt. When it is full, adjacent points are merged and the interval doubles.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::v1;
use serde::{Deserialize, Serialize};

use super::attempts::Attempts;
use crate::agent::health::gpu_monitor::POLL_INTERVAL;
use crate::clock::boot_ms;
use crate::discovery::telemetry::Load;

/// Maximum length of a series.
const MAX_POINTS: u64 = 360;
/// An agent restart loses at most this much history.
const FLUSH_INTERVAL: Duration = Duration::from_secs(60);
/// Bounds memory while the disk hangs.
const MAX_BUFFERED_SAMPLES: usize = 16_384;

/// Buffers samples and periodically merges them into the attempts' files. Clones share the buffer.
#[derive(Clone)]
pub struct GpuRecorder {
    attempts: Attempts,
    /// Never locked during I/O, because the event loop appends to it.
    buffer: Arc<Mutex<Vec<Sample>>>,
    /// Held during a flush, so that readers see each sample exactly once.
    flushing: Arc<Mutex<()>>,
}

struct Sample {
    token: u64,
    boot_ms: u64,
    /// Position among the attempt's GPUs on this node, which are in rank order. `None` for its processes, whose load is 100
    /// for each core.
    index: Option<usize>,
    slot: u32,
    total_mib: u32,
    load: Load,
}

/// The stored series of one attempt.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct History {
    /// Time of the first sample. No attempt outlives a boot.
    start_boot_ms: Option<u64>,
    interval_ms: u64,
    /// By [`Sample::index`].
    gpus: BTreeMap<usize, Series>,
    #[serde(default)]
    host: Series,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Series {
    slot: u32,
    total_mib: u32,
    points: Vec<Point>,
}

/// The sum of the load samples, their count, and the peak memory in MiB. A tuple keeps the file small.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Point(u64, u64, Option<u64>);

impl Point {
    fn new(load: Load) -> Self {
        Self(load.busy_pct.unwrap_or(0).into(), load.busy_pct.is_some().into(), Some(load.used_mib))
    }

    fn merge(self, other: &Self) -> Self {
        Self(self.0.saturating_add(other.0), self.1.saturating_add(other.1), self.2.max(other.2))
    }

    fn to_proto(self) -> v1::GpuPoint {
        let Self(sum, count, mem_mib) = self;
        v1::GpuPoint { busy_pct: sum.checked_div(count).map(|mean| mean as u32), mem_mib }
    }
}

impl History {
    fn add(&mut self, sample: &Sample) {
        let elapsed_ms = sample.boot_ms.saturating_sub(*self.start_boot_ms.get_or_insert(sample.boot_ms));
        self.interval_ms = self.interval_ms.max(POLL_INTERVAL.as_millis() as u64);
        while elapsed_ms / self.interval_ms >= MAX_POINTS {
            self.interval_ms *= 2;
            for Series { points, .. } in self.gpus.values_mut().chain([&mut self.host]) {
                *points = points.chunks(2).map(|pair| pair.iter().fold(Point::default(), Point::merge)).collect();
            }
        }
        let at = (elapsed_ms / self.interval_ms) as usize;
        let series = sample.index.map_or(&mut self.host, |index| self.gpus.entry(index).or_default());
        (series.slot, series.total_mib) = (sample.slot, sample.total_mib);
        // Polls are slightly more than an interval apart, so a single skipped point is not a gap.
        if at == series.points.len() + 1 {
            series.points.push(Point::new(sample.load));
        }
        series.points.resize(series.points.len().max(at + 1), Point::default());
        series.points[at] = Point::new(sample.load).merge(&series.points[at]);
    }
}

impl GpuRecorder {
    pub fn new(attempts: Attempts) -> Self {
        Self { attempts, buffer: Arc::default(), flushing: Arc::default() }
    }

    /// Buffers the `loads` of the GPUs of `running` attempts. `gpus` are the node's, by slot.
    pub fn record<'a>(
        &self,
        running: impl Iterator<Item = (u64, &'a [String], Option<u64>)>,
        gpus: &[v1::GpuFacts],
        loads: &[(String, Load)],
    ) {
        let (mut buffer, boot_ms) = (lock(&self.buffer), boot_ms());
        for (token, held, share_mib) in running {
            let reported = loads.iter().filter(|(_, load)| *load != Load::default());
            buffer.extend(reported.filter_map(|(uuid, load)| {
                let index = Some(held.iter().position(|held| held == uuid)?);
                let (slot, gpu) = (0..).zip(gpus).find(|(_, gpu)| gpu.uuid == *uuid)?;
                Some(Sample { token, boot_ms, index, slot, total_mib: gpu.mem_mib, load: load.of_share(share_mib) })
            }));
        }
        buffer.truncate(MAX_BUFFERED_SAMPLES);
    }

    /// Buffers the load and memory of an attempt's processes.
    pub fn record_host(&self, token: u64, load: Load) {
        let mut buffer = lock(&self.buffer);
        buffer.push(Sample { token, boot_ms: boot_ms(), index: None, slot: 0, total_mib: 0, load });
        buffer.truncate(MAX_BUFFERED_SAMPLES);
    }

    /// Flushes periodically for the life of the agent.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            let recorder = self.clone();
            if tokio::task::spawn_blocking(move || recorder.flush()).await.is_err() {
                return;
            }
        }
    }

    fn flush(&self) {
        let _flushing = lock(&self.flushing);
        let mut samples = std::mem::take(&mut *lock(&self.buffer));
        samples.sort_by_key(|sample| sample.token);
        for samples in samples.chunk_by(|one, next| one.token == next.token) {
            let token = samples[0].token;
            let saved = self.attempts.read_gpu_history(token).and_then(|stored| {
                let mut history = stored.unwrap_or_default();
                samples.iter().for_each(|sample| history.add(sample));
                self.attempts.write_gpu_history(token, &history)
            });
            if let Err(error) = saved {
                tracing::debug!(token, %error, "failed to save the GPU history");
            }
        }
    }

    /// The history of a running or ended attempt. Blocks on file I/O.
    pub fn read(&self, token: u64) -> std::io::Result<v1::GpuHistory> {
        let _flushing = lock(&self.flushing);
        let part = self.attempts.read_record(token)?.live;
        let mut history = self.attempts.read_gpu_history(token)?.unwrap_or_default();
        lock(&self.buffer).iter().filter(|sample| sample.token == token).for_each(|sample| history.add(sample));
        let gpus = history.gpus.into_iter().map(|(index, series)| v1::GpuSeries {
            slot: series.slot,
            rank: part.first_rank + (index * part.ranks as usize / part.gpus.len().max(1)) as u32,
            total_mib: series.total_mib,
            points: series.points.into_iter().map(Point::to_proto).collect(),
        });
        let host = history.host.points.into_iter().map(Point::to_proto).collect();
        Ok(v1::GpuHistory { interval_ms: history.interval_ms, gpus: gpus.collect(), host })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::super::attempts::AttemptRecord;
    use super::*;
    use crate::ipc::record::Containment;

    #[test]
    fn a_day_of_samples_is_downsampled_keeping_means_peaks_and_gaps() {
        let mut history = History::default();
        for poll in (0..8_640).filter(|poll| !(3_200..3_264).contains(poll)) {
            let load = Load { busy_pct: Some(poll % 2 * 100), used_mib: if poll == 33 { 80_000 } else { 40_000 } };
            let boot_ms = 777 + u64::from(poll) * 10_000;
            history.add(&Sample { token: 1, boot_ms, index: Some(0), slot: 0, total_mib: 81_920, load });
        }
        let point = |mib| v1::GpuPoint { busy_pct: Some(50), mem_mib: Some(mib) };
        let mut expected = vec![point(40_000); 270];
        expected[1] = point(80_000);
        expected[100..102].fill(v1::GpuPoint::default());
        assert_eq!(history.gpus[&0].points.iter().map(|point| point.to_proto()).collect::<Vec<_>>(), expected);
        assert_eq!(history.interval_ms, 320_000);
        assert!(serde_json::to_vec(&history).unwrap().len() < 5_000);
    }

    #[test]
    fn history_survives_a_restart_and_packing() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let lease = v1::DesiredLease { gpu_uuids: vec!["b".into()], ..Default::default() };
        attempts.make(7, &AttemptRecord::new(&lease, 0, true, "boot", Containment::Weak), None).unwrap();
        let gpus = ["a", "b"].map(|uuid| v1::GpuFacts { uuid: uuid.into(), ..Default::default() });
        let peaks = |recorder: &GpuRecorder| -> Vec<_> {
            let peak = |gpu: &v1::GpuSeries| (gpu.slot, gpu.points.iter().filter_map(|point| point.mem_mib).max());
            recorder.read(7).unwrap().gpus.iter().map(peak).collect()
        };
        // A power cut can leave the file empty.
        std::fs::write(attempts.dir(7).join("gpu-history"), "").unwrap();
        for used_mib in [900, 300] {
            let recorder = GpuRecorder::new(attempts.clone());
            let loads = ["a", "b"].map(|uuid| (uuid.to_owned(), Load { busy_pct: None, used_mib }));
            recorder.record([(7, &lease.gpu_uuids[..], None)].into_iter(), &gpus, &loads);
            assert_eq!(peaks(&recorder), [(1, Some(900))]);
            recorder.flush();
        }
        attempts.pack(7).unwrap();
        assert!(attempts.is_packed(7));
        assert_eq!(peaks(&GpuRecorder::new(attempts)), [(1, Some(900))]);
    }
}
