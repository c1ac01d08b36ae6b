//! What the shim stores about an srun task, in `tasks/STEP.TASK/` of the rank's directory beside the task's log.

use std::path::{Path, PathBuf};
use std::{fs, io};

use job_runtime::atomic_file::{self, Durability};
use job_runtime::steps::task_log::{Task, TaskExit};
use serde::{Deserialize, Serialize};

pub const TASKS: &str = "tasks";
const RECORD: &str = "record";

pub fn task_dir(rank_dir: &Path, step: u32, task: u32) -> PathBuf {
    rank_dir.join(TASKS).join(format!("{step}.{task}"))
}

/// Times are wall times in ms.
#[derive(Serialize, Deserialize)]
pub struct TaskRecord {
    pub task: Task,
    pub started_ms: u64,
    pub exit: Option<TaskExit>,
    pub ended_ms: u64,
}

impl TaskRecord {
    pub fn dir(&self, rank_dir: &Path) -> PathBuf {
        task_dir(rank_dir, self.task.step, self.task.task)
    }

    pub fn write(&self, rank_dir: &Path) -> io::Result<()> {
        atomic_file::write_private(&self.dir(rank_dir).join(RECORD), &serde_json::to_vec(self)?, Durability::Unsynced)
    }

    pub fn read(task_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(task_dir.join(RECORD)).ok()?).ok()
    }

    pub fn list(rank_dir: &Path) -> Vec<Self> {
        let entries = fs::read_dir(rank_dir.join(TASKS)).into_iter().flatten().flatten();
        entries.filter_map(|entry| Self::read(&entry.path())).collect()
    }
}
