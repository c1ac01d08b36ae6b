//! What each node and GPU of a job did, and the one piece of advice that follows from it.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use vocabulary::Verdict;
use vocabulary::text::{memory, span};

use crate::view::run_ms;

/// A shorter attempt's load says little: it is mostly starting.
const MIN_RUN_MS: u64 = 20_000;
/// Agents sample every 10 s. With fewer samples than one in this time, a part of the attempt went unseen.
const MAX_MS_PER_SAMPLE: u64 = 30_000;
/// Below this load, a GPU does no work.
const IDLE_PCT: u32 = 5;
/// Less memory than this is not worth a change of the request.
const MIN_SPARE_MIB: u64 = 1_024;
/// Of a larger gang, text lists the least busy nodes.
const MAX_LISTED_NODES: usize = 8;

#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Efficiency {
    pub attempt: u32,
    /// Those that reported their use.
    pub nodes: Vec<NodeEfficiency>,
    /// What to request differently, where that is clear.
    pub advice: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct NodeEfficiency {
    pub node: String,
    /// Granted, like mem_mib.
    pub cores: u32,
    pub mem_mib: u64,
    pub cpu_ms: u64,
    /// The part of its cores' time that was used.
    pub cpu_pct: u32,
    /// The sum of its ranks' peaks.
    pub peak_mem_mib: u64,
    pub gpus: Vec<GpuEfficiency>,
}

#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct GpuEfficiency {
    pub slot: u32,
    /// The mean load of the whole GPU; null if it was not measured.
    pub busy_pct: Option<u32>,
    pub peak_mem_mib: u64,
}

impl Efficiency {
    /// Of the newest attempt that has such figures.
    pub fn of(job: &v1::Job) -> Option<Self> {
        let attempt = job.attempts.iter().rfind(|attempt| !attempt.used.is_empty())?;
        let run_ms = u64::try_from(run_ms(attempt)).unwrap_or(0);
        let nodes = attempt.used.iter().map(|used| NodeEfficiency::new(used, run_ms)).collect();
        let is_whole = attempt.used.len() == attempt.nodes.len();
        let advice = if is_whole { advice(job, attempt, run_ms) } else { None };
        Some(Self { attempt: attempt.attempt, nodes, advice })
    }

    /// Headings with their texts: each node, followed by its GPUs, and then the advice.
    pub fn lines(&self) -> Vec<(String, String)> {
        let mut nodes = Vec::from_iter(&self.nodes);
        if nodes.len() > MAX_LISTED_NODES {
            nodes.sort_by_key(|node| (node.gpus.iter().filter_map(|gpu| gpu.busy_pct).min(), node.cpu_pct));
        }
        let mut lines = Vec::new();
        for node in nodes.iter().take(MAX_LISTED_NODES) {
            lines.push(("Node".to_owned(), node.describe()));
            let measured = node.gpus.iter().filter_map(|gpu| Some((format!("  GPU {}", gpu.slot), gpu.describe()?)));
            lines.extend(measured);
        }
        if nodes.len() > MAX_LISTED_NODES {
            let more = format!("these are the least busy of {}; ares show -o json has all", nodes.len());
            lines.push(("Nodes".to_owned(), more));
        }
        lines.extend(self.advice.iter().map(|advice| ("Advice".to_owned(), advice.clone())));
        lines
    }
}

impl NodeEfficiency {
    fn new(used: &v1::NodeUse, run_ms: u64) -> Self {
        let gpu = |gpu: &v1::GpuUse| GpuEfficiency {
            slot: gpu.slot,
            busy_pct: if gpu.samples > 0 { Some(gpu.mean_busy_pct) } else { None },
            peak_mem_mib: gpu.peak_mem_mib,
        };
        let mut gpus: Vec<GpuEfficiency> = used.gpus.iter().map(gpu).collect();
        gpus.sort_by_key(|gpu| gpu.slot);
        let core_ms = run_ms.saturating_mul(used.cores.into()).max(1);
        Self {
            node: used.node.clone(),
            cores: used.cores,
            mem_mib: used.mem_mib,
            cpu_ms: used.cpu_ms,
            cpu_pct: u32::try_from(used.cpu_ms.saturating_mul(100) / core_ms).unwrap_or(u32::MAX),
            peak_mem_mib: used.peak_mem_mib,
            gpus,
        }
    }

    fn describe(&self) -> String {
        let Self { node, cores, cpu_pct, .. } = self;
        let plural = if *cores == 1 { "" } else { "s" };
        let cpu = format!("{} of CPU time, {cpu_pct} % of {cores} core{plural}", span(self.cpu_ms));
        format!("{node}: {cpu}; at most {} of {} memory", memory(self.peak_mem_mib), memory(self.mem_mib))
    }
}

impl GpuEfficiency {
    fn describe(&self) -> Option<String> {
        Some(format!("busy {} %, at most {} of memory", self.busy_pct?, memory(self.peak_mem_mib)))
    }
}

/// The most costly waste comes first.
fn advice(job: &v1::Job, attempt: &v1::Attempt, run_ms: u64) -> Option<String> {
    let spec = job.spec.as_ref()?;
    let shape = spec.shape.as_ref()?;
    let is_long = run_ms >= MIN_RUN_MS;
    let mut advice = None;
    if is_long && !shape.is_gpu_share() {
        advice = unused_gpus(&attempt.used, run_ms);
    }
    if is_long {
        advice = advice.or_else(|| unused_nodes(&attempt.used, run_ms));
    }
    // An attempt that was cut short might have needed more later.
    if attempt.verdict == Verdict::Succeeded && attempt.oom_killed_rank.is_none() {
        advice = advice.or_else(|| spare_memory(spec, attempt));
    }
    if is_long && shape.cores_per_rank > 0 && !shape.whole_nodes {
        advice = advice.or_else(|| spare_cores(&attempt.used, run_ms));
    }
    advice
}

fn unused_gpus(nodes: &[v1::NodeUse], run_ms: u64) -> Option<String> {
    let gpus: Vec<&v1::GpuUse> = nodes.iter().flat_map(|node| &node.gpus).collect();
    if gpus.iter().any(|gpu| gpu.samples < 2 || u64::from(gpu.samples) * MAX_MS_PER_SAMPLE < run_ms) {
        return None;
    }
    let unused = gpus.iter().filter(|gpu| gpu.peak_busy_pct < IDLE_PCT).count();
    Some(match (unused, gpus.len()) {
        (0, _) => return None,
        (1, 1) => "its GPU was never used: check that the program runs on it, or request none".to_owned(),
        (1, all) => format!("1 of {all} GPUs was never used: request fewer, or make the program use all"),
        (unused, all) if unused == all => {
            format!("all {all} GPUs were never used: check that the program runs on them, or request none")
        }
        (unused, all) => format!("{unused} of {all} GPUs were never used: request fewer, or make the program use all"),
    })
}

fn unused_nodes(nodes: &[v1::NodeUse], run_ms: u64) -> Option<String> {
    let is_idle = |node: &&v1::NodeUse| {
        node.cpu_ms < run_ms / 100 && node.gpus.iter().all(|gpu| gpu.samples > 0 && gpu.peak_busy_pct < IDLE_PCT)
    };
    let unused = nodes.iter().filter(is_idle).count();
    if unused == 0 || nodes.iter().all(|node| node.cpu_ms < run_ms / 10) {
        return None;
    }
    Some(format!("{unused} of {} nodes did no work: request fewer, or start processes on each", nodes.len()))
}

/// Only for a job that names its memory: the default follows its GPUs.
fn spare_memory(spec: &v1::JobSpec, attempt: &v1::Attempt) -> Option<String> {
    let shape = spec.shape.as_ref()?;
    // A quarter more than the peak of the largest rank, in whole GiB.
    let enough_mib = (attempt.peak_mem_mib + attempt.peak_mem_mib / 4).max(1).next_multiple_of(1_024);
    if shape.mem_mib_per_rank < (2 * enough_mib).max(enough_mib + MIN_SPARE_MIB) {
        return None;
    }
    let is_slurm = spec.body.as_ref().and_then(|body| body.attached.as_ref()).is_some_and(|it| it.slurm);
    // Slurm's option is for a whole node.
    let ranks = if is_slurm { u64::from(shape.ranks_per_node.max(1)) } else { 1 };
    let unit = if is_slurm { "G" } else { "GiB" };
    let requested = memory(shape.mem_mib_per_rank * ranks);
    Some(format!("--mem {}{unit} would have sufficed, in place of {requested}", enough_mib * ranks / 1_024))
}

fn spare_cores(nodes: &[v1::NodeUse], run_ms: u64) -> Option<String> {
    let busiest = nodes.iter().max_by_key(|node| node.cpu_ms)?;
    if busiest.cores < 4 || busiest.cpu_ms.saturating_mul(4) > run_ms.saturating_mul(busiest.cores.into()) {
        return None;
    }
    let busy = busiest.cpu_ms as f64 / run_ms as f64;
    Some(format!("on average it kept {busy:.1} of {} cores busy: request fewer", busiest.cores))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN_MS: u64 = 600_000;

    /// `gpus` are constant loads.
    fn node(cpu_ms: u64, gpus: &[u32]) -> v1::NodeUse {
        let gpu =
            |pct: &u32| v1::GpuUse { samples: 60, mean_busy_pct: *pct, peak_busy_pct: *pct, ..Default::default() };
        v1::NodeUse { cores: 8, cpu_ms, gpus: gpus.iter().map(gpu).collect(), ..Default::default() }
    }

    fn advice_for(used: Vec<v1::NodeUse>, change: impl FnOnce(&mut v1::Shape, &mut v1::Attempt)) -> String {
        let mut attempt = v1::Attempt {
            verdict: "SUCCEEDED".into(),
            started_clock_ms: 1,
            ended_clock_ms: 1 + RUN_MS,
            peak_mem_mib: 1_500,
            nodes: vec![String::new(); used.len()],
            used,
            ..Default::default()
        };
        let mut shape = v1::Shape::default();
        change(&mut shape, &mut attempt);
        let spec = Some(v1::JobSpec { shape: Some(shape), ..Default::default() });
        let job = v1::Job { spec, attempts: vec![attempt], ..Default::default() };
        Efficiency::of(&job).expect("figures").advice.unwrap_or_default()
    }

    #[test]
    fn the_advice_names_the_most_costly_waste() {
        let much_memory = |shape: &mut v1::Shape, _: &mut v1::Attempt| shape.mem_mib_per_rank = 65_536;
        assert!(
            advice_for(vec![node(RUN_MS, &[90, 88, 0, 2])], much_memory).starts_with("2 of 4 GPUs were never used")
        );
        assert!(advice_for(vec![node(RUN_MS, &[]), node(5, &[])], much_memory).starts_with("1 of 2 nodes"));
        assert!(advice_for(vec![node(RUN_MS, &[90])], much_memory).starts_with("--mem 2GiB "));
        assert!(advice_for(vec![node(RUN_MS, &[90])], |shape, _| shape.cores_per_rank = 8).contains("1.0 of 8 cores"));
    }

    #[test]
    fn there_is_no_advice_without_clear_evidence() {
        let idle = || vec![node(RUN_MS, &[90, 0])];
        assert_eq!(advice_for(vec![node(RUN_MS, &[90, 40])], |_, _| {}), "");
        assert_eq!(advice_for(idle(), |_, attempt| attempt.ended_clock_ms = 5_000), "");
        assert_eq!(advice_for(idle(), |_, attempt| attempt.used[0].gpus[1].samples = 3), "");
        assert_eq!(advice_for(idle(), |_, attempt| attempt.used[0].gpus[1].peak_busy_pct = 100), "");
        assert_eq!(advice_for(idle(), |_, attempt| attempt.nodes.push("lost".into())), "");
        let crashed = |shape: &mut v1::Shape, attempt: &mut v1::Attempt| {
            shape.mem_mib_per_rank = 65_536;
            attempt.verdict = "FAILED".into();
        };
        assert_eq!(advice_for(vec![node(RUN_MS, &[90])], crashed), "");
    }
}
