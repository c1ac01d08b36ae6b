//! Nodes: their GPUs, links and free resources.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{DeviceLinks, Devices, GpuCause, GpuShare, MissingGpu, NodeHistory, OutCause};

/// What registration and health reports change about a node. Grants rewrite `Alloc` only, which is smaller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// Where the agent serves logs, `host:port`.
    pub address: String,
    /// Host name or IP at which ranks on other machines reach a rank here.
    pub host: String,
    /// A random id in the agent's directory: an agent with another directory counts as another node.
    pub machine_id: [u8; 16],
    pub boot_id: [u8; 16],
    /// Grows with each registration; a message of an older epoch changes nothing. The high 32 bits count restores from
    /// a backup, the low 32 registrations since the last restore.
    pub epoch: u64,
    pub version: String,
    pub class: ClassId,
    pub cores_by_numa: Vec<u16>,
    pub mem_mib: u64,
    pub gpus: Vec<Gpu>,
    pub simulated: bool,
    pub kill: KillStrength,
    pub admin: NodeAdmin,
    /// Jobs whose launch failed here by the node's fault since the last good launch.
    pub launch_fails: Vec<JobId>,
    pub labels: BTreeMap<String, String>,
    pub registered_clock_ms: u64,
    /// Missing prerequisites for which the agent has rejected jobs since it registered: user names for accounts, and
    /// the agent's own names for the rest.
    #[serde(with = "Extension::<31>")]
    pub lacks: BTreeSet<String>,
    /// The key of the machine that is authorized to act as this node.
    #[serde(with = "Extension::<34>")]
    pub key: MachineKey,
    /// The agent's description of how it enforces memory, core and device limits; empty = not reported.
    #[serde(with = "Extension::<50>")]
    pub enforced: BTreeMap<String, String>,
    /// GPUs that an operator took out of service, and why. It outlasts boots, and the absence of the GPU.
    #[serde(with = "Extension::<52>")]
    pub withheld: BTreeMap<GpuUuid, String>,
    /// Devices other than GPUs.
    #[serde(with = "Extension::<55>")]
    pub devices: Devices,
    /// Which of these are linked.
    #[serde(with = "Extension::<83>")]
    pub linked: DeviceLinks,
    #[serde(with = "Extension::<105>")]
    pub probation: Probation,
    #[serde(with = "Extension::<162>")]
    pub fence_status: FenceStatus,
    #[serde(with = "Extension::<159>")]
    pub last_outage: Option<Outage>,
    /// The last version of the GPU driver that the agent reported; empty = none.
    #[serde(with = "Extension::<218>")]
    pub driver: String,
    /// Oldest first.
    #[serde(with = "Extension::<219>")]
    pub missing_gpus: Vec<MissingGpu>,
    #[serde(with = "Extension::<220>")]
    pub history: NodeHistory,
    /// For the GPUs in `withheld`, except those withheld below feature level 7.
    #[serde(with = "Extension::<235>")]
    pub withheld_causes: BTreeMap<GpuUuid, GpuCause>,
    /// When the last call of the fence program ended, if it failed.
    #[serde(with = "Extension::<240>")]
    pub fence_failed_wall_ms: Option<i64>,
    /// Its GPUs have no memory of their own, and take theirs from `mem_mib`.
    #[serde(with = "Extension::<282>")]
    pub has_unified_memory: bool,
}

/// A period without heartbeats, in cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    pub from_ms: u64,
    /// `None` while it lasts.
    pub until_ms: Option<u64>,
    /// The node's epoch when it began.
    pub epoch: u64,
    #[serde(with = "Extension::<206>")]
    pub last_sign: LastSign,
}

/// The latest that the cluster has learnt of a node during its outage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastSign {
    #[default]
    None,
    /// Its agent reported or registered at this cluster time. A node that returns does so before the leader records
    /// the end of the outage.
    Heard { at_ms: u64 },
    /// An operator or the fence program has said that it is off.
    ConfirmedDead,
}

/// What the fence program has claimed about a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceStatus {
    #[default]
    Unfenced,
    /// The program reported the node off in this epoch, and the node has not booted since.
    Fenced { epoch: u64 },
    /// The node responded afterwards without a reboot, so the program can't be trusted.
    Survived,
}

impl FenceStatus {
    pub fn after_reboot(self) -> Self {
        if self == Self::Survived { self } else { Self::Unfenced }
    }
}

/// The time after a fault in which a node is likely to fail again. `probation` has the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probation {
    /// Cluster time at which it ends; 0 = the node never had a fault.
    pub until_ms: u64,
    /// The node has not registered since the fault.
    pub awaits_return: bool,
}

/// A machine removed from a secure cluster. The record is permanent, because certificates never expire.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedMachine {
    pub name: String,
    pub is_replica: bool,
}

/// What kills a rank's processes when its shim dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KillStrength {
    /// The shim is init of the ranks' PID namespace, so the kernel kills all of them with it.
    PidNamespace,
    Cgroup,
    /// Process groups only: a silent node's parts become Stuck.
    Weak,
}

impl KillStrength {
    /// As in the CONTAINMENT column of `ares nodes`. `apply` stores these names.
    pub fn name(self) -> &'static str {
        match self {
            Self::PidNamespace => "pidns",
            Self::Cgroup => "cgroup",
            Self::Weak => "weak",
        }
    }
}

impl Node {
    /// Epochs between two restores from a backup.
    const EPOCHS_PER_GENERATION: u64 = 1 << 32;

    /// The cluster was restored from a backup: all earlier epochs are over, and no agent has registered yet.
    pub(crate) fn begin_generation(&mut self) {
        self.epoch = (self.epoch / Self::EPOCHS_PER_GENERATION + 1).saturating_mul(Self::EPOCHS_PER_GENERATION);
    }

    /// An agent has registered since the last restore.
    pub fn has_registered(&self) -> bool {
        !self.epoch.is_multiple_of(Self::EPOCHS_PER_GENERATION)
    }

    /// Overrides reported GPU health with the operators' drains. Call this after every change to the GPUs.
    pub(crate) fn withhold(&mut self) {
        let name = &self.name;
        for (slot, gpu) in self.gpus.iter_mut().enumerate().filter(|(_, gpu)| gpu.is_present()) {
            if let Some(reason) = self.withheld.get(&gpu.uuid) {
                gpu.health = GpuHealth::Quarantined;
                gpu.xid = 0;
                gpu.reason = format!("{reason}; ares gpu release {name}:{slot} brings it back");
                gpu.recorded_cause = self.withheld_causes.get(&gpu.uuid).copied();
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeAdmin {
    Ready,
    /// Gets no new work.
    Out {
        reason: String,
        /// The cluster time at which remaining jobs are requeued; `None` if they may finish or were already evicted.
        evict_ms: Option<u64>,
        /// Cluster time at which the node takes work again by itself; 0 = only when an operator resumes it.
        #[serde(with = "Extension::<3>")]
        back_ms: u64,
        /// `None` below feature level 7. Read it through [`NodeAdmin::cause`].
        #[serde(with = "Extension::<231>")]
        recorded_cause: Option<OutCause>,
    },
}

impl NodeAdmin {
    /// Why the node is out of service, if it is.
    pub fn reason(&self) -> Option<&str> {
        match self {
            NodeAdmin::Ready => None,
            NodeAdmin::Out { reason, .. } => Some(reason),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    pub uuid: GpuUuid,
    pub gpu_type: GpuTypeId,
    pub mem_mib: u32,
    /// Index into the node's `cores_by_numa`.
    pub numa: u8,
    pub health: GpuHealth,
    pub reason: String,
    pub xid: u16,
    /// `None` below feature level 7, and may be without a reason. Read it through [`Gpu::cause`].
    #[serde(with = "Extension::<233>")]
    pub recorded_cause: Option<GpuCause>,
}

impl Gpu {
    pub fn name(&self) -> String {
        self.uuid.name(self.gpu_type.is_slice())
    }

    /// The node no longer registers the GPU, and only its slot is left.
    pub fn has_left(&self) -> bool {
        !self.is_present() && self.cause() == GpuCause::Left
    }

    /// The GPU is in the node, whatever its health.
    pub fn is_present(&self) -> bool {
        self.health != GpuHealth::Gone
    }

    /// Whether the driver reported a fault, which only a reboot or an operator clears.
    pub fn is_faulty(&self) -> bool {
        self.is_faulty_at(crate::LEVEL)
    }

    pub(crate) fn is_faulty_at(&self, level: u16) -> bool {
        // A registration does not report the number of an XID.
        let has_xid = self.xid != 0 || level >= 4 && self.cause() == GpuCause::Xid;
        self.health == GpuHealth::Quarantined || self.health == GpuHealth::DrainWhenIdle && has_xid
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GpuHealth {
    Ok,
    /// Gets no new lease; running work may finish.
    DrainWhenIdle,
    Quarantined,
    Dirty,
    Unresponsive,
    /// The UUID vanished. The slot stays until the node registers again without leases on it.
    Gone,
}

/// What a machine has free and what holds the rest: the only node record that a grant rewrites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alloc {
    /// Slots held by neither a lease nor an orphan, healthy or not.
    pub free_gpus: u128,
    pub cores_free: Vec<u16>,
    pub mem_free_mib: u64,
    /// The lease of each slot that is held whole. `State::gpu_holders` includes shares.
    pub holders: BTreeMap<u8, Token>,
    /// Leases with a part here that is not Released.
    pub leases: Vec<Token>,
    /// Attempts that run here without a live lease; their slots stay taken until the agent has killed them.
    pub orphans: Vec<Orphan>,
    #[serde(with = "Extension::<56>")]
    pub devices_free: Devices,
    /// The remainder of each shared GPU, by slot.
    #[serde(with = "Extension::<126>")]
    pub shared: BTreeMap<u8, GpuShare>,
    /// `None` if `cpu-job-share` does not restrict this node.
    #[serde(with = "Extension::<272>")]
    pub cpu_jobs: Option<CpuJobs>,
}

/// What the parts without GPUs hold together on a GPU node, and the most that they may.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CpuJobs {
    pub cores: u32,
    pub mem_mib: u64,
    pub max_cores: u32,
    pub max_mem_mib: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphan {
    pub token: Token,
    pub job: JobId,
    pub gpus: u128,
    #[serde(with = "Extension::<57>")]
    pub devices: Devices,
}

/// How the GPUs and NICs of a node are linked; equal nodes share one record. Bandwidths are in MB/s (10^6
/// bytes/s), one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Class {
    /// Number of GPUs; the matrices below are row-major `gpus x gpus`.
    pub gpus: u8,
    /// NVLinks between each pair; 0 = none.
    pub nvlinks: Vec<u8>,
    /// PCIe class of each pair, even where NVLink connects it.
    pub pci: Vec<PciClass>,
    pub nvlink_mbps_per_link: u32,
    /// The NVLinks end in a switch: every subset of GPUs has equal bandwidth.
    pub nvswitch: bool,
    pub pcie_mbps: u32,
    pub inter_socket_mbps: u32,
    pub intel_cpu: bool,
    /// GPUs can reach each other's memory without staging in host memory.
    pub p2p: bool,
    /// NUMA domain of each GPU, as index from 0.
    pub numa: Vec<u8>,
    pub nics: Vec<Nic>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PciClass {
    #[default]
    Same,
    Pix,
    Pxb,
    Phb,
    Node,
    Sys,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Nic {
    pub name: String,
    pub mbps: u32,
    /// PCIe class from the NIC to each GPU.
    pub class_to_gpu: Vec<PciClass>,
}
