//! Keeps CPU-only jobs from stranding GPUs, by taking the cores or memory without which no GPU job starts on them.
//!
//! Such nodes rank last. And if a cycle strands GPUs while a GPU job waits, `plan` repeats it without those starts, and
//! keeps the result that uses more GPUs. A fixed reserve would idle cores that nobody waits for, and a job that needs
//! them might never start.

use statemachine::TaskKey;
use statemachine::command::PlacementPart;
use statemachine::nodes::fit::{FreeResources, NodeCapacity, cores_of};
use statemachine::record::{Job, to_milli};
use statemachine::settings::OrderBy;

use crate::plan::cycle::Cycle;
use crate::queue::fair_share::is_aged;
use crate::queue::tenant_queue::is_running_array;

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

impl Cycle<'_> {
    /// Whether these parts would strand GPUs, and their job must let GPU jobs go first.
    pub(crate) fn yields_to_gpu_jobs(&self, task: TaskKey, job: &Job, parts: &[PlacementPart]) -> bool {
        let state = self.nodes.state;
        let strands = |part: &PlacementPart| {
            let Some((node, alloc)) = self.nodes.node(part.node) else { return false };
            let takes = (cores_of(&part.cores_by_numa), part.mem_mib);
            GpuImpact::of(NodeCapacity::from_node(node), FreeResources::on(node, alloc), takes) == GpuImpact::Strands
        };
        if parts.iter().any(|part| !part.gpu_order.is_empty()) || !parts.iter().any(strands) {
            return false;
        }
        // A waiting array has a planned start all the time, which would exempt every task. Only tasks that take most of
        // a node need it: the node was drained for them, and would be drained again.
        let takes_most_of_node = |part: &PlacementPart| {
            let Some((node, _)) = self.nodes.node(part.node) else { return false };
            let total = NodeCapacity::from_node(node);
            cores_of(&part.cores_by_numa) > total.cores / 2 || part.mem_mib > total.mem_mib / 2
        };
        let continues_array =
            self.array_starts(task.job).placed > 0 || is_running_array(job) && !parts.iter().any(takes_most_of_node);
        let keeps_start = self.carryover.planned.contains(&task.job) && !continues_array;
        let is_urgent = state.preempts_by_class(job) || is_aged(state, task);
        state.meta.settings.planning.order == OrderBy::Fair && !keeps_start && !is_urgent
    }
}
