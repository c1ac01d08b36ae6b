//! The policy for idle GPUs, and the warnings given under it. `jobs::idle` has the rules.

use serde::{Deserialize, Serialize};

/// The settings of the site or of a tenant. An absent field is inherited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdlePolicy {
    pub mode: Option<IdleMode>,
    pub window_ms: Option<u64>,
    pub grace_ms: Option<u64>,
    pub threshold_pct: Option<u32>,
    /// Names of priority classes.
    pub exempt_classes: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdlePolicyChange {
    /// Clears all fields first.
    pub reset: bool,
    pub set: IdlePolicy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdleMode {
    Off,
    /// Only records what would be preempted.
    DryRun,
    Warn,
    Preempt,
}

impl IdleMode {
    pub const ALL: [Self; 4] = [Self::Off, Self::DryRun, Self::Warn, Self::Preempt];

    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::DryRun => "dry-run",
            Self::Warn => "warn",
            Self::Preempt => "preempt",
        }
    }
}

/// The policy that applies to one attempt, after inheritance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleRule {
    pub mode: IdleMode,
    /// The sliding window over which utilization is averaged.
    pub window_ms: u64,
    /// The time from the warning until the attempt can be preempted.
    pub grace_ms: u64,
    /// An average below this is idle.
    pub threshold_pct: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleWarning {
    pub clock_ms: u64,
    pub wall_ms: i64,
    /// The warning is void once another rule applies.
    pub rule: IdleRule,
}

impl IdleWarning {
    /// The cluster time at which the grace period ends.
    pub fn due_ms(&self) -> u64 {
        self.clock_ms.saturating_add(self.rule.grace_ms)
    }
}
