//! Events, as watches get them and the image keeps them. `event` has the rules.

use serde::{Deserialize, Serialize};

use super::jobs::view::{LeaseView, TaskView};
use super::{Holder, Node, TaskResult, UserKey, Versioned};
use crate::encoding::extension::Extension;
use crate::id::*;

/// One change of the keyspace. `(rev, sub)` orders the events of one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub rev: Revision,
    pub sub: u16,
    pub clock_ms: u64,
    pub wall_ms: i64,
    pub what: Change,
    /// Create revision and version of the keys that it writes, in their order; empty: they are new.
    #[serde(with = "Extension::<51>")]
    pub lives: Vec<(Revision, u32)>,
}

/// The typed content; the keyspace renders it as keys and values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The job was submitted, or its spec has changed.
    JobSubmitted {
        job: JobId,
    },
    /// The shown state of a task changed.
    TaskState {
        task: TaskKey,
        state: TaskView,
    },
    /// The task may be placed from here on.
    Queued {
        place: QueuePosition,
    },
    Dequeued {
        place: QueuePosition,
    },
    RetrySet {
        task: TaskKey,
        attempt: u32,
        not_before_ms: u64,
    },
    RetryOver {
        task: TaskKey,
    },
    /// The lease was granted, or its phase, verdict or master has changed.
    LeaseShown {
        token: Token,
        lease: Box<LeaseView>,
    },
    LeaseClosed {
        token: Token,
    },
    JobFenced {
        task: TaskKey,
        token: Token,
    },
    GpusFenced {
        token: Token,
        gpus: Vec<GpuUuid>,
    },
    ResultCommitted {
        task: TaskKey,
        result: TaskResult,
    },
    /// The node registered, or its health or admin state has changed.
    NodeShown {
        node: NodeId,
        record: Box<Node>,
    },
    LockShown {
        name: String,
        holder: Option<Holder>,
        waiters: u32,
    },
    LockFree {
        name: String,
    },
    /// The node was removed, with the fences of GPUs that are in no other machine.
    NodeGone {
        node: NodeId,
        name: String,
        gpus: Vec<GpuUuid>,
    },
    /// A client's own key was written or deleted: what it was, and what it is now.
    UserKey {
        key: String,
        before: Option<Box<Versioned<UserKey>>>,
        now: Option<Box<Versioned<UserKey>>>,
    },
}

/// The place of a task in `/queue/pending/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueuePosition {
    pub tenant: TenantId,
    pub priority: i32,
    pub seq: u64,
    pub task: TaskKey,
}
