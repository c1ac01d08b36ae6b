//! Measures a task of srun from its supervisor, whose descendants are exactly the task's processes.
//!
//! Memory is the sum of their RSS. Reading PSS could block the supervisor, which also relays the task's output.

use std::fs;
use std::time::Duration;

use job_runtime::steps::task_log::TaskUsage;

use super::accounting::{DUTY_CYCLE_DIVISOR, FIRST_SAMPLE_DELAY_MS, MAX_SAMPLE_INTERVAL_MS, ReapedUsage, kib};
use crate::clock::boot_ms;
use crate::ipc::record::PROC;
use crate::sys::kernel_text;

/// Times are in ms of CLOCK_BOOTTIME.
pub struct TaskMeter {
    began: u64,
    next_sample_at: u64,
    /// The highest sample, in bytes.
    peak: u64,
}

impl TaskMeter {
    pub fn start() -> Self {
        let began = boot_ms();
        Self { began, next_sample_at: began + FIRST_SAMPLE_DELAY_MS, peak: 0 }
    }

    /// The time until the next sample is due.
    pub fn wait(&self) -> Duration {
        Duration::from_millis(self.next_sample_at.saturating_sub(boot_ms()))
    }

    pub fn sample_if_due(&mut self) {
        let now = boot_ms();
        if now < self.next_sample_at {
            return;
        }
        self.peak = self.peak.max(descendants_rss());
        let took = boot_ms().saturating_sub(now);
        let interval = (now.saturating_sub(self.began) / 2).clamp(FIRST_SAMPLE_DELAY_MS, MAX_SAMPLE_INTERVAL_MS);
        self.next_sample_at = now + interval.max(took * DUTY_CYCLE_DIVISOR);
    }

    pub fn total(&self) -> TaskUsage {
        let ReapedUsage { user_cpu_ms, system_cpu_ms, largest } = ReapedUsage::now();
        // The samples may have missed the peak of the largest process.
        TaskUsage { user_cpu_ms, system_cpu_ms, peak_mem_mib: self.peak.max(largest).div_ceil(1 << 20) }
    }
}

/// In bytes, without mapped files. It follows the lists of children, since each task of a node would otherwise scan all
/// processes.
fn descendants_rss() -> u64 {
    let (mut unvisited, mut bytes) = (children("self"), 0);
    while let Some(pid) = unvisited.pop() {
        let status = kernel_text::read(format!("{PROC}/{pid}/status")).unwrap_or_default();
        bytes += kib(&status, ["RssAnon", "RssShmem"]) << 10;
        unvisited.extend(children(&pid));
    }
    bytes
}

/// The children of all threads of a process.
fn children(process: &str) -> Vec<String> {
    let mut found = Vec::new();
    for thread in fs::read_dir(format!("{PROC}/{process}/task")).into_iter().flatten().flatten() {
        let list = kernel_text::read(thread.path().join("children")).unwrap_or_default();
        found.extend(list.split_ascii_whitespace().map(str::to_owned));
    }
    found
}
