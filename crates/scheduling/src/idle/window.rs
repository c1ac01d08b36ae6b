//! A sliding average of utilization, in constant memory.

use std::collections::VecDeque;

/// The window advances in steps of this fraction of its length.
const STEPS: u64 = 32;
/// A longer time between two samples counts as missing data.
const MAX_SAMPLE_GAP_MS: u64 = 60_000;

#[derive(Clone, Copy, Default)]
struct Point {
    at_ms: u64,
    /// The integral of utilization up to this time.
    pct_ms: u64,
}

pub(super) struct Window {
    length_ms: u64,
    points: VecDeque<Point>,
    latest: Point,
}

impl Window {
    pub fn new(length_ms: u64) -> Self {
        Self { length_ms, points: VecDeque::new(), latest: Point::default() }
    }

    /// A sample stands for the time since the previous one.
    pub fn record(&mut self, at_ms: u64, pct: u32) {
        let at_ms = at_ms.max(self.latest.at_ms);
        let gap_ms = at_ms - self.latest.at_ms;
        if gap_ms > MAX_SAMPLE_GAP_MS {
            self.points.clear();
        }
        self.latest = Point { at_ms, pct_ms: self.latest.pct_ms + gap_ms * u64::from(pct) };
        if self.points.back().is_none_or(|last| at_ms - last.at_ms >= self.length_ms / STEPS) {
            self.points.push_back(self.latest);
        }
        while self.points.get(1).is_some_and(|second| at_ms - second.at_ms >= self.length_ms) {
            self.points.pop_front();
        }
    }

    /// Whether the samples cover the window, and their average is below the threshold. The part of a step that precedes
    /// the window counts too, which errs on the side of busy.
    pub fn is_below(&self, threshold_pct: u32) -> bool {
        self.points.front().is_some_and(|first| {
            self.latest.at_ms - first.at_ms >= self.length_ms
                && self.latest.pct_ms - first.pct_ms < u64::from(threshold_pct) * self.length_ms
        })
    }
}
