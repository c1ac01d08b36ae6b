//! Tenants, their queues and priorities. `tenants::quota` has the rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{IdlePolicy, MILLI_PER_GPU, WaitObjective, to_milli};
use crate::encoding::extension::Extension;
use crate::id::*;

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

/// What operators decide about a tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Weight among the tenants of the same parent, at least 1.
    pub weight: u32,
    /// GPUs that the tenant gets before others may borrow them.
    pub guaranteed: BTreeMap<GpuTypeId, u32>,
    /// Upper bounds of what the tenant may use.
    pub limit: Ceiling,
    /// The tenant may use more than its guarantee while no other tenant needs it.
    pub may_borrow: bool,
    /// Time limit of jobs that name none, in ms; 0 = the parent's, or none.
    pub default_limit_ms: u64,
    /// Longest time limit of jobs in this tenant and those below it, in ms; also applies to jobs without a limit. 0 =
    /// none.
    pub max_limit_ms: u64,
    /// Waiting jobs, from level 6 with those of its descendants; 0 = no limit.
    pub max_pending: u64,
    #[serde(with = "Extension::<120>")]
    pub idle: IdlePolicy,
    /// Waiting jobs of one user; 0 = no limit, absent = `quota::DEFAULT_MAX_PENDING_PER_USER`.
    #[serde(with = "Extension::<14>")]
    pub max_pending_per_user: Option<u64>,
    /// Priority class of jobs that name none; empty = the parent's, or the cluster's.
    #[serde(with = "Extension::<16>")]
    pub default_class: String,
    /// People who may change the jobs of this tenant and of those below it, in a secure cluster.
    #[serde(with = "Extension::<28>")]
    pub owners: Vec<String>,
    /// Who may submit to this tenant, beside its owners, in a secure cluster. `vocabulary::members` has the rule.
    #[serde(with = "Extension::<37>")]
    pub members: Vec<String>,
    /// Target wait time for jobs of this tenant and its descendants. It is only measured, and does not affect
    /// scheduling.
    #[serde(with = "Extension::<75>")]
    pub promise: WaitObjective,
    /// GPU time that this tenant and its descendants may use per calendar month.
    #[serde(with = "Extension::<132>")]
    pub budget_gpu_ms: Option<u64>,
    /// Users whose jobs belong to this tenant if they name none. No user is in the lists of two tenants.
    #[serde(with = "Extension::<198>")]
    pub default_for: Vec<String>,
    /// GPUs that each user may hold in this tenant and its descendants together.
    #[serde(with = "Extension::<199>")]
    pub limit_gpus_per_user: Option<u32>,
    /// Jobs that each user may run there at once.
    #[serde(with = "Extension::<200>")]
    pub limit_jobs_per_user: Option<u32>,
    /// Below level 7: the only members who may submit to this tenant itself; absent = all.
    #[serde(with = "Extension::<211>")]
    pub direct_members: Option<Vec<String>>,
    /// Set while its members may read each other's jobs. Earlier jobs stay private, since their output may hold secrets.
    #[serde(with = "Extension::<225>")]
    pub first_shared_job: Option<crate::id::JobId>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            weight: 1,
            guaranteed: BTreeMap::new(),
            limit: Ceiling::default(),
            may_borrow: true,
            default_limit_ms: 0,
            max_limit_ms: 0,
            max_pending: 0,
            idle: IdlePolicy::default(),
            max_pending_per_user: None,
            default_class: String::new(),
            owners: Vec::new(),
            members: Vec::new(),
            promise: WaitObjective::default(),
            budget_gpu_ms: None,
            default_for: Vec::new(),
            limit_gpus_per_user: None,
            limit_jobs_per_user: None,
            direct_members: None,
            first_shared_job: None,
        }
    }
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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredAmounts", into = "StoredAmounts")]
pub struct Amounts {
    /// Thousandths of GPUs. Has no zeros.
    pub gpu_milli: BTreeMap<GpuTypeId, u32>,
    pub cores: u32,
    pub mem_mib: u64,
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
}

impl From<Amounts> for StoredAmounts {
    fn from(Amounts { gpu_milli: mut gpus, cores, mem_mib }: Amounts) -> Self {
        let fractions =
            gpus.iter().map(|(id, milli)| (*id, milli % MILLI_PER_GPU)).filter(|(_, milli)| *milli > 0).collect();
        gpus.values_mut().for_each(|milli| *milli /= MILLI_PER_GPU);
        Self { gpus, cores, mem_mib, fractions }
    }
}

impl From<StoredAmounts> for Amounts {
    fn from(StoredAmounts { mut gpus, cores, mem_mib, fractions }: StoredAmounts) -> Self {
        for (id, count) in &mut gpus {
            *count = to_milli(*count).saturating_add(fractions.get(id).copied().unwrap_or(0));
        }
        Self { gpu_milli: gpus, cores, mem_mib }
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

    pub fn add(&mut self, other: &Amounts) {
        for (gpu_type, count) in &other.gpu_milli {
            let sum = self.gpu_milli.entry(*gpu_type).or_default();
            *sum = sum.saturating_add(*count);
        }
        self.cores = self.cores.saturating_add(other.cores);
        self.mem_mib = self.mem_mib.saturating_add(other.mem_mib);
    }

    pub fn take(&mut self, other: &Amounts) {
        for (gpu_type, count) in &other.gpu_milli {
            let left = self.milli_of(*gpu_type).saturating_sub(*count);
            if left == 0 {
                self.gpu_milli.remove(gpu_type);
            } else {
                self.gpu_milli.insert(*gpu_type, left);
            }
        }
        self.cores = self.cores.saturating_sub(other.cores);
        self.mem_mib = self.mem_mib.saturating_sub(other.mem_mib);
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
    /// Its value also orders jobs of different tenants.
    #[serde(with = "Extension::<260>")]
    pub across_tenants: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    pub name: String,
    pub tenant: TenantId,
}
