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

/// Whether the last restore waits for the operator. `apply::restore::confirmation` has the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreHold {
    #[default]
    None,
    Unconfirmed,
    Confirmed,
}

/// One page of a node's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub node: NodeId,
    pub epoch: u64,
    pub parts: Vec<PastPart>,
    pub is_last: bool,
    #[serde(with = "Extension::<161>")]
    pub lease_extensions: Vec<ExtensionReport>,
}

/// Bounds on the leases that one generation has extended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseExtension {
    /// 0 = none was extended.
    pub ttl_ms: u64,
    /// Only nodes with a lower ID can hold such a lease.
    pub next_node: u32,
}

impl LeaseExtension {
    pub fn covers(self, other: Self) -> bool {
        self.ttl_ms >= other.ttl_ms && self.next_node >= other.next_node
    }

    pub fn merge(&mut self, other: Self) {
        *self = Self { ttl_ms: self.ttl_ms.max(other.ttl_ms), next_node: self.next_node.max(other.next_node) };
    }
}

/// An extension as an agent has stored it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtensionReport {
    pub generation: u32,
    pub extension: LeaseExtension,
    /// The ID that the agent's node had in that generation.
    pub node: NodeId,
}

/// `apply::restore::extensions` has the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseExtensions {
    pub current: LeaseExtension,
    /// By generation, beginning with that of the backup.
    pub past: BTreeMap<u32, PastExtension>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastExtension {
    pub extension: LeaseExtension,
    /// The generation's lowest node ID that the backup lacks.
    pub first_added: u32,
    /// The nodes from that ID on that have reported their history.
    pub reported: BTreeSet<NodeId>,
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
