//! The command that gives an attempt's files a version on demand.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::{JobId, NodeId, Token};
use crate::record::NodeFilter;

/// The leader looks up the job and its attempt, because `apply` cannot read the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureFiles {
    pub job: JobId,
    pub purpose: CapturePurpose,
    pub user: String,
    /// As in [`crate::record::CheckpointSet`].
    pub task: (JobId, u32),
    pub allowed_nodes: NodeFilter,
    pub token: Token,
    pub attempt: u32,
    /// By node rank.
    pub nodes: Vec<NodeId>,
    /// The paths that `ares rm` has removed, and that the nodes may still have.
    pub removed: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CapturePurpose {
    /// The version after the exit of an ended job that was too brief to get one.
    Exit,
    /// A pin of this path of an ended job's results.
    Results(String),
    /// A pin of this path as it is now.
    Present(String),
}
