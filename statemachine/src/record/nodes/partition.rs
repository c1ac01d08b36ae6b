//! Partitions: named sets of nodes, as in Slurm.

use serde::{Deserialize, Serialize};

use super::selector::Constraint;
use crate::encoding::extension::Extension;

/// A node constraint and time limits, which bind the jobs in the partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    /// Empty = all nodes.
    pub constraint: Constraint,
    /// Time limit of jobs that name none; 0 = none.
    pub default_limit_ms: u64,
    /// Longest time limit of a job; 0 = any.
    pub max_limit_ms: u64,
    /// Whether jobs without a partition use this one. At most one partition is the default.
    pub is_default: bool,
    /// The tenants that may use it, with their descendants; empty = all. `nodes::partition_access` enforces this.
    #[serde(with = "Extension::<204>")]
    pub tenants: Vec<String>,
    /// The tenants that own its nodes, with their descendants. See `nodes::ownership`.
    #[serde(with = "Extension::<262>")]
    pub owners: Vec<String>,
}
