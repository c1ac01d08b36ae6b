//! What one invocation of `ares simulate` found.

use trace_simulator::placement::saturation::Saturation;
use trace_simulator::policy::Policy;
use trace_simulator::schedule::{Metrics, Schedule};
use trace_simulator::trace::Trace;

/// One policy's result on the trace.
pub struct PolicyResult {
    pub policy: Policy,
    pub measurement: Measurement,
    /// Wall time of the run in seconds, all of it spent on planning.
    pub planner_s: f64,
}

impl PolicyResult {
    pub fn schedule(&self) -> Option<&Schedule> {
        match &self.measurement {
            Measurement::OverTime { schedule, .. } => Some(schedule),
            Measurement::Filled(_) => None,
        }
    }
}

pub enum Measurement {
    OverTime {
        schedule: Schedule,
        metrics: Metrics,
        /// Hundredths of a percent; only for tenants in one pool.
        shortfall: Option<u64>,
    },
    Filled(Saturation),
}

/// The input and results of one invocation.
pub struct Experiment {
    pub trace: Trace,
    pub seed: u64,
    pub results: Vec<PolicyResult>,
}
