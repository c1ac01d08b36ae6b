//! Ranks the nodes for a CPU-only job, so that it strands no GPU while another node has room. A GPU is stranded if the
//! cores or memory without which no job starts on it are taken. `cpu-job-share` bounds that; this orders within it.

use statemachine::nodes::fit::{FreeResources, NodeCapacity};
use statemachine::record::to_milli;

/// What a CPU-only part does to a node's GPUs, the most harmless first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GpuImpact {
    NoGpus,
    LeavesEnough,
    /// The free GPUs are left with less than half of their share of cores or memory.
    Strands,
}

impl GpuImpact {
    pub(crate) fn of(total: NodeCapacity, free: FreeResources, (cores, mem_mib): (u32, u64)) -> Self {
        if total.gpus == 0 {
            return Self::NoGpus;
        }
        let half_share = |all: u64| all.saturating_mul(free.gpu_milli.into()) / u64::from(to_milli(total.gpus)) / 2;
        let leaves_enough = u64::from(free.cores.saturating_sub(cores)) >= half_share(total.cores.into())
            && free.mem_mib.saturating_sub(mem_mib) >= half_share(total.mem_mib);
        if leaves_enough { Self::LeavesEnough } else { Self::Strands }
    }
}
