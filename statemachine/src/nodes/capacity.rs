//! How many cores and how much memory a part gets on a node.
//!
//! What a job requests is exact. What it leaves open is a range, from the least with which it starts to the most that
//! it takes. Every test of whether a job fits uses the least. `apply` accepts any amount in the range, and the planner
//! chooses one with [`HostRange::share_of`].
//!
//! On a node with unified memory, the memory of a part includes that of its GPUs.

use std::ops::RangeInclusive;

use vocabulary::enforcement::{DEFAULT_MEMORY, NOT_LIMITED};

use super::gpu_share::memory_of_share;
use crate::record::{Alloc, Bounds, GpuHealth, GpuShare, MILLI_PER_GPU, Node, PerGpu, to_milli};
use crate::spec::{HostResources, Shape};

/// Memory in MiB of a rank that asks for none and uses no GPU.
pub const DEFAULT_MEM_MIB: u64 = 1_024;
/// GPUs of one node: the bits of a `u128`.
pub const MAX_GPUS: usize = 128;

/// All resources of a node. A shape that names no cores or no memory gets a share of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeCapacity {
    pub gpus: u32,
    pub cores: u32,
    pub mem_mib: u64,
    /// Memory of the largest GPU.
    pub gpu_mem_mib: u32,
    /// The agent reported that a job without `--mem` may use more than was reserved for it. Every agent of this release
    /// does, but logs of earlier ones must replay: there the reservation could be a hard limit, and was never halved.
    pub is_default_memory_soft: bool,
    /// As [`Node::has_unified_memory`].
    pub has_unified_memory: bool,
}

/// The cores and memory that one part may have, for all its ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRange {
    pub cores: RangeInclusive<u32>,
    pub mem_mib: RangeInclusive<u64>,
    /// The GPU thousandths by which it shares what is free; `None` if it shares the node with no other job.
    gpu_milli: Option<u32>,
}

/// What is free on a node.
#[derive(Clone, Copy, Debug)]
pub struct FreeResources {
    pub cores: u32,
    pub mem_mib: u64,
    /// Thousandths of healthy GPUs.
    pub gpu_milli: u32,
}

impl Shape {
    /// The range in which the site's rules keep unrequested cores and memory.
    pub fn per_gpu(&self) -> PerGpu {
        self.node_selector.as_ref().map(|selector| selector.per_gpu).unwrap_or_default()
    }

    pub(crate) fn set_per_gpu(&mut self, bounds: PerGpu) {
        if bounds != self.per_gpu() {
            self.node_selector.get_or_insert_default().per_gpu = bounds;
            self.node_selector.take_if(|selector| selector.is_empty());
        }
    }
}

impl FreeResources {
    pub fn on(node: &Node, alloc: &Alloc) -> Self {
        let mut gpu_milli = 0;
        for (slot, gpu) in (0..=u8::MAX).zip(&node.gpus).take(MAX_GPUS) {
            let rest = || alloc.shared.get(&slot).map_or(0, |rest| rest.milli.into());
            if gpu.health == GpuHealth::Ok {
                gpu_milli += if alloc.free_gpus & (1 << slot) != 0 { MILLI_PER_GPU } else { rest() };
            }
        }
        Self { cores: cores_of(&alloc.cores_free), mem_mib: alloc.mem_free_mib, gpu_milli }
    }
}

impl NodeCapacity {
    pub fn from_node(node: &Node) -> Self {
        Self {
            gpus: u32::try_from(node.gpus.len()).unwrap_or(u32::MAX),
            cores: cores_of(&node.cores_by_numa),
            mem_mib: node.mem_mib,
            gpu_mem_mib: node.gpus.iter().map(|gpu| gpu.mem_mib).max().unwrap_or(0),
            is_default_memory_soft: node.enforced.get(DEFAULT_MEMORY).is_some_and(|means| means == NOT_LIMITED),
            has_unified_memory: node.has_unified_memory,
        }
    }

    /// The least cores and memory (MiB) with which a part of `shape` starts on such a node.
    pub fn request(&self, shape: &Shape) -> (u32, u64) {
        let (cores, mem_mib) = self.nominal(shape);
        self.least(shape, cores, mem_mib)
    }

    /// The amounts that a part of `shape` may have on such a node.
    pub fn range(&self, shape: &Shape) -> HostRange {
        let (cores, mem_mib) = self.nominal(shape);
        let (least_cores, least_mem_mib) = self.least(shape, cores, mem_mib);
        if shape.host == HostResources::Whole {
            let most_mem_mib = if shape.mem_mib_per_rank == 0 { self.mem_mib.max(mem_mib) } else { mem_mib };
            return HostRange {
                cores: least_cores..=least_cores,
                mem_mib: least_mem_mib..=most_mem_mib,
                gpu_milli: None,
            };
        }
        let gpu_milli = shape.gpus_per_node().saturating_mul(self.milli_per_gpu(shape));
        HostRange { cores: least_cores..=cores, mem_mib: least_mem_mib..=mem_mib, gpu_milli: Some(gpu_milli) }
    }

    /// The requested cores and memory. If the shape names none: with GPUs a share of the node in proportion to the GPUs
    /// taken (at least one core), without GPUs one core and 1 GiB per rank.
    fn nominal(&self, shape: &Shape) -> (u32, u64) {
        let ranks = u32::from(shape.ranks_per_node);
        let gpus = shape.gpus_per_node();
        let portion = |total: u64| {
            let of_gpus = total.saturating_mul(u64::from(gpus)) / u64::from(self.gpus).max(1);
            match shape.share_request() {
                None => of_gpus,
                Some(_) => of_gpus.saturating_mul(self.milli_per_gpu(shape).into()) / u64::from(MILLI_PER_GPU),
            }
        };
        let allowed = self.allowed_by_rules(shape);
        let cores = match (shape.cores_per_rank, gpus) {
            (0, 0) => ranks,
            (0, _) => u32::try_from(allowed.cores.nearest_to(portion(self.cores.into()))).unwrap_or(u32::MAX).max(1),
            (each, _) => u32::from(each).saturating_mul(ranks),
        };
        let mem_mib = match (shape.mem_mib_per_rank, gpus) {
            (0, 0) => DEFAULT_MEM_MIB.saturating_mul(u64::from(ranks)),
            (0, _) if self.has_unified_memory => allowed.mem_mib.nearest_to(DEFAULT_MEM_MIB),
            (0, _) => allowed.mem_mib.nearest_to(portion(self.mem_mib)),
            (each, _) => each.saturating_mul(u64::from(ranks)),
        };
        if !self.has_unified_memory {
            return (cores, mem_mib);
        }
        // Nothing limits what a job allocates on a whole GPU, so it gets the GPU's full part of the node's memory.
        let milli = self.milli_per_gpu(shape);
        if milli == MILLI_PER_GPU {
            return (cores, mem_mib.max(portion(self.mem_mib)));
        }
        (cores, mem_mib.saturating_add(memory_of_share(self.gpu_mem_mib, milli)))
    }

    /// The lower ends of the range, given the nominal amounts.
    fn least(&self, shape: &Shape, cores: u32, mem_mib: u64) -> (u32, u64) {
        if shape.host == HostResources::Exact {
            return (cores, mem_mib);
        }
        let has_gpus = shape.gpus_per_rank > 0;
        let allowed = self.allowed_by_rules(shape);
        let cores = match shape.host {
            // Every lease holds a core, so a job that holds all of them has the node to itself.
            HostResources::Whole => cores.max(self.cores),
            _ if has_gpus && shape.cores_per_rank == 0 => {
                cores.div_ceil(2).max(u32::try_from(allowed.cores.least).unwrap_or(u32::MAX))
            }
            _ => cores,
        };
        let may_halve_memory =
            has_gpus && shape.mem_mib_per_rank == 0 && self.is_default_memory_soft && !self.has_unified_memory;
        (cores, if may_halve_memory { mem_mib.div_ceil(2).max(allowed.mem_mib.least) } else { mem_mib })
    }

    /// The shape's bounds per GPU, for all its GPUs on such a node.
    fn allowed_by_rules(&self, shape: &Shape) -> PerGpu {
        let PerGpu { cores, mem_mib } = shape.per_gpu();
        if cores == Bounds::ANY && mem_mib == Bounds::ANY {
            return PerGpu::default();
        }
        let gpu_milli = u64::from(shape.gpus_per_node()) * u64::from(self.milli_per_gpu(shape));
        let scale = |each: u64| each.saturating_mul(gpu_milli) / u64::from(MILLI_PER_GPU);
        let for_part = |each: Bounds| Bounds { least: scale(each.least), most: scale(each.most) };
        PerGpu { cores: for_part(cores), mem_mib: for_part(mem_mib) }
    }

    fn milli_per_gpu(&self, shape: &Shape) -> u32 {
        shape.share_request().map_or(to_milli(1), |request| GpuShare::milli_or_full(request.on_gpu(self.gpu_mem_mib)))
    }
}

impl HostRange {
    /// The cores and memory to grant: the part of what is free that the job's GPUs are of the free GPUs, within the
    /// range. Taking more would leave too little for the jobs that come for the node's other GPUs.
    pub fn share_of(&self, free: FreeResources) -> (u32, u64) {
        let Some(gpu_milli) = self.gpu_milli else { return (*self.cores.end(), *self.mem_mib.end()) };
        let part = |all: u64| all.saturating_mul(gpu_milli.into()) / u64::from(free.gpu_milli.max(gpu_milli).max(1));
        let cores = u32::try_from(part(free.cores.into())).unwrap_or(u32::MAX);
        (
            cores.clamp(*self.cores.start(), *self.cores.end()),
            part(free.mem_mib).clamp(*self.mem_mib.start(), *self.mem_mib.end()),
        )
    }
}

/// [`NodeCapacity::request`] on this node.
pub fn request_on(node: &Node, shape: &Shape) -> (u32, u64) {
    NodeCapacity::from_node(node).request(shape)
}

/// [`NodeCapacity::range`] on this node.
pub fn range_on(node: &Node, shape: &Shape) -> HostRange {
    NodeCapacity::from_node(node).range(shape)
}

/// The cores and memory that a new part of `shape` gets, if it fits.
pub fn share_on(node: &Node, alloc: &Alloc, shape: &Shape) -> (u32, u64) {
    match shape.host {
        HostResources::Exact => request_on(node, shape),
        HostResources::UpTo | HostResources::Whole => range_on(node, shape).share_of(FreeResources::on(node, alloc)),
    }
}

pub fn cores_of(by_numa: &[u16]) -> u32 {
    by_numa.iter().fold(0u32, |sum, cores| sum.saturating_add(u32::from(*cores)))
}
