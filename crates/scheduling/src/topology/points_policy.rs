//! The policy `points`, the scoring of the first Ares, kept for comparison. It counts links by kind, and knows neither
//! their speed nor the sockets. The default is `gpu_selection`.

use super::gpu_selection::subsets;
use super::links::{Links, Mask, slots};

/// Largest node whose sets are compared (12,870 at most).
pub const MAX_SCORED_GPUS: usize = 16;

/// For a pair that is joined by NVLink.
const NVLINK: i32 = 50;
/// For a pair that is joined by PCIe alone.
const PCIE: i32 = -30;
/// For a pair with consecutive indices.
const CONSECUTIVE: i32 = 10;

/// The points of a set, summed over its pairs.
pub fn points(links: &Links, set: Mask) -> i32 {
    let pairs = slots(set).flat_map(|a| slots(set).filter(move |b| a < *b).map(move |b| (a, b)));
    pairs.map(|(a, b)| of_pair(links, a, b)).sum()
}

fn of_pair(links: &Links, a: u8, b: u8) -> i32 {
    let joined = if links.nvlinks(a, b) > 0 { NVLINK } else { PCIE };
    joined + if a.abs_diff(b) == 1 { CONSECUTIVE } else { 0 }
}

/// The set of `gpus` free slots with the most points, the first in PCI order among equals. `None` if fewer are free,
/// and on nodes of more than `MAX_SCORED_GPUS`.
pub fn choose_by_points(links: &Links, free: Mask, gpus: u32) -> Option<(Mask, i32)> {
    if links.gpus() > MAX_SCORED_GPUS || gpus == 0 {
        return None;
    }
    let scored = subsets(free & links.all(), gpus).into_iter().map(|set| (set, points(links, set)));
    scored.reduce(|best, next| if next.1 > best.1 { next } else { best })
}
