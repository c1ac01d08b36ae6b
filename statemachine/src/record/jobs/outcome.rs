//! How processes, attempts and tasks end.

use serde::{Deserialize, Serialize};

use crate::id::JobId;

/// How a task ended. The order matters: a job's outcome is the first of these that occurs among its tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskOutcome {
    Failed,
    TimedOut,
    Cancelled,
    Skipped,
    Succeeded,
}

impl TaskOutcome {
    /// In the order of a job's outcome.
    pub const ALL: [TaskOutcome; 5] = [
        TaskOutcome::Failed,
        TaskOutcome::TimedOut,
        TaskOutcome::Cancelled,
        TaskOutcome::Skipped,
        TaskOutcome::Succeeded,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EndCause {
    /// The job could not meet its deadline any more.
    Deadline,
    /// This parent did not end as the job required.
    Parent(JobId),
    /// A rank needed more memory than the job requested.
    OutOfMemory,
    /// No rank wrote output or recorded a checkpoint within the stall timeout.
    Stalled,
    /// It used more GPU memory than its share.
    GpuMemory,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// 0 if a signal ended the process.
    pub code: i32,
    /// 0 = none.
    pub signal: u8,
}

impl Exit {
    pub fn ok(self) -> bool {
        self.code == 0 && self.signal == 0
    }

    /// As a shell shows it: the exit code, or 128 + signal.
    pub fn shell_code(self) -> u8 {
        if self.signal > 0 { 128u8.saturating_add(self.signal) } else { (self.code & 0xff) as u8 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VerdictKind {
    Succeeded,
    Failed,
    TimedOut,
    Cancelled,
    Lost,
    /// The launch failed by the job's fault: uses up a retry like a failure.
    LaunchJob,
    /// The launch failed by a node's fault, or not every part started in time: excused.
    LaunchNode,
    GpuFault,
    Preempted,
}

impl VerdictKind {
    /// A node or one of its GPUs failed under the attempt.
    pub fn is_of_machine(self) -> bool {
        matches!(self, VerdictKind::Lost | VerdictKind::GpuFault)
    }

    pub fn name(self) -> &'static str {
        let shared = match self {
            VerdictKind::Succeeded => vocabulary::Verdict::Succeeded,
            VerdictKind::Failed => vocabulary::Verdict::Failed,
            VerdictKind::TimedOut => vocabulary::Verdict::TimedOut,
            VerdictKind::Cancelled => vocabulary::Verdict::Cancelled,
            VerdictKind::Lost => vocabulary::Verdict::Lost,
            VerdictKind::LaunchJob => vocabulary::Verdict::LaunchFailed,
            VerdictKind::LaunchNode => vocabulary::Verdict::LaunchFailedByNode,
            VerdictKind::GpuFault => vocabulary::Verdict::GpuFault,
            VerdictKind::Preempted => vocabulary::Verdict::Preempted,
        };
        shared.name()
    }
}
