//! Compares the ranks of an attempt. In a hang most wait in the same collective, and the cause is the one that does not.

use std::collections::BTreeMap;

use api_model::view::{Diagnosis, RankStatus, spelled};
use proto::v1;

use super::failure::describe_exit;
use super::{Evidence, output, process_name};

/// Ranks that make progress differ all the time, so their positions are compared only after this much silence.
const MIN_SILENCE_MS: u64 = 10_000;

struct Metric {
    name: &'static str,
    unit: &'static str,
    /// An outlier differs from the median by this much, and by a factor of two.
    min_difference: u64,
    read: fn(&v1::MeasuredGpu) -> Option<u64>,
}

const LOAD: Metric = Metric { name: "load", unit: "%", min_difference: 50, read: |gpu| gpu.busy_pct.map(u64::from) };
const POWER: Metric =
    Metric { name: "power", unit: " W", min_difference: 50, read: |gpu| gpu.power_mw.map(|mw| u64::from(mw) / 1_000) };
const MEMORY: Metric = Metric { name: "memory", unit: " MiB", min_difference: 2_048, read: |gpu| Some(gpu.mem_mib) };

pub(super) struct Outlier<'a> {
    pub rank: &'a Evidence,
    pub worker: Option<u32>,
    difference: String,
}

impl<'a> Outlier<'a> {
    fn new(rank: &'a Evidence, difference: String) -> Self {
        Self { rank, worker: None, difference }
    }

    pub(super) fn summary(&self) -> String {
        format!("{} differs: {}", process_name(self.rank, self.worker), self.difference)
    }
}

/// The value that more than half have.
fn majority<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts = BTreeMap::new();
    values.for_each(|value| *counts.entry(value).or_insert(0) += 1);
    let total: usize = counts.values().sum();
    counts.into_iter().find(|(_, count)| 2 * count > total).map(|(value, _)| value)
}

fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

fn seconds(ms: u64) -> String {
    spelled(ms / 1_000 * 1_000)
}

fn exited(ranks: &[Evidence]) -> impl Iterator<Item = Outlier<'_>> {
    ranks
        .iter()
        .filter_map(|rank| Some(Outlier::new(rank, describe_exit(rank.report.exit.filter(|_| !rank.report.stopped)?))))
}

/// The ranks that stand out in a silent job, the strongest evidence first.
pub(super) fn hung(ranks: &[Evidence]) -> Vec<Outlier<'_>> {
    let mut found: Vec<_> = exited(ranks).collect();
    let ranks = || ranks.iter().filter(|rank| !rank.is_placeholder);

    let waits = || ranks().flat_map(|rank| rank.report.waits.iter().map(move |wait| (rank, wait)));
    let usual = majority(waits().map(|(_, wait)| &wait.state));
    for (rank, wait) in waits() {
        let difference = match usual {
            Some(usual) if *usual != wait.state => format!("{}, while most are {usual}", wait.state),
            None if wait.state == "stopped" => wait.state.clone(),
            _ => continue,
        };
        found.push(Outlier { rank, worker: wait.worker, difference });
    }

    let outputs: Vec<_> = ranks().map(|rank| (rank, output::parse(&rank.report.lines))).collect();
    for (rank, output) in &outputs {
        for (label, error) in output.errors.iter().filter(|(_, error)| !error.is_secondary() && !error.has_continued())
        {
            let difference = format!("silent since {}", error.quote.last().map_or("an error", String::as_str));
            found.push(Outlier { rank, worker: label.filter(|label| *label != rank.rank), difference });
        }
    }
    // A rank is behind if the others have printed its last line too, and then gone on.
    if let Some(usual) = majority(outputs.iter().filter_map(|(_, output)| output.last_lines.last()))
        && let Some((_, ahead)) = outputs.iter().find(|(_, output)| output.last_lines.last() == Some(usual))
    {
        let is_behind = |line: &String| line != usual && ahead.last_lines.contains(line);
        let behind = outputs.iter().filter(|(_, output)| output.last_lines.last().is_some_and(is_behind));
        found.extend(behind.map(|(rank, _)| Outlier::new(rank, format!("has not reached {usual:?}"))));
    }
    found
}

fn by_gpu<'a>(ranks: &'a [Evidence], metric: &Metric) -> Vec<Outlier<'a>> {
    let Metric { name, unit, min_difference, read } = *metric;
    let Some(usual) = median(ranks.iter().flat_map(|rank| &rank.gpus).filter_map(read)) else { return Vec::new() };
    let differs = |value: &u64| value.abs_diff(usual) >= min_difference.max(usual.min(*value));
    let outliers = ranks.iter().filter_map(|rank| {
        let value = rank.gpus.iter().filter_map(read).find(differs)?;
        Some(Outlier::new(rank, format!("GPU {name} {value}{unit}, while the median is {usual}{unit}")))
    });
    outliers.collect()
}

/// Ranks that fell silent long before most others.
fn by_silence(ranks: &[Evidence]) -> impl Iterator<Item = Outlier<'_>> {
    let usual = median(ranks.iter().filter_map(|rank| rank.silent_ms)).unwrap_or_default();
    ranks.iter().filter(|rank| !rank.is_placeholder).filter_map(move |rank| {
        let ms = rank.silent_ms.filter(|ms| ms.saturating_sub(usual) >= usual.max(MIN_SILENCE_MS))?;
        Some(Outlier::new(rank, format!("silent for {}, while the median is {}", seconds(ms), seconds(usual))))
    })
}

fn status(rank: &Evidence, outliers: &[Outlier]) -> RankStatus {
    let mean = |metric: Metric| {
        let values = || rank.gpus.iter().filter_map(metric.read);
        values().sum::<u64>().checked_div(values().count() as u64)
    };
    let state = match rank.report.exit {
        Some(_) => "EXITED",
        None if rank.unavailable.is_some() => "UNKNOWN",
        None => "RUNNING",
    };
    let differs = outliers.iter().filter(|outlier| outlier.rank.rank == rank.rank).map(|outlier| {
        outlier.worker.map(|worker| format!("worker {worker}: ")).unwrap_or_default() + &outlier.difference
    });
    RankStatus {
        rank: rank.rank,
        node: rank.node.clone(),
        state: state.into(),
        silent_ms: rank.silent_ms,
        last_line: output::parse(&rank.report.lines).last_lines.pop(),
        mem_mib: rank.mem_mib,
        gpu_busy_pct: mean(LOAD),
        gpu_mem_mib: mean(MEMORY),
        power_watts: mean(POWER),
        differs: differs.collect(),
    }
}

/// The diagnosis of a running attempt.
pub(super) fn compare(ranks: &[Evidence]) -> Diagnosis {
    let silence = ranks.iter().filter_map(|rank| rank.silent_ms).min().filter(|ms| *ms >= MIN_SILENCE_MS);
    let mut outliers = if silence.is_some() { hung(ranks) } else { exited(ranks).collect() };
    outliers.extend([LOAD, POWER, MEMORY].iter().flat_map(|metric| by_gpu(ranks, metric)));
    outliers.extend(by_silence(ranks));
    let first = outliers.first();
    let finding = match first {
        Some(outlier) => outlier.summary(),
        None if ranks.iter().any(|rank| rank.unavailable.is_some()) => "the state of some ranks is unknown".into(),
        None if ranks.len() == 1 => "its only rank is running".into(),
        None => "no rank differs from the others".into(),
    };
    Diagnosis {
        summary: silence.map(|ms| format!("no output for {}; ", seconds(ms))).unwrap_or_default() + &finding,
        rank: first.map(|outlier| outlier.rank.rank),
        worker: first.and_then(|outlier| outlier.worker),
        ranks: ranks.iter().map(|rank| status(rank, &outliers)).collect(),
        ..Default::default()
    }
}
