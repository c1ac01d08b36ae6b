//! The attributes of a node that matter for placement. Nodes with equal signatures are interchangeable.

use smallvec::SmallVec;
use statemachine::nodes::fit::{FreeResources, MAX_GPUS, NodeCapacity, cores_of};
use statemachine::record::{Alloc, Counts, CpuJobs, GpuHealth, GpuShare, Node, to_milli};
use statemachine::spec::Shape;
use statemachine::{ClassId, GpuTypeId, State, UserId};

use crate::topology::links::Mask;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeSignature {
    pub total: NodeCapacity,
    pub class: ClassId,
    pub service: ServiceState,
    /// The node holds as many leases as it may.
    pub is_full: bool,
    /// It has returned from a fault recently.
    pub is_on_probation: bool,
    pub cores_free: u32,
    pub mem_free_mib: u64,
    pub cpu_jobs: Option<CpuJobs>,
    /// By GPU type, in the order of the slots.
    pub kinds: SmallVec<[GpusOfType; 1]>,
    /// What is left of healthy shared GPUs, sorted.
    shared: Vec<(GpuTypeId, GpuShare)>,
    /// Other devices that are free, by type.
    pub devices_free: Counts,
    /// The size of the largest linked set of free devices, for the types whose links are declared.
    pub linked_free: Counts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServiceState {
    In,
    Out,
    /// In service, but silent for too long.
    Silent,
}

/// How much of a node is unused, the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Vacancy {
    GpusInUse,
    /// Only jobs without GPUs run there, so it can still take a job that needs all its GPUs.
    AllGpusFree,
    Empty,
}

/// A node's GPUs of one type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GpusOfType {
    pub gpu_type: GpuTypeId,
    /// GPUs that are present, healthy or not.
    pub present: Mask,
    /// Healthy and free.
    pub usable: Mask,
    /// Free, but unhealthy.
    pub sick: u32,
    /// Unhealthy, free or not.
    pub unhealthy: u32,
    /// Memory of the smallest one.
    pub mem_mib: u32,
}

impl GpusOfType {
    /// Healthy GPUs, free or not.
    pub fn healthy(&self) -> u32 {
        self.present.count_ones() - self.unhealthy
    }
}

impl NodeSignature {
    pub fn new(state: &State, node: &Node, alloc: &Alloc, service: ServiceState, is_full: bool) -> Self {
        let mut kinds: SmallVec<[GpusOfType; 1]> = SmallVec::new();
        for (slot, gpu) in node.gpus.iter().take(MAX_GPUS).enumerate() {
            let at = kinds.iter().position(|kind| kind.gpu_type == gpu.gpu_type).unwrap_or_else(|| {
                kinds.push(GpusOfType {
                    gpu_type: gpu.gpu_type,
                    present: 0,
                    usable: 0,
                    sick: 0,
                    unhealthy: 0,
                    mem_mib: u32::MAX,
                });
                kinds.len() - 1
            });
            let (kind, bit) = (&mut kinds[at], 1 << slot);
            kind.mem_mib = kind.mem_mib.min(gpu.mem_mib);
            kind.present |= if gpu.is_present() { bit } else { 0 };
            kind.unhealthy += u32::from(gpu.is_present() && gpu.health != GpuHealth::Ok);
            if alloc.free_gpus & bit != 0 {
                let is_healthy = gpu.health == GpuHealth::Ok;
                kind.usable |= if is_healthy { bit } else { 0 };
                kind.sick += u32::from(!is_healthy);
            }
        }
        let mut shared = Vec::new();
        for (slot, rest) in alloc.shared.iter().filter(|(_, rest)| rest.milli > 0) {
            let healthy = node.gpus.get(usize::from(*slot)).filter(|gpu| gpu.health == GpuHealth::Ok);
            shared.extend(healthy.map(|gpu| (gpu.gpu_type, *rest)));
        }
        shared.sort_unstable();
        Self {
            total: NodeCapacity::from_node(node),
            class: node.class,
            service,
            is_full,
            is_on_probation: node.is_on_probation(state.meta.clock_ms),
            cores_free: cores_of(&alloc.cores_free),
            mem_free_mib: alloc.mem_free_mib,
            cpu_jobs: alloc.cpu_jobs,
            kinds,
            shared,
            devices_free: if alloc.devices_free.is_empty() { Counts::new() } else { alloc.devices_free.counts() },
            linked_free: if node.devices.is_empty() { Counts::new() } else { node.linked.most_of(&alloc.devices_free) },
        }
    }

    /// The signature of a node in service with this much free.
    pub fn with_free(state: &State, node: &Node, alloc: &Alloc) -> Self {
        Self::new(state, node, alloc, ServiceState::In, false)
    }

    /// Whether the node is in service, with no job and no unhealthy GPU.
    pub fn is_idle(&self) -> bool {
        let has_all = |kind: &GpusOfType| kind.usable == kind.present;
        self.service == ServiceState::In && self.cores_free == self.total.cores && self.kinds.iter().all(has_all)
    }

    pub fn vacancy(&self) -> Vacancy {
        if self.kinds.iter().any(|kind| kind.usable.count_ones() < kind.healthy()) {
            Vacancy::GpusInUse
        } else if self.cores_free < self.total.cores {
            Vacancy::AllGpusFree
        } else {
            Vacancy::Empty
        }
    }

    /// In service, and may take one more lease.
    pub fn has_room(&self) -> bool {
        self.service == ServiceState::In && !self.is_full
    }

    pub fn free(&self) -> FreeResources {
        let whole: u32 = self.kinds.iter().map(|kind| kind.usable.count_ones()).sum();
        let gpu_milli = to_milli(whole) + self.shared.iter().map(|(_, rest)| u32::from(rest.milli)).sum::<u32>();
        FreeResources { cores: self.cores_free, mem_mib: self.mem_free_mib, gpu_milli }
    }

    /// The cores that a part of the shape would get, and by how many percent its cores or memory would fall short of
    /// its full share.
    pub fn share_for(&self, shape: &Shape) -> (u32, u8) {
        let range = self.total.range(shape);
        let (cores, mem_mib) = range.share_of(self.free());
        let missing =
            |got: u64, most: u64| if got < most { (most - got).saturating_mul(100).div_ceil(most) } else { 0 };
        let percent = missing(cores.into(), (*range.cores.end()).into()).max(missing(mem_mib, *range.mem_mib.end()));
        (cores, percent as u8)
    }

    /// The first device of which the shape needs more than are free, and how many are.
    pub fn short_device<'s>(&self, shape: &'s Shape) -> Option<(&'s str, u32)> {
        let free = |of: &str| self.devices_free.get(of).copied().unwrap_or(0);
        let (of, _) = shape.devices()?.iter().find(|(of, needs)| free(of) < **needs)?;
        Some((of.as_str(), free(of)))
    }

    /// Whether the shape would get devices of a type that are not all linked, on a node that has such links.
    pub fn splits_devices(&self, shape: &Shape) -> bool {
        let mut requested = shape.devices().into_iter().flatten();
        requested.any(|(of, needs)| self.linked_free.get(of).is_some_and(|most| most < needs))
    }

    /// What is left of each shared GPU of this type.
    pub fn remainders(&self, kind: &GpusOfType) -> impl Iterator<Item = GpuShare> {
        self.shared.iter().filter(|(gpu_type, _)| *gpu_type == kind.gpu_type).map(|(_, rest)| *rest)
    }

    /// The largest share with this `GpuShare::user` that fits on a GPU of this type.
    pub fn largest_free_milli(&self, kind: &GpusOfType, user: Option<UserId>) -> u16 {
        if kind.usable != 0 {
            return GpuShare::FULL;
        }
        self.remainders(kind).filter(|rest| rest.user == user).map(|rest| rest.milli).max().unwrap_or(0)
    }

    pub fn kind(&self, gpu_type: GpuTypeId) -> Option<&GpusOfType> {
        self.kinds.iter().find(|kind| kind.gpu_type == gpu_type)
    }
}
