//! `cpu-job-share`: the parts without GPUs together hold at most this share of a GPU node's cores and memory. The rest
//! stays for the jobs that come for its GPUs.
//!
//! The node's `Alloc` carries both the bound and the amounts held, so whatever asks `fit` observes it.

use std::collections::BTreeMap;

use super::fit::{DEFAULT_MEM_MIB, NodeCapacity, cores_of};
use crate::accounting::WHOLE_PPM;
use crate::id::{JobId, NodeId};
use crate::record::{Alloc, CpuJobs};
use crate::spec::{HostResources, Shape};
use crate::state::State;

/// It leaves each GPU the half share with which a job starts on it.
pub const DEFAULT_CPU_JOB_SHARE_PPM: u32 = 500_000;

impl CpuJobs {
    /// The bound of an empty node; `None` if it has none.
    pub fn on_idle_node(node: NodeCapacity, share_ppm: Option<u32>) -> Option<Self> {
        let share_ppm = share_ppm?;
        if node.gpus == 0 || share_ppm >= WHOLE_PPM {
            return None;
        }
        if share_ppm == 0 {
            return Some(Self::default());
        }
        let part_of = |all: u64| all.saturating_mul(share_ppm.into()) / u64::from(WHOLE_PPM);
        // However small the node is, a job that requests nothing fits.
        let max_cores = u32::try_from(part_of(node.cores.into())).unwrap_or(u32::MAX).max(1);
        Some(Self { max_cores, max_mem_mib: part_of(node.mem_mib).max(DEFAULT_MEM_MIB), ..Self::default() })
    }
}

/// The cores and memory that the share leaves to a new part of `shape`; the highest numbers if it does not bind it.
pub fn room_in_share(cpu_jobs: Option<CpuJobs>, shape: &Shape) -> (u32, u64) {
    const UNBOUNDED: (u32, u64) = (u32::MAX, u64::MAX);
    let Some(CpuJobs { cores, mem_mib, max_cores, max_mem_mib }) = cpu_jobs else { return UNBOUNDED };
    // An exclusive job is charged for the GPUs that it blocks, so only a share of 0 keeps it out.
    if shape.gpus_per_rank > 0 || shape.host == HostResources::Whole && max_cores > 0 {
        return UNBOUNDED;
    }
    (max_cores.saturating_sub(cores), max_mem_mib.saturating_sub(mem_mib))
}

impl Alloc {
    /// Counts a part against the share, unless it has `gpus`.
    pub fn take_cpu_job_share(&mut self, gpus: u128, cores_by_numa: &[u16], mem_mib: u64) {
        if let Some(held) = &mut self.cpu_jobs
            && gpus == 0
        {
            held.cores = held.cores.saturating_add(cores_of(cores_by_numa));
            held.mem_mib = held.mem_mib.saturating_add(mem_mib);
        }
    }

    /// The reverse of `take_cpu_job_share`.
    pub fn release_cpu_job_share(&mut self, gpus: u128, cores_by_numa: &[u16], mem_mib: u64) {
        if let Some(held) = &mut self.cpu_jobs
            && gpus == 0
        {
            held.cores = held.cores.saturating_sub(cores_of(cores_by_numa));
            held.mem_mib = held.mem_mib.saturating_sub(mem_mib);
        }
    }

    /// Leaves as much of the share as is left both here and in `other`.
    pub fn intersect_cpu_job_share(&mut self, other: &Alloc) {
        if let (Some(held), Some(other)) = (&mut self.cpu_jobs, other.cpu_jobs) {
            held.cores = held.cores.max(other.cores);
            held.mem_mib = held.mem_mib.max(other.mem_mib);
        }
    }
}

impl State {
    pub fn cpu_job_share_ppm(&self) -> Option<u32> {
        self.meta.settings.planning.cpu_job_share_ppm
    }

    /// Gives each GPU node the bound that the policy now has. Running parts stay, even above it.
    pub(crate) fn apply_cpu_job_share(&mut self) {
        let nodes = self.nodes.iter().filter(|(_, node)| !node.value.gpus.is_empty());
        for id in nodes.map(|(id, _)| *id).collect::<Vec<NodeId>>() {
            self.recount(id);
        }
    }

    /// The live jobs for which enough nodes are large enough now, but not under this share.
    pub(crate) fn jobs_too_large_for_share(&self, share_ppm: u32) -> Vec<JobId> {
        let mut known: BTreeMap<&Shape, bool> = BTreeMap::new();
        let mut jobs = Vec::new();
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
            let shape = &job.value.spec.shape;
            let is_ruled_out =
                || self.has_nodes_for(shape, self.cpu_job_share_ppm()) && !self.has_nodes_for(shape, Some(share_ppm));
            if shape.gpus_per_rank == 0 && *known.entry(shape).or_insert_with(is_ruled_out) {
                jobs.push(*id);
            }
        }
        jobs
    }

    /// Whether enough idle nodes would have the cores and memory for a shape without GPUs.
    fn has_nodes_for(&self, shape: &Shape, share_ppm: Option<u32>) -> bool {
        let is_large_enough = |node: &NodeCapacity| {
            let (cores, mem_mib) = node.request(shape);
            let (most_cores, most_mem_mib) = room_in_share(CpuJobs::on_idle_node(*node, share_ppm), shape);
            cores <= most_cores.min(node.cores) && mem_mib <= most_mem_mib.min(node.mem_mib)
        };
        let allowed = self.nodes.iter().map(|(_, node)| &node.value).filter(|node| shape.allows(node));
        allowed.map(NodeCapacity::from_node).filter(is_large_enough).count() >= usize::from(shape.nodes.max(1))
    }
}
