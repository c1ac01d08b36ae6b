//! What a job or a step used, as its nodes measured it.

use client::agents::srun_steps::SrunStep;
use vocabulary::Verdict;

use super::job_view::SlurmJob;
use crate::format::tres::Tres;

/// The usage of a set of tasks. The tasks of a whole job are its ranks, and include the steps that run in them.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// At least 1.
    pub tasks: u32,
    pub user_cpu_ms: u64,
    pub system_cpu_ms: u64,
    /// The highest peak of one task.
    pub max_mem_mib: u64,
    pub max_mem_node: Option<String>,
    pub max_mem_task: Option<u32>,
    /// The sum of the tasks' peaks.
    pub total_mem_mib: Option<u64>,
    gpus: u32,
    mean_gpu_busy_pct: Option<u32>,
    /// 0 = not measured.
    max_gpu_mem_mib: u64,
}

impl Usage {
    /// `None` until the attempt has ended, and if a lost node may not have reported its part.
    pub fn of_job(seen: &SlurmJob) -> Option<Self> {
        let attempt =
            seen.ended_attempt().filter(|attempt| attempt.peak_mem_mib > 0 && attempt.verdict != Verdict::Lost)?;
        let has_one_rank = seen.rank_count() == 1;
        Some(Self {
            tasks: seen.rank_count(),
            user_cpu_ms: attempt.cpu_ms.saturating_sub(attempt.system_cpu_ms),
            system_cpu_ms: attempt.system_cpu_ms,
            max_mem_mib: attempt.peak_mem_mib,
            max_mem_node: attempt.nodes.first().filter(|_| attempt.nodes.len() == 1).cloned(),
            max_mem_task: has_one_rank.then_some(0),
            total_mem_mib: has_one_rank.then_some(attempt.peak_mem_mib),
            gpus: seen.gpus,
            mean_gpu_busy_pct: attempt.gpu_busy_pct,
            max_gpu_mem_mib: attempt.peak_gpu_mem_mib,
        })
    }

    /// `job`: the usage of the step's job.
    pub fn of_step(step: &SrunStep, job: Option<&Self>) -> Option<Self> {
        let usage = step.complete_usage()?;
        // A task's RSS counts shared pages once per process, but it cannot have used more than its rank.
        let max_mem_mib = usage.max_mem_mib.min(job.map_or(u64::MAX, |job| job.max_mem_mib));
        Some(Self {
            tasks: usage.tasks,
            user_cpu_ms: usage.user_cpu_ms,
            system_cpu_ms: usage.system_cpu_ms,
            max_mem_mib,
            max_mem_node: Some(step.max_mem_node.clone()),
            max_mem_task: Some(usage.max_mem_task),
            total_mem_mib: Some(usage.total_mem_mib.min(max_mem_mib.saturating_mul(usage.tasks.into()))),
            ..Self::default()
        })
    }

    /// Removes the CPU time that these steps show, so that the rows of a job's steps add up to the job's.
    pub fn without_cpu_of(mut self, steps: &[SrunStep]) -> Self {
        for usage in steps.iter().filter_map(SrunStep::complete_usage) {
            self.user_cpu_ms = self.user_cpu_ms.saturating_sub(usage.user_cpu_ms);
            // Records that early releases stored count all of a job's time as user time.
            let excess = usage.system_cpu_ms.saturating_sub(self.system_cpu_ms);
            self.system_cpu_ms = self.system_cpu_ms.saturating_sub(usage.system_cpu_ms);
            self.user_cpu_ms = self.user_cpu_ms.saturating_sub(excess);
        }
        self
    }

    pub fn cpu_ms(&self) -> u64 {
        self.user_cpu_ms.saturating_add(self.system_cpu_ms)
    }

    /// Over the tasks, or over the GPUs, like the next two.
    pub fn mean(&self) -> Tres {
        let tasks = u64::from(self.tasks);
        Tres {
            cpu_ms: Some(self.cpu_ms() / tasks),
            mem_mib: self.total_mem_mib.map_or(0, |total| total / tasks),
            gpu_mem_mib: if self.gpus == 1 { self.max_gpu_mem_mib } else { 0 },
            gpu_busy_pct: self.mean_gpu_busy_pct,
        }
    }

    pub fn max(&self) -> Tres {
        Tres {
            cpu_ms: (self.tasks == 1).then(|| self.cpu_ms()),
            mem_mib: self.max_mem_mib,
            gpu_mem_mib: self.max_gpu_mem_mib,
            gpu_busy_pct: self.mean_gpu_busy_pct.filter(|_| self.gpus == 1),
        }
    }

    pub fn total(&self) -> Tres {
        Tres {
            cpu_ms: Some(self.cpu_ms()),
            mem_mib: self.total_mem_mib.unwrap_or(0),
            gpu_mem_mib: 0,
            gpu_busy_pct: None,
        }
    }
}
