//! The input of a diagnosis.

use std::fmt;

use crate::{Output, Progress};

/// Signal numbers are those of Linux, whatever the client runs on.
pub(crate) const SIGABRT: u32 = 6;
const CRASH_SIGNALS: [(u32, &str); 5] = [(4, "SIGILL"), (6, "SIGABRT"), (7, "SIGBUS"), (8, "SIGFPE"), (11, "SIGSEGV")];
const STOP_SIGNALS: [(u32, &str); 2] = [(9, "SIGKILL"), (15, "SIGTERM")];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exit {
    pub code: i32,
    /// 0 = none.
    pub signal: u32,
}

impl Exit {
    /// A negative code is a signal, as in Python.
    pub fn from_return_code(code: i32) -> Self {
        Self { code: code.max(0), signal: code.min(0).unsigned_abs() }
    }

    /// A shell exits with 128 + N if signal N killed its last command.
    pub(crate) fn effective_signal(self) -> u32 {
        if (129..160).contains(&self.code) { self.code.unsigned_abs() - 128 } else { self.signal }
    }

    pub(crate) fn is_crash(self) -> bool {
        CRASH_SIGNALS.iter().any(|(number, _)| *number == self.effective_signal())
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.signal {
            0 => write!(f, "exited with code {}", self.code)?,
            number => write!(f, "was killed by signal {number}")?,
        }
        let name = CRASH_SIGNALS.into_iter().chain(STOP_SIGNALS).find(|(number, _)| *number == self.effective_signal());
        name.map_or(Ok(()), |(_, name)| write!(f, " ({name})"))
    }
}

/// A task of srun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId {
    pub step: u32,
    pub task: u32,
}

/// Where a process is blocked.
#[derive(Default)]
pub struct Wait {
    pub worker: Option<u32>,
    pub state: String,
}

#[derive(Clone, Copy, Default)]
pub struct Gpu {
    pub busy_pct: Option<u64>,
    pub mem_mib: u64,
    pub power_watts: Option<u64>,
}

/// What is known about one rank in one attempt, or about an srun task on its node. Times of 0 are unknown.
#[derive(Default)]
pub struct Evidence {
    pub rank: u32,
    pub node: String,
    pub task: Option<TaskId>,
    /// The task's output files.
    pub files: Vec<String>,
    /// It only holds its node for the steps of a batch script.
    pub is_placeholder: bool,
    /// Why its node provided nothing.
    pub unavailable: Option<String>,
    /// The recorded checkpoint, if it was gone when the attempt started.
    pub missing_checkpoint: Option<String>,
    pub output: Output,
    pub progress: Progress,
    pub exit: Option<Exit>,
    /// Ares or srun signalled it before it ended.
    pub stopped: bool,
    /// One of the rank's processes was killed for lack of memory.
    pub oom_killed: bool,
    pub started_unix_ms: i64,
    pub ended_unix_ms: i64,
    pub waits: Vec<Wait>,
    pub silent_ms: Option<u64>,
    pub mem_mib: Option<u64>,
    pub gpus: Vec<Gpu>,
}

impl Evidence {
    /// Its number among its peers.
    pub(crate) fn index(&self) -> u32 {
        self.task.map_or(self.rank, |id| id.task)
    }

    pub(crate) fn step(&self) -> Option<u32> {
        self.task.map(|id| id.step)
    }

    pub(crate) fn own_exit(&self) -> Option<Exit> {
        self.exit.filter(|_| !self.stopped)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.own_exit().is_some_and(|exit| exit != Exit::default())
    }

    /// `rank 1 on n2`, `task 3 of step 0 on n2`, or `worker 5 (rank 1 on n2)`.
    pub(crate) fn name(&self, worker: Option<u32>) -> String {
        let name = match self.task {
            Some(TaskId { step, task }) => format!("task {task} of step {step} on {}", self.node),
            None => format!("rank {} on {}", self.rank, self.node),
        };
        worker.map_or(name.clone(), |worker| format!("worker {worker} ({name})"))
    }
}
