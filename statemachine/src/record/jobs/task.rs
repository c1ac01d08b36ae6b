//! Tasks, their attempts and results.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::outcome::{EndCause, Exit};
use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{Consumption, GuestLocation, TaskOutcome, VerdictCause, VerdictKind, Versioned};

/// A task's record. It exists from the time the task first leaves PENDING until its job leaves memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub phase: Phase,
    /// Attempts granted so far; the n-th attempt has number n.
    pub attempt: u32,
    pub used: AttemptCounts,
    /// Excused attempts since the last one that was not excused; at the limit the job is put on hold.
    pub excused_in_row: u16,
    /// Nodes that the next attempt avoids if it can, newest last, at most 8.
    pub avoid: VecDeque<NodeId>,
    /// The newest 20 attempts, newest last.
    pub attempts: VecDeque<AttemptRow>,
    /// Committed once; never replaced.
    pub result: Option<TaskResult>,
    /// The token of the last grant, for `/fencing/job/`; absent before the first one.
    pub fence: Option<Versioned<Token>>,
    /// Attempts that ended to make room for another task; only these count against the limit on preemptions.
    pub displaced: u16,
    /// The newest checkpoint that an attempt recorded.
    pub checkpoint: Option<Box<Checkpoint>>,
    pub had: TimeSliceUsage,
    /// GPU time of the attempts that ended at feature level 4 or above, including those no longer in `attempts`.
    #[serde(with = "Extension::<149>")]
    pub held_gpu_ms: u64,
}

impl Task {
    pub(crate) fn raise_fence(&mut self, token: Token, rev: Revision) {
        match &mut self.fence {
            Some(fence) => {
                fence.value = token;
                fence.bump(rev);
            }
            none => *none = Some(Versioned::new(rev, token)),
        }
    }
}

/// A checkpoint from which a later attempt can resume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// As the job named it, at most `MAX_CHECKPOINT_PATH_BYTES`; opaque here.
    pub path: String,
    /// The attempt that recorded it.
    pub attempt: u32,
    /// Real time.
    pub clock_ms: u64,
    /// The job's own step count; 0 = not given.
    pub step: u64,
    /// The path is that of a [`CheckpointVersion`](crate::record::Snapshot).
    #[serde(with = "Extension::<168>")]
    pub is_managed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Pending,
    Retrying { not_before_ms: u64 },
    Leased { token: Token },
    Ended { outcome: TaskOutcome },
}

/// Attempts by what ended them; only `retries` counts against `Retry::max`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptCounts {
    pub retries: u16,
    pub lost: u16,
    pub launch: u16,
    pub gpu_fault: u16,
    pub preempted: u16,
    pub timeout: u16,
    /// Refused by a node that lacks what the job needs, such as its user's account. These count against no limit.
    #[serde(with = "Extension::<33>")]
    pub refused: u32,
}

impl AttemptCounts {
    /// Attempts that ended by no fault of the job.
    pub fn excused(&self) -> u16 {
        self.lost.saturating_add(self.launch).saturating_add(self.gpu_fault)
    }
}

/// A task's usage so far, counted against its time slice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeSliceUsage {
    /// GPU time and run time of the attempts that ended.
    pub gpu_ms: u64,
    pub run_ms: u64,
    /// Whether the time slice was used up, by the policy when the last attempt ended. Stored so that a later policy
    /// change does not reorder the queue.
    pub turn: bool,
    /// Attempts preempted by time slicing.
    pub given: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptRow {
    pub attempt: u32,
    pub token: Token,
    pub verdict: VerdictKind,
    pub exit: Option<Exit>,
    pub nodes: Vec<NodeId>,
    /// These three are in real time.
    pub granted_ms: u64,
    pub started_ms: Option<u64>,
    pub ended_ms: u64,
    /// The verdict's text for users; empty where the kind says it all.
    pub text: String,
    /// The job that preempted this attempt.
    pub preemptor: Option<JobId>,
    /// For PREEMPTED: GPU-milliseconds of work since the attempt's newest checkpoint, or since its start.
    pub lost_gpu_ms: u64,
    #[serde(with = "Extension::<46>")]
    pub consumed: Consumption,
    /// Set if it ran in a partner cluster; `nodes` is empty then.
    #[serde(with = "Extension::<100>")]
    pub stay: Option<Box<GuestLocation>>,
    /// Thousandths of GPUs that it was granted; 0 if it ended below feature level 4.
    #[serde(with = "Extension::<150>")]
    pub gpu_milli: u32,
    /// What it was granted on all nodes together. Zero for `HostResources::Exact`, where the request determines it.
    #[serde(with = "Extension::<209>")]
    pub cores_and_mem_mib: (u32, u64),
    /// `None` if it ended below feature level 7, here or in a partner. Read it through [`AttemptRow::verdict_cause`].
    #[serde(with = "Extension::<238>")]
    pub recorded_cause: Option<VerdictCause>,
}

impl AttemptRow {
    /// What made the attempt fail, where that is known.
    pub fn cause(&self) -> Option<EndCause> {
        if self.verdict == VerdictKind::Failed && self.consumed.stalled {
            return Some(EndCause::Stalled);
        }
        let is_starved = self.verdict == VerdictKind::Failed && self.consumed.starved.is_some();
        let is_overrun = self.verdict == VerdictKind::Failed && self.consumed.gpu_overrun_mib > 0;
        is_overrun.then_some(EndCause::GpuMemory).or(is_starved.then_some(EndCause::OutOfMemory))
    }
}

/// The committed result of a task: written once, when its last lease closes, with that lease's token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskResult {
    pub outcome: TaskOutcome,
    /// Absent if the task never had a lease.
    pub token: Option<Token>,
    pub attempt: u32,
    pub exit: Option<Exit>,
    pub rev: Revision,
    pub wall_ms: i64,
    /// What ended the task before it could start, unless a user did; or what made its last attempt fail.
    pub cause: Option<EndCause>,
}
