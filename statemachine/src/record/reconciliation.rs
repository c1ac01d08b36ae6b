//! What a restored cluster learns from its agents about the time since the backup. `apply::restore::reconcile` has the
//! rules.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Consumption, Devices, RankExit, TaskResult};
use crate::encoding::extension::Extension;
use crate::id::*;

/// Exists from a restore until the results that waited for it are committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reconciliation {
    /// Nodes of the backup that have not reported their history.
    pub awaited: BTreeSet<NodeId>,
}

/// One page of a node's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub node: NodeId,
    pub epoch: u64,
    pub parts: Vec<PastPart>,
    pub is_last: bool,
}

/// A node's part of an attempt that was granted before the restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPart {
    pub token: Token,
    pub job: JobId,
    pub attempt: u32,
    /// Size of the gang; 0 if a released agent started the part, which then can't be adopted.
    pub nodes: u32,
    pub first_rank: u32,
    pub ranks: u16,
    pub gpus: Vec<GpuUuid>,
    pub cores_by_numa: Vec<u16>,
    pub mem_mib: u64,
    pub devices: Devices,
    pub ttl_ms: u64,
    /// All its ranks have started, and some are alive.
    pub is_running: bool,
    /// Real time; 0 = unknown.
    pub began_ms: u64,
    pub exits: Vec<RankExit>,
    pub consumed: Consumption,
    /// Path and step.
    pub checkpoint: Option<(String, u64)>,
    /// Thousandths of a shared GPU; 0 = whole GPUs.
    #[serde(with = "Extension::<129>")]
    pub share_milli: u16,
}

/// The newest known attempt of a job, while reconciliation has not decided on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovered {
    /// The parts reported so far, each with its node's epoch.
    Parts(BTreeMap<NodeId, (u64, PastPart)>),
    /// It would have ended the job, but a later attempt may still turn up.
    Result(TaskResult),
    /// The same for an attempt that outlived the restore, so that no other one can have followed it.
    LastResult(TaskResult),
}

impl Recovered {
    pub fn result(&self) -> Option<&TaskResult> {
        match self {
            Self::Parts(_) => None,
            Self::Result(result) | Self::LastResult(result) => Some(result),
        }
    }
}
