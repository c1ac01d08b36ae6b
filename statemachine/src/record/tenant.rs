//! Tenants, their queues and priorities. `tenants::quota` has the rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{MILLI_PER_GPU, to_milli};
use crate::encoding::extension::Extension;
use crate::id::*;
pub use crate::settings::Policy;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    pub name: String,
    pub parent: Option<TenantId>,
    /// The tenant's own jobs that have not ended.
    pub live_jobs: u64,
    /// Bytes of the bodies of the tenant's own jobs in memory, including ended ones until they are archived.
    pub body_bytes: u64,
    /// The tenant's own open leases.
    pub leases: u64,
    pub policy: Policy,
    /// Resources in open leases.
    pub used: Amounts,
    /// What was used when the policy last changed: a limit that is lowered below the current use is no violation.
    pub used_at_change: Amounts,
    pub usage: Usage,
    /// The tenant is removed, but keeps its record so that its old jobs have a name.
    pub removed: bool,
    /// The portion of `used` that released parts have given back. It adds nothing to `usage`.
    #[serde(with = "Extension::<148>")]
    pub returned: Amounts,
}

impl Policy {
    /// The guarantees in thousandths of a GPU, the unit of [`Amounts`].
    pub fn guarantees_milli(&self) -> impl Iterator<Item = (GpuTypeId, u32)> {
        self.guaranteed.iter().map(|(gpu_type, gpus)| (*gpu_type, to_milli(*gpus)))
    }

    pub fn guaranteed_milli(&self, gpu_type: GpuTypeId) -> Option<u32> {
        self.guaranteed.get(&gpu_type).copied().map(to_milli)
    }

    /// Whether any limit applies to the tenant's usage.
    pub fn is_bounded(&self) -> bool {
        self.limit != Ceiling::default() || !self.may_borrow
    }
}

/// Upper bounds; absent = none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ceiling {
    /// GPUs of all types together.
    pub gpus: Option<u32>,
    pub by_type: BTreeMap<GpuTypeId, u32>,
    pub cores: Option<u32>,
    pub mem_mib: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "StoredAmounts", into = "StoredAmounts")]
pub struct Amounts {
    /// Thousandths of GPUs. Has no zeros.
    pub gpu_milli: BTreeMap<GpuTypeId, u32>,
    pub cores: u32,
    pub mem_mib: u64,
    /// Further GPUs whose share of the cores or memory is taken. Caps, shares and budgets count them, but guarantees do
    /// not, since preempting the holder would free none. Has no zeros.
    pub blocked_milli: BTreeMap<GpuTypeId, u32>,
}

/// The released format counts whole GPUs.
#[derive(Serialize, Deserialize)]
struct StoredAmounts {
    gpus: BTreeMap<GpuTypeId, u32>,
    cores: u32,
    mem_mib: u64,
    /// Thousandths in addition to `gpus`.
    #[serde(with = "Extension::<127>")]
    fractions: BTreeMap<GpuTypeId, u32>,
    #[serde(with = "Extension::<277>")]
    blocked_milli: BTreeMap<GpuTypeId, u32>,
}

impl From<Amounts> for StoredAmounts {
    fn from(Amounts { gpu_milli: mut gpus, cores, mem_mib, blocked_milli }: Amounts) -> Self {
        let fractions =
            gpus.iter().map(|(id, milli)| (*id, milli % MILLI_PER_GPU)).filter(|(_, milli)| *milli > 0).collect();
        gpus.values_mut().for_each(|milli| *milli /= MILLI_PER_GPU);
        Self { gpus, cores, mem_mib, fractions, blocked_milli }
    }
}

impl From<StoredAmounts> for Amounts {
    fn from(StoredAmounts { mut gpus, cores, mem_mib, fractions, blocked_milli }: StoredAmounts) -> Self {
        for (id, count) in &mut gpus {
            *count = to_milli(*count).saturating_add(fractions.get(id).copied().unwrap_or(0));
        }
        Self { gpu_milli: gpus, cores, mem_mib, blocked_milli }
    }
}

impl Amounts {
    /// GPUs of all types, rounded up.
    pub fn all_gpus(&self) -> u64 {
        self.all_milli().div_ceil(MILLI_PER_GPU.into())
    }

    pub fn all_milli(&self) -> u64 {
        self.gpu_milli.values().map(|count| u64::from(*count)).sum()
    }

    pub fn milli_of(&self, gpu_type: GpuTypeId) -> u32 {
        self.gpu_milli.get(&gpu_type).copied().unwrap_or(0)
    }

    /// The GPUs that are held or blocked.
    pub fn charged_milli(&self) -> u64 {
        self.all_milli() + self.blocked_milli.values().map(|count| u64::from(*count)).sum::<u64>()
    }

    pub fn charged_milli_of(&self, gpu_type: GpuTypeId) -> u64 {
        u64::from(self.milli_of(gpu_type)) + u64::from(self.blocked_milli.get(&gpu_type).copied().unwrap_or(0))
    }

    pub fn charged_types(&self) -> impl Iterator<Item = GpuTypeId> {
        let only_blocked = self.blocked_milli.keys().filter(|gpu_type| !self.gpu_milli.contains_key(gpu_type));
        self.gpu_milli.keys().chain(only_blocked).copied()
    }

    pub fn add(&mut self, other: &Amounts) {
        add_by_type(&mut self.gpu_milli, &other.gpu_milli);
        add_by_type(&mut self.blocked_milli, &other.blocked_milli);
        self.cores = self.cores.saturating_add(other.cores);
        self.mem_mib = self.mem_mib.saturating_add(other.mem_mib);
    }

    pub fn take(&mut self, other: &Amounts) {
        take_by_type(&mut self.gpu_milli, &other.gpu_milli);
        take_by_type(&mut self.blocked_milli, &other.blocked_milli);
        self.cores = self.cores.saturating_sub(other.cores);
        self.mem_mib = self.mem_mib.saturating_sub(other.mem_mib);
    }
}

fn add_by_type(sums: &mut BTreeMap<GpuTypeId, u32>, more: &BTreeMap<GpuTypeId, u32>) {
    for (gpu_type, count) in more {
        let sum = sums.entry(*gpu_type).or_default();
        *sum = sum.saturating_add(*count);
    }
}

fn take_by_type(sums: &mut BTreeMap<GpuTypeId, u32>, less: &BTreeMap<GpuTypeId, u32>) {
    for (gpu_type, count) in less {
        match sums.get_mut(gpu_type) {
            Some(sum) if *sum > *count => *sum -= *count,
            _ => drop(sums.remove(gpu_type)),
        }
    }
}

/// Past use in GPU-ms and core-ms. It decays, by half in each half-life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub gpu_ms: u64,
    pub core_ms: u64,
    /// Real time up to which use is counted.
    pub at_ms: u64,
    /// Real time up to which use has decayed.
    pub decayed_ms: u64,
}

/// A named priority: its value, the tenants that may use it, and its part in preemption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Priority {
    pub value: i32,
    /// Tenants that may use it, with all tenants below them. See `State::class_admits`.
    pub tenants: Vec<TenantId>,
    /// Its jobs may preempt preemptible jobs of a lower priority.
    pub preempts: bool,
    pub preemptible: bool,
    /// Its value also orders jobs of different tenants. See `State::tier`.
    #[serde(with = "Extension::<260>")]
    pub across_tenants: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    pub name: String,
    pub tenant: TenantId,
}
