//! Accounting records: what jobs used and how long they waited.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::VerdictKind;
use crate::encoding::extension::Extension;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Upper bounds of the wait histogram's buckets. A wait objective must use one of them, so its attainment is exact.
pub const WAIT_BOUNDS_MS: [u64; 17] = [
    10_000,
    30_000,
    MINUTE_MS,
    2 * MINUTE_MS,
    5 * MINUTE_MS,
    10 * MINUTE_MS,
    15 * MINUTE_MS,
    30 * MINUTE_MS,
    HOUR_MS,
    2 * HOUR_MS,
    4 * HOUR_MS,
    8 * HOUR_MS,
    12 * HOUR_MS,
    24 * HOUR_MS,
    48 * HOUR_MS,
    72 * HOUR_MS,
    168 * HOUR_MS,
];

/// A day or a month of UTC. Months sort before all days.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Period {
    /// By its first day.
    Month(u32),
    /// Days since 1970.
    Day(u32),
}

/// The key of a row of the accounts. It has names, not ids: accounts outlast the history that keeps names known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    pub period: Period,
    pub tenant: String,
    /// Empty for jobs without GPUs.
    pub gpu_type: String,
    pub user: String,
}

/// What attempts used. Times are sums over their GPUs, or cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceTime {
    /// See `Lease::gpu_ms`.
    pub held_ms: u64,
    /// The portion of that time for which agents reported GPU utilization.
    pub measured_ms: u64,
    /// The portion of `measured_ms` in which a kernel ran.
    pub busy_ms: u64,
    /// The portion of `held_ms` that must be redone through no fault of the job.
    pub lost_ms: u64,
    pub core_ms: u64,
    /// Jobs that ended with an attempt, in the order of `TaskOutcome::ALL`.
    pub ended: [u64; 5],
}

/// Counts of waits: one for each of `WAIT_BOUNDS_MS`, above the bound before it, and one for longer waits.
pub type WaitCounts = [u64; WAIT_BOUNDS_MS.len() + 1];

/// How long jobs waited for their first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waits {
    pub started: WaitCounts,
    /// The sum of these waits.
    pub started_ms: u64,
    /// Jobs that ended while they waited.
    pub given_up: WaitCounts,
}

/// A tenant's target: this fraction of its jobs starts within this time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitObjective {
    /// One of `WAIT_BOUNDS_MS`; 0 = no objective.
    pub within_ms: u64,
    /// In parts per million.
    pub share_ppm: u32,
}

/// Monotonic counters for a top-level tenant and its descendants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// An array is one job, here and in `ended`.
    pub submitted: u64,
    /// In the order of `TaskOutcome::ALL`.
    pub ended: [u64; 5],
    pub attempts: BTreeMap<VerdictKind, u64>,
    pub waits: Waits,
    /// By GPU type. Here an attempt holds its GPUs until they are free again.
    pub gpus: BTreeMap<String, ResourceTime>,
    /// By GPU type: the portion of the held time that was not charged, after a late report or a wrong clock.
    #[serde(with = "Extension::<152>")]
    pub refunded_ms: BTreeMap<String, u64>,
}

fn add_each<const N: usize>(sums: &mut [u64; N], more: &[u64; N]) {
    sums.iter_mut().zip(more).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
}

/// A record that can be summed.
pub trait Sum: Clone + Default {
    fn add(&mut self, more: &Self);
}

impl Sum for ResourceTime {
    fn add(&mut self, more: &Self) {
        self.held_ms = self.held_ms.saturating_add(more.held_ms);
        self.measured_ms = self.measured_ms.saturating_add(more.measured_ms);
        self.busy_ms = self.busy_ms.saturating_add(more.busy_ms);
        self.lost_ms = self.lost_ms.saturating_add(more.lost_ms);
        self.core_ms = self.core_ms.saturating_add(more.core_ms);
        add_each(&mut self.ended, &more.ended);
    }
}

impl Sum for Waits {
    fn add(&mut self, more: &Self) {
        add_each(&mut self.started, &more.started);
        self.started_ms = self.started_ms.saturating_add(more.started_ms);
        add_each(&mut self.given_up, &more.given_up);
    }
}

impl ResourceTime {
    /// Whether no portion exceeds its total.
    pub fn adds_up(&self) -> bool {
        self.busy_ms <= self.measured_ms && self.measured_ms <= self.held_ms && self.lost_ms <= self.held_ms
    }
}

/// The whole cluster's GPU time in a period, in GPU-ms. What remains of the capacity was free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuTime {
    pub capacity_ms: u64,
    pub busy_ms: u64,
    /// The part of `busy_ms` that is only assumed, for lack of load data.
    pub unmeasured_ms: u64,
    pub idle_ms: u64,
    /// Held since the last checkpoint by attempts that failed or were preempted.
    pub lost_ms: u64,
    pub out_of_service_ms: u64,
}

impl Sum for GpuTime {
    fn add(&mut self, more: &Self) {
        self.capacity_ms = self.capacity_ms.saturating_add(more.capacity_ms);
        self.busy_ms = self.busy_ms.saturating_add(more.busy_ms);
        self.unmeasured_ms = self.unmeasured_ms.saturating_add(more.unmeasured_ms);
        self.idle_ms = self.idle_ms.saturating_add(more.idle_ms);
        self.lost_ms = self.lost_ms.saturating_add(more.lost_ms);
        self.out_of_service_ms = self.out_of_service_ms.saturating_add(more.out_of_service_ms);
    }
}

/// What a node contributes to the [`CapacityMeter`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapacity {
    pub gpus: u64,
    /// Thousandths of a GPU that no lease holds and no job can get.
    pub out_milli: u64,
    pub is_unreachable: bool,
}

/// The sum of all [`NodeCapacity`] records, which has not changed since it was last booked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapacityMeter {
    pub gpus: u64,
    pub out_milli: u64,
    /// Real time at which recording began.
    pub started_ms: u64,
    /// Real time and Unix time of the last booking.
    pub booked_ms: u64,
    pub booked_wall_ms: i64,
}
