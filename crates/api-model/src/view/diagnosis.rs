//! Why a job failed, and what the ranks of a running job are doing.

use schemars::JsonSchema;
use serde::Serialize;

use super::format::Timestamp;

/// Derived from the job's output on request, for callers who may read its logs.
#[derive(Default, Serialize, JsonSchema)]
pub struct Diagnosis {
    /// The finding in one sentence.
    pub summary: String,
    /// The attempt that the summary describes; 0 for an array.
    pub attempt: u32,
    /// The rank to look at first.
    pub rank: Option<u32>,
    /// Set if the process is an srun task on that rank's node.
    pub task: Option<StepTask>,
    /// The global rank of a process that a launcher such as torchrun started under that rank.
    pub worker: Option<u32>,
    /// The first error across ranks and attempts.
    pub first_error: Option<RankError>,
    /// The error of the last failed attempt, if it is a different one.
    pub last_error: Option<RankError>,
    /// The ranks of the running attempt.
    pub ranks: Vec<RankStatus>,
    /// The tasks of its running srun steps, without memory and GPU metrics.
    pub tasks: Vec<RankStatus>,
    /// For an array: its failed tasks by error, the largest group first.
    pub groups: Vec<ErrorGroup>,
    /// Evidence that is missing, such as that of an unreachable node, and what resets the stall timer.
    pub notes: Vec<String>,
}

/// The error that ended an attempt.
#[derive(Default, Serialize, JsonSchema)]
pub struct RankError {
    pub attempt: u32,
    /// Null if the attempt stalled and no rank stands out.
    pub rank: Option<u32>,
    /// Set if the process is an srun task on that rank's node.
    pub task: Option<StepTask>,
    /// The global rank of a process that a launcher such as torchrun started under this rank.
    pub worker: Option<u32>,
    pub node: Option<String>,
    pub time: Option<Timestamp>,
    /// CUDA_OUT_OF_MEMORY, HOST_OUT_OF_MEMORY, NCCL_TIMEOUT, COLLECTIVE_TIMEOUT, MISSING_MODULE, DISK_FULL, PEER_LOST,
    /// PEER_UNREACHABLE, PEER_ON_LOOPBACK, SHARED_MEMORY_FULL, WRITE_FAILED, GPU_UUID_REJECTED, RANK_VARIABLES_UNSET,
    /// PEER_ON_OTHER_NETWORK, NVLINK_FABRIC, GPU_MEMORY or STALLED;
    /// null for other errors.
    pub cause: Option<String>,
    pub summary: String,
    /// The error message, or else how the process ended.
    pub message: String,
    /// The error message with the end of its traceback, or else the rank's last lines.
    pub quote: Vec<String>,
    pub advice: Option<String>,
}

#[derive(Default, Serialize, JsonSchema)]
pub struct RankStatus {
    pub rank: u32,
    /// Set if the process is an srun task on that rank's node.
    pub task: Option<StepTask>,
    pub node: String,
    /// RUNNING, EXITED or UNKNOWN.
    pub state: String,
    /// The age of its last output.
    pub silent_ms: Option<u64>,
    pub last_line: Option<String>,
    /// Host memory.
    pub mem_mib: Option<u64>,
    /// The mean over its GPUs, like the next two.
    pub gpu_busy_pct: Option<u64>,
    pub gpu_mem_mib: Option<u64>,
    pub power_watts: Option<u64>,
    /// How it differs from the other ranks.
    pub differs: Vec<String>,
}

/// A task of srun.
#[derive(Clone, PartialEq, Serialize, JsonSchema)]
pub struct StepTask {
    pub step: u32,
    pub task: u32,
    /// From srun's --output and --error.
    pub files: Vec<String>,
}

impl StepTask {
    /// As `ares logs --task` takes it.
    pub fn label(&self) -> String {
        format!("{}.{}", self.step, self.task)
    }
}

/// Tasks of an array that failed in the same way.
#[derive(Serialize, JsonSchema)]
pub struct ErrorGroup {
    /// That of the first task.
    pub error: RankError,
    pub tasks: Vec<FailedTask>,
}

#[derive(Serialize, JsonSchema)]
pub struct FailedTask {
    pub index: u32,
    /// The name that commands take, such as 17_5. For a task that was rerun, it names the rerun.
    pub task: String,
    /// Its parameters, if the array is a sweep.
    pub item: Option<String>,
}
