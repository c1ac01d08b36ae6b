//! Leases, and the claims that keep resources for a task.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::outcome::VerdictKind;
use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{Amounts, Devices, Exit, GpuShare, IdleWarning, Server, VerdictCause};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub task: TaskKey,
    pub attempt: u32,
    pub phase: LeasePhase,
    pub granted_ms: u64,
    pub go_ms: Option<u64>,
    pub started_ms: Option<u64>,
    pub ttl_ms: u64,
    pub verdict: Option<Verdict>,
    #[serde(with = "Extension::<122>")]
    pub idle_warning: Option<Box<IdleWarning>>,
    /// Where rank 0 listens. Set at Go for several nodes, at Started for a single one.
    pub master: Option<Master>,
    /// Ordered by rank: each part holds the ranks from its `first_rank` on.
    pub parts: Vec<Part>,
    /// What the lease counts against its tenants' quotas.
    pub amounts: Amounts,
    /// `Meta::paused_ms` at the grant.
    #[serde(with = "Extension::<41>")]
    pub paused_ms: u64,
    /// Real time at which the last rank started, according to the agents; 0 = not reported.
    #[serde(with = "Extension::<42>")]
    pub told_start_ms: u64,
    /// Resource usage of the released parts.
    #[serde(with = "Extension::<45>")]
    pub consumed: Consumption,
    #[serde(with = "Extension::<65>")]
    pub fetch: ImagePull,
    /// Time of the last output or checkpoint, while the attempt is flagged as stalled; 0 = not flagged.
    #[serde(with = "Extension::<137>")]
    pub stalled_since_wall_ms: i64,
    /// The job was killed, so the attempt gets no grace period, or loses the rest of it.
    #[serde(with = "Extension::<146>")]
    pub killed: bool,
    /// Set if a preemption has shortened the grace period.
    #[serde(with = "Extension::<157>")]
    pub grace_cap: Option<GraceCap>,
    /// The portion of `amounts` that released parts have given back, oldest first.
    #[serde(with = "Extension::<147>")]
    pub returned: Vec<Returned>,
    /// Set once rank 0's agent has chosen the port of a job with `--ready`.
    #[serde(with = "Extension::<174>")]
    pub server: Option<Box<Server>>,
    /// The URLs of `JobSpec::servers` at the grant.
    #[serde(with = "Extension::<175>")]
    pub ready_urls: Vec<String>,
}

/// Resources that a gang released while its lease stayed open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Returned {
    /// Real time.
    pub at_ms: u64,
    /// `Meta::paused_ms` at that time.
    pub paused_ms: u64,
    pub amounts: Amounts,
}

/// The grace period that is left from the cluster time of a preemption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GraceCap {
    pub from_ms: u64,
    pub grace_ms: u64,
}

/// Tracks the nodes that are pulling the job's container image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePull {
    pub nodes: BTreeSet<NodeId>,
    /// Cluster time at which the latest pull finished; 0 = none has.
    pub over_ms: u64,
}

/// What the processes of an attempt used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consumption {
    /// Peak memory of any one rank; 0 = not reported.
    pub peak_mib: u64,
    /// CPU time of all ranks.
    pub cpu_ms: u64,
    /// The rank that was killed for exceeding the job's memory request.
    pub starved: Option<u32>,
    /// The attempt was ended by its stall timeout.
    #[serde(with = "Extension::<138>")]
    pub stalled: bool,
    #[serde(with = "Extension::<67>")]
    pub gpus: GpuUse,
    /// A rank in which a process was killed for lack of memory, whether the rank failed or not.
    #[serde(with = "Extension::<82>")]
    pub oom_killed: Option<u32>,
    /// The longest run time of a rank, by its node's monotonic clock; 0 = not reported.
    #[serde(with = "Extension::<103>")]
    pub run_ms: u64,
    /// The GPU memory for which the agent killed a share; 0 = it did not.
    #[serde(with = "Extension::<142>")]
    pub gpu_overrun_mib: u64,
    /// In a lease: the most specific evidence so far. In a closed attempt: the evidence that excused its failure.
    #[serde(with = "Extension::<158>")]
    pub evidence: Option<Evidence>,
    /// It wrote files in its own directory that the next attempt does not get.
    #[serde(with = "Extension::<189>")]
    pub left_files: bool,
    /// The part of `cpu_ms` that was spent in the kernel.
    #[serde(with = "Extension::<213>")]
    pub system_cpu_ms: u64,
    /// For each part that has reported. A job keeps these only for its newest attempt that has any.
    #[serde(with = "Extension::<280>")]
    pub parts: Vec<PartUse>,
}

/// What an attempt was granted on one node, and what it used there. `apply` fills in the grant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartUse {
    /// Among the attempt's nodes.
    pub position: u32,
    pub cores: u32,
    pub mem_mib: u64,
    pub cpu_ms: u64,
    /// The sum of its ranks' peaks.
    pub peak_mib: u64,
    /// In the order of [`Part::gpu_order`].
    pub gpus: Vec<GpuLoad>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuLoad {
    pub slot: u8,
    /// The number of samples of its load; 0 = the next two are not known.
    pub samples: u32,
    pub mean_pct: u8,
    pub peak_pct: u8,
    pub peak_mib: u32,
}

/// An infrastructure fault that coincided with an attempt's failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Evidence {
    pub finding: Finding,
    /// A rank on the affected node.
    pub rank: u32,
}

/// Ordered by how well each explains a failure, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Finding {
    Gpu,
    /// A health check of the node failed.
    Node,
    /// The node missed its heartbeats.
    Outage,
    /// The node could not reach that of rank 0.
    Network,
    /// A file system hung or rejected writes.
    Storage,
    /// Unrelated jobs fell silent together.
    SharedStall,
    DiskFull,
}

/// An attempt's GPU usage, as sampled by its agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuUse {
    /// The number of samples. `busy_sum` is the sum of their utilization, in percent.
    pub looks: u64,
    pub busy_sum: u64,
    /// Peak memory in use on any one GPU; 0 = not reported.
    pub peak_mib: u64,
}

impl GpuUse {
    /// Mean GPU utilization, in percent.
    pub fn busy_pct(self) -> Option<u32> {
        let mean = self.busy_sum.checked_div(self.looks)?;
        Some(u32::try_from(mean).unwrap_or(100).min(100))
    }

    fn add(&mut self, more: Self) {
        self.looks = self.looks.saturating_add(more.looks);
        self.busy_sum = self.busy_sum.saturating_add(more.busy_sum);
        self.peak_mib = self.peak_mib.max(more.peak_mib);
    }
}

impl PartUse {
    pub(crate) fn add_grant(&mut self, position: u32, part: &Part) {
        self.position = position;
        self.cores = part.cores_by_numa.iter().map(|cores| u32::from(*cores)).sum();
        self.mem_mib = part.mem_mib;
        self.gpus.resize(part.gpu_order.len(), GpuLoad::default());
        self.gpus.iter_mut().zip(&part.gpu_order).for_each(|(gpu, slot)| gpu.slot = *slot);
    }
}

impl Consumption {
    /// Merges in the usage of other ranks.
    pub(crate) fn add(&mut self, more: Self) {
        self.peak_mib = self.peak_mib.max(more.peak_mib);
        self.cpu_ms = self.cpu_ms.saturating_add(more.cpu_ms);
        self.system_cpu_ms = self.system_cpu_ms.saturating_add(more.system_cpu_ms);
        self.starved = self.starved.or(more.starved);
        self.oom_killed = self.oom_killed.or(more.oom_killed);
        self.run_ms = self.run_ms.max(more.run_ms);
        self.gpus.add(more.gpus);
        self.left_files |= more.left_files;
        self.gpu_overrun_mib = self.gpu_overrun_mib.max(more.gpu_overrun_mib);
        self.evidence = self.evidence.into_iter().chain(more.evidence).min();
        self.parts.extend(more.parts);
    }
}

impl Lease {
    /// Real time of the grant.
    pub fn taken_ms(&self) -> u64 {
        self.granted_ms.saturating_add(self.paused_ms)
    }

    /// Real time before which no rank started.
    pub(crate) fn earliest_start_ms(&self) -> u64 {
        self.go_ms.or(self.started_ms).unwrap_or(self.granted_ms).saturating_add(self.paused_ms)
    }

    /// Real time of the start, if the ranks have started.
    pub fn began_ms(&self) -> Option<u64> {
        let recorded_ms = self.started_ms?.saturating_add(self.paused_ms);
        Some(if self.told_start_ms == 0 { recorded_ms } else { self.told_start_ms })
    }

    /// Cluster time from which the start timeout runs; `None` while a node is pulling the job's image.
    pub fn starts_since_ms(&self) -> Option<u64> {
        self.fetch.nodes.is_empty().then(|| self.granted_ms.max(self.fetch.over_ms))
    }

    /// Real time of the start or, before it, of the grant.
    pub fn since_ms(&self) -> u64 {
        self.began_ms().unwrap_or_else(|| self.taken_ms())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LeasePhase {
    /// Several nodes: each prepares its part, and the last one to do so opens the barrier.
    Prepare,
    Go,
    Running,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Master {
    pub node: NodeId,
    pub port: u16,
}

/// Why a lease ends. The first verdict in log order stands, unless `jobs::blame` revises it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub kind: VerdictKind,
    pub rev: Revision,
    pub clock_ms: u64,
    /// The exit that decided it, if one did.
    pub exit: Option<Exit>,
    /// The node at fault, if there is one.
    pub node: Option<NodeId>,
    /// The job that preempted this lease.
    pub preemptor: Option<JobId>,
    /// The lease ends because its job's time slice is over.
    pub for_turn: bool,
    pub text: String,
    /// Another attempt would end the same way, so there is none.
    #[serde(with = "Extension::<12>")]
    pub in_vain: bool,
    /// `None` below feature level 7. Read it through [`Verdict::cause`].
    #[serde(with = "Extension::<237>")]
    pub recorded_cause: Option<VerdictCause>,
}

/// A lease's resources on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub node: NodeId,
    /// The node's epoch at the grant, or at its last registration that listed the token.
    pub epoch: u64,
    /// Slots of the node's GPUs as a mask; the ranks take them in `gpu_order`, `gpus_per_rank` each.
    pub gpus: u128,
    /// The same slots in rank order (the ring that the bandwidth model chose).
    pub gpu_order: Vec<u8>,
    pub first_rank: u32,
    pub ranks: u16,
    /// Cores taken from each NUMA domain, indexed as in the node's capacity.
    pub cores_by_numa: Vec<u16>,
    pub mem_mib: u64,
    pub state: PartState,
    pub exits: Vec<RankExit>,
    /// Devices shared by all ranks of the part.
    #[serde(with = "Extension::<58>")]
    pub devices: Devices,
    /// Set if the part holds only a share of its one GPU.
    #[serde(with = "Extension::<124>")]
    pub share: Option<GpuShare>,
}

/// A part's node, GPU slots, GPU share, cores by NUMA domain, and memory in MiB.
pub type PartResources<'a> = (NodeId, &'a [u8], Option<GpuShare>, &'a [u16], u64);

impl Part {
    /// Thousandths of all its GPUs together.
    pub fn gpu_milli(&self) -> u32 {
        self.gpus.count_ones() * GpuShare::milli_or_full(self.share)
    }

    /// Thousandths of its share; 0 = whole GPUs.
    pub fn share_milli(&self) -> u16 {
        self.share.map_or(0, |share| share.milli)
    }

    pub fn all_exited(&self) -> bool {
        self.exits.len() >= usize::from(self.ranks)
    }

    /// What `State::amounts_of` needs of a part.
    pub fn takes(&self) -> PartResources<'_> {
        (self.node, &self.gpu_order, self.share, &self.cores_by_numa, self.mem_mib)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PartState {
    Held,
    Prepared {
        port: u16,
    },
    Started,
    Exited,
    Released,
    /// Expired on a node whose kernel can't guarantee the kill: only its agent or an operator frees the part.
    Stuck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankExit {
    pub rank: u32,
    pub exit: Exit,
    pub cause: ExitCause,
    /// Real time at which the process ended; 0 = at the time of the report.
    #[serde(with = "Extension::<30>")]
    pub ended_ms: u64,
}

/// Why a process ended, as its shim saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExitCause {
    /// The process ended by itself.
    Own,
    /// Stopped because of the lease's verdict.
    Stopped,
    TimeLimit,
    LeaseEnd,
    GpuFault,
}

/// Resources kept for a waiting task after preemption, until the task starts, stops waiting, or `until_ms` has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// One part per node; its resources are free already, or held by leases that drain.
    pub parts: Vec<PlacementPart>,
    /// The preempted leases.
    pub victims: Vec<Token>,
    /// The sum of the parts.
    pub amounts: Amounts,
    /// Cluster time at which the claim ends.
    pub until_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementPart {
    pub node: NodeId,
    pub epoch: u64,
    /// Slots in rank order.
    pub gpu_order: Vec<u8>,
    pub cores_by_numa: Vec<u16>,
    pub mem_mib: u64,
    #[serde(with = "Extension::<59>")]
    pub devices: Devices,
    #[serde(with = "Extension::<125>")]
    pub share: Option<GpuShare>,
}
