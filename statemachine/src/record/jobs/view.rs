//! What events hold of tasks and leases: the state as users see it. `view` makes it from the records.

use serde::{Deserialize, Serialize};
use vocabulary::JobState;

use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{Exit, Holds, LeasePhase, Master, TaskOutcome, VerdictKind};

/// The state of a task as users see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ShownState {
    Pending,
    Starting,
    Running,
    Retrying,
    /// The attempt was lost; the rest of the gang drains, then the task is RETRYING.
    Lost,
    /// The attempt drains, then the task is PENDING.
    Preempted,
    Succeeded,
    Failed,
    TimedOut,
    Cancelled,
    Skipped,
}

impl ShownState {
    pub fn name(self) -> &'static str {
        let shared = match self {
            ShownState::Pending => JobState::Pending,
            ShownState::Starting => JobState::Starting,
            ShownState::Running => JobState::Running,
            ShownState::Retrying => JobState::Retrying,
            ShownState::Lost => JobState::Lost,
            ShownState::Preempted => JobState::Preempted,
            ShownState::Succeeded => JobState::Succeeded,
            ShownState::Failed => JobState::Failed,
            ShownState::TimedOut => JobState::TimedOut,
            ShownState::Cancelled => JobState::Cancelled,
            ShownState::Skipped => JobState::Skipped,
        };
        shared.name()
    }

    pub fn ended(self) -> bool {
        self >= ShownState::Succeeded
    }
}

impl From<TaskOutcome> for ShownState {
    fn from(outcome: TaskOutcome) -> Self {
        match outcome {
            TaskOutcome::Failed => ShownState::Failed,
            TaskOutcome::TimedOut => ShownState::TimedOut,
            TaskOutcome::Cancelled => ShownState::Cancelled,
            TaskOutcome::Skipped => ShownState::Skipped,
            TaskOutcome::Succeeded => ShownState::Succeeded,
        }
    }
}

/// What `/state/ID` shows of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskView {
    pub state: ShownState,
    /// Attempts granted so far.
    pub attempt: u32,
    /// The live lease, or the last one of an ended task.
    pub token: Option<Token>,
    /// The verdict of a lease that still drains.
    pub ending: Option<VerdictKind>,
    /// For RETRYING: the cluster time at which the task is PENDING again.
    pub not_before_ms: Option<u64>,
    /// For PENDING: why the task may not start.
    pub holds: Holds,
    pub exit: Option<Exit>,
}

/// What `/leases/TOKEN` shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseView {
    pub task: TaskKey,
    pub attempt: u32,
    pub phase: LeasePhase,
    pub verdict: Option<VerdictKind>,
    pub master: Option<Master>,
    pub granted_ms: u64,
    pub started_ms: Option<u64>,
    pub ttl_ms: u64,
    pub parts: Vec<PartView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartView {
    pub node: NodeId,
    pub first_rank: u32,
    pub ranks: u16,
    /// In rank order.
    pub gpus: Vec<GpuUuid>,
    /// Thousandths of a shared GPU; 0 = whole GPUs.
    #[serde(with = "Extension::<128>")]
    pub share_milli: u16,
}
