//! The resources that a job or a step requests or holds.

use client::agents::srun_steps::SrunStep;

use super::job_view::{SlurmJob, Unit};
use super::states::State;

/// Totals over all nodes.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    pub cpus: u32,
    /// 0 = not known, or not set apart.
    pub mem_mib: u64,
    pub nodes: u32,
    /// `gpu` or `shard`.
    pub gres: &'static str,
    pub gres_count: u32,
}

impl Resources {
    /// What the job has or had, or else what it waits for.
    pub fn of_job(seen: &SlurmJob) -> Self {
        let (gres, gres_count) = seen.gres();
        Self { cpus: seen.cpus(), mem_mib: seen.mem_mib(), nodes: seen.node_count(), gres, gres_count }
    }

    /// `None` while the job waits, and if it never got nodes.
    pub fn allocated(seen: &SlurmJob) -> Option<Self> {
        (seen.recorded() != State::Pending && !seen.nodes().is_empty()).then(|| Self::of_job(seen))
    }

    /// As in Slurm, a request includes the defaults for what it leaves open, but not the rest of an exclusive node.
    pub fn requested(seen: &SlurmJob) -> Self {
        let (shape, mut resources) = (&seen.shape, Self::of_job(seen));
        if shape.whole_nodes {
            resources.cpus = shape.cores_per_rank.max(1) * seen.rank_count();
        }
        if !shape.is_gpu_share() {
            resources.gres_count = shape.nodes.max(1) * shape.ranks_per_node.max(1) * shape.gpus_per_rank;
        }
        resources
    }

    /// `None` if the step's size was not recorded. Steps share the job's memory.
    pub fn of_step(seen: &SlurmJob, step: &SrunStep) -> Option<Self> {
        let (gres, of_job) = seen.gres();
        let gres_count = if seen.shape.is_gpu_share() && step.gpus > 0 { of_job } else { step.gpus };
        let nodes = step.nodes.len() as u32;
        (step.cores > 0).then_some(Self { cpus: step.cores, mem_mib: 0, nodes, gres, gres_count })
    }

    pub fn cpus_per_node(self) -> u32 {
        self.cpus / self.nodes.max(1)
    }

    /// `cpu=8,mem=64G,node=1,billing=8,gres/gpu=2`.
    pub fn render(self, unit: Unit) -> String {
        let Self { cpus, mem_mib, nodes, gres, gres_count } = self;
        let mem = if mem_mib == 0 { String::new() } else { format!(",mem={}", unit.size(mem_mib)) };
        let gpus = if gres_count == 0 { String::new() } else { format!(",gres/{gres}={gres_count}") };
        format!("cpu={cpus}{mem},node={nodes},billing={cpus}{gpus}")
    }
}
