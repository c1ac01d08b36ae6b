//! Fragmentation-aware placement, used while GPUs are shared. A job goes where it adds least to the idle GPU capacity
//! that future jobs cannot use. The newest running jobs stand in for those.
//!
//! The idea is that of Weng et al. (ATC '23). Unlike their measure, the remainder of a shared GPU counts by how much of
//! it later shares are expected to leave unused.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use statemachine::record::{GpuShare, MILLI_PER_GPU};
use statemachine::spec::accepts;
use statemachine::{GpuTypeId, State};

use super::node_signature::{GpusOfType, NodeSignature};

/// The number of leases that are sampled.
const MAX_SAMPLES: usize = 1_024;
/// Only the most common classes count, which bounds the cost of scoring a node.
const MAX_CLASSES: usize = 48;
/// Rare classes beyond this percentage of the sample are noise.
const COMMON_PERCENT: i64 = 95;
/// How many more shares a shared GPU is expected to be offered.
const EXPECTED_OFFERS: i64 = 3;
/// Fixed-point scale of GPU thousandths.
const SCALE: i64 = 1_000;
/// Losses are compared in steps. Nodes then often tie, and best fit keeps others empty; exact losses would spread jobs.
const LOSS_STEP: i64 = 60 * SCALE;

/// The capacity that a placement makes unusable; less is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Loss {
    steps: i32,
    /// The part that is on the shared GPU.
    unfilled: i32,
}

/// What a job needs on one node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct JobClass<'a> {
    gpu_milli: u32,
    /// 0 = in proportion to the GPUs.
    cores: u32,
    types: &'a [GpuTypeId],
}

/// The idle GPUs of one type on a node.
#[derive(Clone, Copy)]
struct Idle {
    gpu_type: GpuTypeId,
    milli: u32,
    /// The largest request that fits, in thousandths.
    largest: u32,
    cores: u32,
}

impl Idle {
    fn new(gpu_type: GpuTypeId, whole: u32, remainders: impl Iterator<Item = u16>, cores: u32) -> Self {
        let whole = whole * MILLI_PER_GPU;
        let (milli, largest) =
            remainders.map(u32::from).fold((whole, whole), |(sum, max), rest| (sum + rest, max.max(rest)));
        Self { gpu_type, milli, largest, cores }
    }

    /// What is left after taking whole GPUs and cores.
    fn after(node: &NodeSignature, kind: &GpusOfType, gpus: u32, cores: u32) -> Self {
        let remainders = node.remainders(kind).map(|rest| rest.milli);
        Self::new(kind.gpu_type, kind.usable.count_ones() - gpus, remainders, node.cores_free.saturating_sub(cores))
    }
}

/// The distribution of recent requests.
pub(crate) struct WorkloadMix<'a> {
    classes: Vec<(JobClass<'a>, i64)>,
    /// The sum of their counts, at least 1.
    total: i64,
    /// By the remainder of a GPU, how much of it is expected to stay unused, scaled.
    unfilled: Vec<i64>,
}

impl<'a> WorkloadMix<'a> {
    pub fn new(state: &'a State) -> Self {
        let mut counts: BTreeMap<JobClass<'a>, i64> = BTreeMap::new();
        let mut shares: BTreeMap<usize, i64> = BTreeMap::new();
        for (_, lease) in state.leases.range(..).rev().take(MAX_SAMPLES) {
            let (Some(job), Some(part)) = (state.jobs.get(&lease.value.task.job), lease.value.parts.first()) else {
                continue;
            };
            let shape = &job.value.spec.shape;
            let cores = u32::from(shape.cores_per_rank) * u32::from(part.ranks);
            *counts.entry(JobClass { gpu_milli: part.gpu_milli(), cores, types: &shape.gpu_types }).or_default() += 1;
            if let Some(share) = part.share {
                *shares.entry(share.milli.into()).or_default() += 1;
            }
        }
        let mut classes: Vec<_> = counts.into_iter().collect();
        classes.sort_by_key(|(_, count)| Reverse(*count));
        let sampled: i64 = classes.iter().map(|(_, count)| count).sum();
        classes.truncate(MAX_CLASSES);
        let mut total: i64 = 0;
        classes.retain(|(_, count)| {
            let is_common = total * 100 < sampled * COMMON_PERCENT;
            if is_common {
                total += *count;
            }
            is_common
        });
        Self { classes, total: total.max(1), unfilled: unfilled(&shares) }
    }

    /// The loss of taking cores and whole GPUs, which must be free.
    pub fn loss_of_whole(&self, node: &NodeSignature, kind: &GpusOfType, gpus: u32, cores: u32) -> Loss {
        self.loss(self.stranded(Idle::after(node, kind, 0, 0)), Idle::after(node, kind, gpus, cores), 0)
    }

    /// The best GPU for a share: the loss, and the thousandths that the GPU has free. `None` if none has room.
    pub fn best_gpu(
        &self,
        node: &NodeSignature,
        kind: &GpusOfType,
        share: GpuShare,
        cores: u32,
    ) -> Option<(Loss, u16)> {
        if node.largest_free_milli(kind, share.user) < share.milli {
            return None;
        }
        let before = self.stranded(Idle::after(node, kind, 0, 0));
        let unshared = (kind.usable != 0).then_some(GpuShare { milli: GpuShare::FULL, ..share });
        let score = |(nth, free): (usize, GpuShare)| {
            let (left, is_new) = (free.checked_sub(share)?.milli, free.milli == GpuShare::FULL);
            let others = node.remainders(kind).enumerate().filter(|(other, _)| *other != nth);
            let remainders = others.map(|(_, rest)| rest.milli).chain([left]);
            let whole = kind.usable.count_ones() - u32::from(is_new);
            let after = Idle::new(kind.gpu_type, whole, remainders, node.cores_free.saturating_sub(cores));
            let unfilled = self.unfilled[usize::from(left)] - self.unfilled[usize::from(free.milli)];
            Some((self.loss(before, after, unfilled), free.milli))
        };
        node.remainders(kind).chain(unshared).enumerate().filter_map(score).min()
    }

    fn loss(&self, stranded_before: i64, after: Idle, unfilled: i64) -> Loss {
        let lost = self.stranded(after) - stranded_before + unfilled;
        Loss { steps: lost.div_euclid(LOSS_STEP) as i32, unfilled: unfilled as i32 }
    }

    /// The idle thousandths times the fraction of jobs that cannot use any of them, scaled.
    fn stranded(&self, idle: Idle) -> i64 {
        let fits = |class: &JobClass<'_>| {
            (1..=idle.largest).contains(&class.gpu_milli)
                && class.cores.max(1) <= idle.cores
                && accepts(class.types, idle.gpu_type)
        };
        let excluded: i64 = self.classes.iter().filter(|(class, _)| !fits(class)).map(|(_, count)| count).sum();
        excluded * i64::from(idle.milli) * SCALE / self.total
    }
}

/// Either no share that fits a remainder arrives, or one does and leaves a smaller one. A free GPU loses nothing.
fn unfilled(shares: &BTreeMap<usize, i64>) -> Vec<i64> {
    let all = shares.values().sum::<i64>().max(1);
    let mut unfilled = vec![0; usize::from(GpuShare::FULL) + 1];
    for left in 1..usize::from(GpuShare::FULL) {
        let (mut sum, mut weight) = (all * left as i64 * SCALE, all);
        for (milli, count) in shares.range(1..=left) {
            sum += EXPECTED_OFFERS * count * unfilled[left - milli];
            weight += EXPECTED_OFFERS * count;
        }
        unfilled[left] = sum / weight;
    }
    unfilled
}
