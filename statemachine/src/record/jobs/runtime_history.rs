//! Recent run times of each user's jobs, from which run times are estimated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The run times of one user's jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeHistory {
    /// In ms, newest first, at most `MAX_SAMPLES`.
    pub last_ms: Vec<u64>,
    /// The same by time limit in ms (0 = none), at most `MAX_LIMITS_PER_USER`.
    pub by_limit: BTreeMap<u64, RuntimesForLimit>,
    /// Number of ended jobs counted here.
    pub learned: u64,
    /// Cluster time of the newest of them.
    pub clock_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimesForLimit {
    pub last_ms: Vec<u64>,
    /// `RuntimeHistory::learned` at the newest of them.
    pub at: u64,
}
