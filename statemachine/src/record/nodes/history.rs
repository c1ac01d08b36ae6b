//! What a node remembers of its changes. The changes themselves are in the audit log.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{GpuUuid, JobId};

/// Empty below feature level 6.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHistory {
    /// When the node joined, returned to service or got its present reason for being out.
    pub service: Option<Stamp>,
    /// The leader has confirmed the node's current outage.
    pub is_silent: bool,
    /// When the last confirmed outage began, or ended if it has; 0 = there was none.
    pub contact_wall_ms: i64,
    /// Each record about the node adds an hour. The distance to the present hour of cluster time is the used part of its
    /// allowance.
    pub charged_until_hour: u64,
    pub unrecorded: Option<Box<UnrecordedChanges>>,
}

/// When something changed, and who changed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub wall_ms: i64,
    pub author: String,
}

/// A node's changes beyond its allowance of audit records, until a summary reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnrecordedChanges {
    pub since_wall_ms: i64,
    pub count: u64,
    /// The first few different changes, and how often each happened.
    pub examples: BTreeMap<String, u64>,
    pub jobs: BTreeSet<JobId>,
}

/// The cluster's allowance of audit records about nodes. Both times are cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAuditBudget {
    /// Each byte adds to it. The distance to the present is the used part of the allowance.
    pub charged_until_ms: u64,
    /// Set while a node has unrecorded changes.
    pub summaries_due_ms: Option<u64>,
}

/// A GPU that its node no longer registers, and that nothing has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingGpu {
    pub uuid: GpuUuid,
    /// By name, since the ID of a type is forgotten with its last GPU.
    pub gpu_type: String,
    pub is_slice: bool,
    pub since_wall_ms: i64,
}

impl MissingGpu {
    pub fn name(&self) -> String {
        self.uuid.name(self.is_slice)
    }
}
