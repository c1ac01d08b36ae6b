//! Compares the ranks of an attempt. In a hang most wait in the same collective, and the cause is the one that does not.

use std::collections::BTreeMap;

use crate::{Evidence, Gpu, steps};

/// Ranks that make progress differ all the time, so their positions are compared only after this much silence.
const MIN_SILENCE_MS: u64 = 10_000;

struct Metric {
    name: &'static str,
    unit: &'static str,
    /// An outlier differs from the median by this much, and by a factor of two.
    min_difference: u64,
    read: fn(&Gpu) -> Option<u64>,
}

const LOAD: Metric = Metric { name: "load", unit: "%", min_difference: 50, read: |gpu| gpu.busy_pct };
const POWER: Metric = Metric { name: "power", unit: " W", min_difference: 50, read: |gpu| gpu.power_watts };
const MEMORY: Metric = Metric { name: "memory", unit: " MiB", min_difference: 2_048, read: |gpu| Some(gpu.mem_mib) };

pub struct Outlier<'a> {
    pub rank: &'a Evidence,
    pub worker: Option<u32>,
    pub difference: String,
}

impl<'a> Outlier<'a> {
    fn new(rank: &'a Evidence, difference: String) -> Self {
        Self { rank, worker: None, difference }
    }

    pub(crate) fn summary(&self) -> String {
        format!("{} differs: {}", self.rank.name(self.worker), self.difference)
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

fn age(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7_200 => format!("{}m", seconds / 60),
        seconds => format!("{}h", seconds / 3_600),
    }
}

/// Failures come first, in the order in which they happened.
fn exited<'a>(ranks: &[&'a Evidence]) -> Vec<Outlier<'a>> {
    let mut found: Vec<_> =
        ranks.iter().filter_map(|rank| Some(Outlier::new(rank, rank.own_exit()?.to_string()))).collect();
    let is_victim = |rank: &Evidence| rank.output.errors.values().any(|error| error.is_secondary());
    found.sort_by_key(|Outlier { rank, .. }| (is_victim(rank), !rank.has_failed(), rank.ended_unix_ms));
    found
}

/// Only the tasks of one step run the same program.
fn peer_groups<'a, 'b>(ranks: &'b [&'a Evidence]) -> impl Iterator<Item = &'b [&'a Evidence]> {
    ranks.chunk_by(|one, next| one.step() == next.step())
}

/// The ranks that stand out in a silent job, the strongest evidence first.
pub(crate) fn hung<'a>(ranks: &[&'a Evidence]) -> Vec<Outlier<'a>> {
    exited(ranks).into_iter().chain(peer_groups(ranks).flat_map(by_position)).collect()
}

fn by_position<'a>(ranks: &[&'a Evidence]) -> Vec<Outlier<'a>> {
    let mut found = Vec::new();
    let ranks = || ranks.iter().copied().filter(|rank| !rank.is_placeholder);

    let waits = || ranks().flat_map(|rank| rank.waits.iter().map(move |wait| (rank, wait)));
    let usual = majority(waits().map(|(_, wait)| &wait.state));
    for (rank, wait) in waits() {
        let difference = match usual {
            Some(usual) if *usual != wait.state => format!("{}, while most are {usual}", wait.state),
            None if wait.state == "stopped" => wait.state.clone(),
            _ => continue,
        };
        found.push(Outlier { rank, worker: wait.worker, difference });
    }

    let outputs: Vec<_> = ranks().map(|rank| (rank, &rank.output)).collect();
    for (rank, output) in &outputs {
        for (label, error) in output.errors.iter().filter(|(_, error)| !error.is_secondary() && !error.has_continued) {
            let difference = format!("silent since {}", error.message);
            found.push(Outlier { rank, worker: label.filter(|label| *label != rank.index()), difference });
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

fn by_gpu<'a>(ranks: &[&'a Evidence], metric: &Metric) -> Vec<Outlier<'a>> {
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
fn by_silence<'a>(ranks: &[&'a Evidence]) -> impl Iterator<Item = Outlier<'a>> {
    let usual = median(ranks.iter().filter_map(|rank| rank.silent_ms)).unwrap_or_default();
    ranks.iter().filter(|rank| !rank.is_placeholder).filter_map(move |rank| {
        let ms = rank.silent_ms.filter(|ms| ms.saturating_sub(usual) >= usual.max(MIN_SILENCE_MS))?;
        Some(Outlier::new(rank, format!("silent for {}, while the median is {}", age(ms), age(usual))))
    })
}

/// The state of a running attempt.
pub struct Comparison<'a> {
    pub summary: String,
    /// The tasks of its running steps, or else its ranks.
    pub ranks: Vec<&'a Evidence>,
    /// The strongest evidence first.
    pub outliers: Vec<Outlier<'a>>,
}

pub fn compare(evidence: &[Evidence]) -> Comparison<'_> {
    let ranks = steps::active(evidence);
    let noun = if ranks.iter().any(|rank| rank.task.is_some()) { "task" } else { "rank" };
    let silence = evidence.iter().filter_map(|rank| rank.silent_ms).min().filter(|ms| *ms >= MIN_SILENCE_MS);
    let mut outliers = if silence.is_some() { hung(&ranks) } else { exited(&ranks) };
    // GPUs are measured for ranks, not for tasks.
    let nodes = steps::ranks(evidence);
    outliers.extend([LOAD, POWER, MEMORY].iter().flat_map(|metric| by_gpu(&nodes, metric)));
    outliers.extend(peer_groups(&ranks).flat_map(by_silence));
    let first = outliers.first();
    let finding = match first {
        Some(outlier) => outlier.summary(),
        None if ranks.iter().any(|rank| rank.unavailable.is_some()) => format!("the state of some {noun}s is unknown"),
        None if ranks.len() == 1 => format!("its only {noun} is running"),
        None => format!("no {noun} differs from the others"),
    };
    let summary = silence.map(|ms| format!("no output for {}; ", age(ms))).unwrap_or_default() + &finding;
    Comparison { summary, ranks, outliers }
}
