//! Named selections of machines, as people know them from Slurm.

use serde::{Deserialize, Serialize};

use super::selector::Constraint;

/// Machines under a name, with limits for jobs that name it. Clients apply both to what they submit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    /// Empty = all machines.
    pub constraint: Constraint,
    /// Time limit of jobs that name none; 0 = none.
    pub default_limit_ms: u64,
    /// Longest time limit of a job; 0 = any.
    pub max_limit_ms: u64,
    /// For jobs that name no partition. One has this at most.
    pub is_default: bool,
}
