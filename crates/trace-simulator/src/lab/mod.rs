//! A synthetic lab's week through the planner, the idle monitor and the state machine, with and without the features
//! that reduce waste. `workload` has the assumptions, and `driver` plays the users and agents.

mod driver;
mod workload;

pub use workload::assumptions;

use crate::SimulationError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    StallTimeout,
    IdleReclaim,
    Budgets,
    Shares,
}

pub const SCENARIOS: [(&str, &[Feature]); 7] = {
    use Feature::*;
    [
        ("none", &[]),
        ("stall-timeout", &[StallTimeout]),
        ("idle-reclaim", &[IdleReclaim]),
        ("budgets", &[Budgets]),
        ("shares", &[Shares]),
        ("all-but-budgets", &[StallTimeout, IdleReclaim, Shares]),
        ("all", &[StallTimeout, IdleReclaim, Budgets, Shares]),
    ]
};

/// The first four fields are GPU hours, and add up to the capacity.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Work that was kept.
    pub busy: f64,
    /// Allocated but unused.
    pub idle: f64,
    /// Hung, or work that had to be repeated.
    pub lost: f64,
    pub free: f64,
    /// Each job's total time queued or held until the end of the simulation, in ascending order.
    pub waits_min: Vec<u64>,
    /// Jobs that completed their work.
    pub finished: usize,
    pub reclaims: u32,
    /// Reclaims of jobs that still had work to do.
    pub harmful_reclaims: u32,
}

impl Report {
    pub fn mean_wait_s(&self) -> u64 {
        60 * self.waits_min.iter().sum::<u64>() / self.waits_min.len().max(1) as u64
    }

    pub fn p90_wait_s(&self) -> u64 {
        self.waits_min.get(self.waits_min.len() * 9 / 10).map_or(0, |minutes| 60 * minutes)
    }
}

pub fn simulate_week(seed: u64, features: &[Feature]) -> Result<Report, SimulationError> {
    driver::simulate(&workload::generate(seed), features, workload::DAYS * workload::DAY)
}

#[cfg(test)]
mod tests {
    use super::workload::{Job, Problem};
    use super::*;

    /// Occupies the whole lab for two hours.
    const FULL: Job =
        Job { submit: 0, team: 0, nodes: 4, gpus: 8, need_milli: 32_000, work: 120, limit: 240, problem: None };

    fn compare(jobs: &[Job], feature: Feature) -> [Report; 2] {
        [&[][..], &[feature]].map(|features| {
            let report = driver::simulate(jobs, features, 420).unwrap();
            assert_eq!((report.busy + report.idle + report.lost + report.free).round(), 32.0 * 7.0);
            report
        })
    }

    #[test]
    fn a_stall_timeout_shortens_a_hang() {
        let reports = compare(&[Job { problem: Some(Problem::HangsAt(80)), ..FULL }], Feature::StallTimeout);
        assert_eq!(reports.map(|report| (report.busy.round(), report.lost.round())), [(64.0, 96.0), (64.0, 16.0)]);
    }

    #[test]
    fn idle_reclaim_shortens_waits_but_can_preempt_a_slow_starting_job() {
        let next = Job { submit: 1, ..FULL };
        let [off, on] = compare(&[Job { problem: Some(Problem::LeftOpen), ..FULL }, next], Feature::IdleReclaim);
        assert_eq!((off.waits_min[1], on.waits_min[1], on.reclaims, on.harmful_reclaims), (239, 179, 1, 0));
        let [_, on] = compare(&[Job { problem: Some(Problem::SlowStart), ..FULL }, next], Feature::IdleReclaim);
        assert_eq!(on.harmful_reclaims, 1);
    }

    #[test]
    fn a_budget_blocks_a_job_whose_limit_exceeds_it() {
        assert_eq!(compare(&[Job { limit: 3_000, ..FULL }], Feature::Budgets).map(|report| report.finished), [1, 0]);
    }

    #[test]
    fn sharing_gpus_removes_the_wait_of_jobs_that_need_a_quarter_gpu() {
        let reports = compare(&[Job { nodes: 1, gpus: 1, need_milli: 250, ..FULL }; 40], Feature::Shares);
        assert_eq!(reports.map(|report| (report.busy.round(), report.p90_wait_s())), [(20.0, 7_200), (20.0, 0)]);
    }
}
