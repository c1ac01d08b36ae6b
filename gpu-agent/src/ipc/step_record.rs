//! What the shim stores about the part of an srun step on its node, in `srun-steps/NUMBER` of the rank's directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use job_runtime::atomic_file::{self, Durability};
use job_runtime::steps::task_log::{StepSize, TaskExit, TaskUsage};
use serde::{Deserialize, Serialize};

pub const STEPS: &str = "srun-steps";

/// Times are wall times in ms.
#[derive(Debug, Serialize, Deserialize)]
pub struct StepRecord {
    pub number: u32,
    pub name: String,
    /// On all nodes.
    pub tasks: u32,
    pub started_ms: u64,
    /// 0 while a task runs.
    pub ended_ms: u64,
    /// The worst exit so far: the highest signal, or else the highest code.
    pub exit: TaskExit,
    #[serde(default)]
    pub size: StepSize,
    #[serde(default)]
    pub usage: StepUsage,
}

/// What the step's tasks on this node used, as far as they have ended and were measured.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StepUsage {
    pub tasks: u32,
    pub user_cpu_ms: u64,
    pub system_cpu_ms: u64,
    /// The sum of the tasks' peaks.
    pub total_mem_mib: u64,
    pub max_mem_mib: u64,
    pub max_mem_task: u32,
}

impl StepUsage {
    pub fn add(&mut self, task: u32, usage: TaskUsage) {
        self.tasks = self.tasks.saturating_add(1);
        self.user_cpu_ms = self.user_cpu_ms.saturating_add(usage.user_cpu_ms);
        self.system_cpu_ms = self.system_cpu_ms.saturating_add(usage.system_cpu_ms);
        self.total_mem_mib = self.total_mem_mib.saturating_add(usage.peak_mem_mib);
        if usage.peak_mem_mib > self.max_mem_mib {
            (self.max_mem_mib, self.max_mem_task) = (usage.peak_mem_mib, task);
        }
    }
}

impl StepRecord {
    pub fn path(&self, rank_dir: &Path) -> PathBuf {
        rank_dir.join(STEPS).join(self.number.to_string())
    }

    pub fn write(&self, rank_dir: &Path) -> io::Result<()> {
        atomic_file::write_private(&self.path(rank_dir), &serde_json::to_vec(self)?, Durability::Unsynced)
    }

    pub fn list(rank_dir: &Path) -> Vec<Self> {
        let entries = fs::read_dir(rank_dir.join(STEPS)).into_iter().flatten().flatten();
        // A file that is still being written has a longer name.
        let complete =
            entries.filter(|entry| entry.file_name().to_str().is_some_and(|name| name.parse::<u32>().is_ok()));
        complete.filter_map(|entry| serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()).collect()
    }
}
