//! The messages between srun and its step daemons. The two ends may be of different releases, so fields and variants
//! can only be added.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The participants of a fence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Group {
    /// All tasks, through PMI.
    Pmi,
    /// All tasks, through PMIx.
    Pmix,
    Ranks(BTreeSet<u32>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The node's tasks can start, with `wrapper` before their command.
    Ready { wrapper: Vec<String>, warning: Option<String> },
    /// A task has begun to use MPI.
    Initialized,
    /// A task has exited without using MPI.
    NeverInitialized { rank: u32 },
    /// The group's tasks on this node have arrived. The response has the payloads of all its nodes.
    Fence { id: u32, group: Group },
    /// Requests the PMIx data of a task.
    Lookup { id: u32, rank: u32 },
    /// `status` is a PMIx status.
    Response { id: u32, status: i32 },
    /// Kills all tasks of the step.
    Abort { code: u8, reason: String },
}
