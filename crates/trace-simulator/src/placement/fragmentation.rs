//! The fragmentation measure of Weng et al. (ATC '23), with its published coarse points: how much of a node's idle
//! GPUs the usual jobs cannot use. All values are integers, with counts of jobs as weights.

use std::collections::BTreeMap;

use crate::resources::{Capacity, Free, Request};

/// A kind of job: its request without memory, and how many jobs are of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobClass {
    pub request: Request,
    pub count: u32,
}

/// The most popular kinds, 95 % of all jobs.
#[derive(Clone, Debug, Default)]
pub struct WorkloadMix {
    kinds: Vec<JobClass>,
    total: i64,
    /// The number of jobs without GPUs among them.
    without_gpus: i64,
    /// `THRESHOLDS[s]`: the least decrease, in millionths of a thousandth, that has `s` points or more.
    thresholds: Vec<i64>,
}

const POPULAR_PERCENT: u64 = 95;

impl WorkloadMix {
    pub fn of<'a>(jobs: impl Iterator<Item = &'a Request>) -> Self {
        let mut counts: BTreeMap<Request, (u32, usize)> = BTreeMap::new();
        let mut all = 0u64;
        for (at, request) in jobs.enumerate() {
            counts.entry(Request { mem_mib: 0, ..*request }).or_insert((0, at)).0 += 1;
            all += 1;
        }
        let mut kinds: Vec<(JobClass, usize)> =
            counts.into_iter().map(|(request, (count, first))| (JobClass { request, count }, first)).collect();
        kinds.sort_by_key(|(kind, first)| (std::cmp::Reverse(kind.count), *first));
        let mut covered = 0u64;
        kinds.retain(|(kind, _)| {
            let keep = covered * 100 < all * POPULAR_PERCENT;
            covered += u64::from(kind.count);
            keep
        });
        let kinds: Vec<JobClass> = kinds.into_iter().map(|(kind, _)| kind).collect();
        let without_gpus = kinds.iter().filter(|kind| kind.request.gpus == 0).map(|kind| i64::from(kind.count)).sum();
        let total = kinds.iter().map(|kind| i64::from(kind.count)).sum::<i64>().max(1);
        Self { kinds, total, without_gpus, thresholds: thresholds() }
    }

    /// Idle GPU thousandths that the kinds can't use, summed over the kinds by their counts.
    pub fn fragments(&self, node: &Capacity, free: &Free) -> i64 {
        let idle = i64::from(free.milli());
        if idle == 0 {
            return 0;
        }
        let of = |kind: &JobClass| {
            let request = &kind.request;
            if request.gpus == 0 {
                return 0;
            }
            let fits = request.accepts(node.gpu_type) && free.fits(request);
            let wasted = if fits {
                free.shared
                    .iter()
                    .filter(|(_, left)| u32::from(*left) < request.milli)
                    .map(|(_, left)| i64::from(*left))
                    .sum()
            } else {
                idle
            };
            i64::from(kind.count) * wasted
        };
        self.without_gpus * idle + self.kinds.iter().map(of).sum::<i64>()
    }

    /// floor(100 * sigmoid(decrease / 1000)) of the fragmentation that a placement takes away.
    pub fn points(&self, node: &Capacity, before: &Free, after: &Free) -> i64 {
        let decrease = self.fragments(node, before) - self.fragments(node, after);
        let millionths = decrease * 1_000_000 / self.total;
        self.thresholds.partition_point(|least| *least <= millionths) as i64
    }
}

/// Where the points of the published score begin: ln(s / (100 - s)) * 1000 for s of 1 to 99, in millionths.
fn thresholds() -> Vec<i64> {
    (1..100).map(|points| ((f64::from(points) / f64::from(100 - points)).ln() * 1e9).ceil() as i64).collect()
}
