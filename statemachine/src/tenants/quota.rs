//! Quotas, current allocation and decayed fair-share usage of tenants. Tenants form a tree; `used` and `usage` of a
//! tenant include its descendants.

use std::collections::BTreeMap;

use crate::id::*;
pub use crate::record::{Amounts, Ceiling, Policy, Tenant, Usage};
use crate::record::{GpuShare, Lease, MILLI_PER_GPU, Node, PartResources, to_milli};
use crate::state::State;

/// Default limit on one user's waiting jobs in a tenant: a tenth of the jobs that the cluster has room for.
pub const DEFAULT_MAX_PENDING_PER_USER: u64 = 100_000;
/// Levels in the tree of tenants.
pub const MAX_TENANT_DEPTH: usize = 8;
/// Steps in which past usage decays over one half-life.
pub(crate) const DECAY_STEPS: u64 = 256;

impl Usage {
    /// The usage at a later time, if `used` was in use since it was last counted.
    pub fn at(mut self, now_ms: u64, used: &Amounts, half_life_ms: u64) -> Self {
        let since_ms = now_ms.saturating_sub(self.at_ms);
        let step_ms = (half_life_ms / DECAY_STEPS).max(1);
        let steps = now_ms.saturating_sub(self.decayed_ms) / step_ms;
        self.gpu_ms =
            decay(self.gpu_ms, steps).saturating_add(gpu_use(used, |gpus| decayed_use(gpus, since_ms, step_ms)));
        self.core_ms = decay(self.core_ms, steps).saturating_add(decayed_use(used.cores.into(), since_ms, step_ms));
        self.at_ms = self.at_ms.max(now_ms);
        // The rest of a step counts towards the next one.
        self.decayed_ms = self.decayed_ms.saturating_add(steps.saturating_mul(step_ms));
        self
    }
}

/// Extends a measure of whole GPUs to fractions. Whole GPUs must round exactly as on replicas of earlier releases.
fn gpu_use(used: &Amounts, of_whole: impl Fn(u64) -> u64) -> u64 {
    let milli = used.charged_milli();
    let unit = u64::from(MILLI_PER_GPU);
    of_whole(milli / unit).saturating_add(of_whole(milli % unit) / unit)
}

/// The use that counts after `since_ms` of constant use, with decay.
fn decayed_use(used: u64, since_ms: u64, step_ms: u64) -> u64 {
    /// 1 / (1 - 2^(-1/256)) in thousandths: the steps that endless use amounts to.
    const FOR_EVER: u64 = 369_830;
    let (steps, rest_ms) = (since_ms / step_ms, since_ms % step_ms);
    let for_ever = used.saturating_mul(step_ms).saturating_mul(FOR_EVER) / 1_000;
    let of_steps = for_ever.saturating_sub(decay(for_ever, steps));
    of_steps.saturating_add(used.saturating_mul(rest_ms))
}

/// `value` x 2^(-steps / 256), rounded down.
pub(crate) fn decay(value: u64, steps: u64) -> u64 {
    /// 2^(-1/2), 2^(-1/4) .. 2^(-1/256) in units of 2^-32.
    const ROOTS: [u64; 8] = [
        3_037_000_499,
        3_611_622_602,
        3_938_502_375,
        4_112_874_772,
        4_202_935_002,
        4_248_703_253,
        4_271_772_685,
        4_283_353_945,
    ];
    let Some(mut left) = u32::try_from(steps / DECAY_STEPS).ok().and_then(|halves| value.checked_shr(halves)) else {
        return 0;
    };
    for (bit, root) in ROOTS.iter().enumerate() {
        if steps & (128 >> bit) != 0 {
            left = u64::try_from((u128::from(left) * u128::from(*root)) >> 32).unwrap_or(u64::MAX);
        }
    }
    left
}

impl Tenant {
    /// The tenant's bound for one GPU type: its limit, and its guarantee if it may not borrow.
    pub fn limit_of(&self, gpu_type: GpuTypeId) -> Option<u32> {
        let own = self.policy.limit.by_type.get(&gpu_type).copied();
        let guaranteed = self.policy.guaranteed.get(&gpu_type).copied().unwrap_or(0);
        match (own, self.policy.may_borrow) {
            (own, true) => own,
            (own, false) => Some(own.map_or(guaranteed, |own| own.min(guaranteed))),
        }
    }
}

impl State {
    /// Limit on the waiting jobs of one user of this tenant: its own, or else the built-in one.
    pub fn max_pending_per_user(&self, tenant: &Tenant) -> Option<u64> {
        let has_built_in = tenant.policy.max_pending_per_user.is_none() && self.meta.level >= 2;
        tenant.policy.pending_limit_per_user().or(has_built_in.then_some(DEFAULT_MAX_PENDING_PER_USER))
    }

    /// The tenant and those above it, lowest first.
    pub fn tenant_chain(&self, id: TenantId) -> impl Iterator<Item = (TenantId, &Tenant)> + '_ {
        let mut next = Some(id);
        std::iter::from_fn(move || {
            let id = next?;
            let tenant = self.tenants.get(&id)?;
            next = tenant.parent;
            Some((id, tenant))
        })
        .take(MAX_TENANT_DEPTH)
    }

    /// Whether `tenant` is `top` or one of its descendants.
    pub fn is_within(&self, tenant: TenantId, top: TenantId) -> bool {
        self.tenant_chain(tenant).any(|(id, _)| id == top)
    }

    /// The tenant and its descendants.
    pub fn subtree(&self, top: TenantId) -> Vec<TenantId> {
        self.index.tenant_by_name.values().copied().filter(|id| self.is_within(*id, top)).collect()
    }

    /// The resources that a placement takes.
    pub fn amounts_of<'a>(&self, parts: impl Iterator<Item = PartResources<'a>>) -> Amounts {
        let mut sum = Amounts::default();
        for (node, slots, share, cores, mem_mib) in parts {
            let cores = crate::nodes::fit::cores_of(cores);
            sum.cores = sum.cores.saturating_add(cores);
            sum.mem_mib = sum.mem_mib.saturating_add(mem_mib);
            let Some(node) = self.nodes.get(&node).map(|node| &node.value) else { continue };
            let mut held_milli = 0;
            for gpu in slots.iter().filter_map(|slot| node.gpus.get(usize::from(*slot))) {
                let milli = sum.gpu_milli.entry(gpu.gpu_type).or_default();
                *milli = milli.saturating_add(GpuShare::milli_or_full(share));
                held_milli += GpuShare::milli_or_full(share);
            }
            let blocked_milli = self.blocked_milli(node, held_milli, cores, mem_mib);
            if blocked_milli > 0
                && let Some(gpu) = node.gpus.get(slots.first().map_or(0, |slot| usize::from(*slot)))
            {
                let milli = sum.blocked_milli.entry(gpu.gpu_type).or_default();
                *milli = milli.saturating_add(blocked_milli);
            }
        }
        sum
    }

    /// The GPUs that a part counts as beyond those that it holds. With a fraction of the node's cores or memory, it
    /// counts as that fraction of its GPUs, rounded down. A part without GPUs is bounded by `cpu-job-share` instead,
    /// unless it takes the whole node.
    pub fn blocked_milli(&self, node: &Node, held_milli: u32, cores: u32, mem_mib: u64) -> u32 {
        let all_cores = crate::nodes::fit::cores_of(&node.cores_by_numa);
        if self.meta.level < 7 || held_milli == 0 && cores < all_cores {
            return 0;
        }
        let gpus = node.gpus.len() as u64;
        // No job can do with less than one core.
        let by_cores = if cores > 1 { part(gpus, cores.into(), all_cores.into()) } else { 0 };
        let counted = by_cores.max(part(gpus, mem_mib, node.mem_mib)).min(gpus);
        to_milli(u32::try_from(counted).unwrap_or(u32::MAX)).saturating_sub(held_milli)
    }

    /// Counts a new lease for its tenant and those above it.
    pub(crate) fn charge(&mut self, tenant: TenantId, lease: &Lease) {
        self.account(tenant, |own, used| {
            own.leases = own.leases.saturating_add(used);
            own.used.add(&lease.amounts);
        });
    }

    /// Takes a closed lease off the counts of its tenant and those above it. Their usage has grown by the lease as it was
    /// `recorded`; what exceeds the charge, after a late report or clock skew, is refunded.
    pub(crate) fn discharge(&mut self, tenant: TenantId, lease: &Lease, recorded: &Lease) {
        let (now_ms, ended_ms) = (self.meta.real_ms(), self.ended_ms(lease));
        let step_ms = (self.meta.settings.usage_half_life_ms / DECAY_STEPS).max(1);
        let held = lease.held();
        let returned = lease.returned.iter().zip(&recorded.returned);
        let returned = returned.map(|(part, recorded)| (&part.amounts, part.at_ms.min(ended_ms), recorded.at_ms));
        let (mut gpu_ms, mut core_ms) = (0u64, 0u64);
        for (amounts, due_until_ms, charged_until_ms) in returned.chain([(&*held, ended_ms, now_ms)]) {
            let refund = |used: u64| {
                let use_from = |from_ms: u64| decayed_use(used, now_ms.saturating_sub(from_ms), step_ms);
                let skew = use_from(recorded.taken_ms()).saturating_sub(use_from(lease.taken_ms()));
                use_from(due_until_ms).saturating_add(skew).saturating_sub(use_from(charged_until_ms))
            };
            gpu_ms = gpu_ms.saturating_add(gpu_use(amounts, refund));
            core_ms = core_ms.saturating_add(refund(amounts.cores.into()));
        }
        self.account(tenant, |own, used| {
            own.leases = own.leases.saturating_sub(used);
            own.used.take(&lease.amounts);
            lease.returned.iter().for_each(|part| own.returned.take(&part.amounts));
            own.usage.gpu_ms = own.usage.gpu_ms.saturating_sub(gpu_ms);
            own.usage.core_ms = own.usage.core_ms.saturating_sub(core_ms);
        });
    }

    /// Brings usage up to date at each level, then applies `change`: with 1 for the tenant itself, 0 for those above
    /// it.
    pub(crate) fn account(&mut self, tenant: TenantId, change: impl Fn(&mut Tenant, u64)) {
        let now = self.usage_now();
        let chain: Vec<TenantId> = self.tenant_chain(tenant).map(|(id, _)| id).collect();
        for id in chain {
            self.tenants.update(&id, |account| {
                account.usage = now(account);
                change(account, u64::from(id == tenant));
            });
        }
    }
}

/// A tenant's share of what the tenants of the same parent used together, and the share that its weight would give it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    pub usage: Usage,
    /// Parts per million of the weights.
    pub fair_ppm: u32,
    /// Parts per million of the GPU-ms used.
    pub used_ppm: u32,
    /// GPU-ms below (or, if negative, above) the fair share.
    pub owed_gpu_ms: i64,
}

impl State {
    /// A function for a tenant's usage as of the state's clock.
    pub fn usage_now(&self) -> impl Fn(&Tenant) -> Usage + use<> {
        let (now_ms, half_life_ms) = (self.meta.real_ms(), self.meta.settings.usage_half_life_ms);
        let at = if self.meta.level >= 2 { Usage::at } else { Usage::at_level_1 };
        move |tenant| at(tenant.usage, now_ms, &tenant.held(), half_life_ms)
    }

    /// The shares of all tenants that were not removed, as of the state's clock.
    pub fn shares(&self) -> BTreeMap<TenantId, Share> {
        let live = || self.tenants.iter().filter(|(_, tenant)| !tenant.removed);
        let usage = self.usage_now();
        let mut sums: BTreeMap<Option<TenantId>, (u64, u64)> = BTreeMap::new();
        for (_, tenant) in live() {
            let (weights, used) = sums.entry(tenant.parent).or_default();
            *weights = weights.saturating_add(u64::from(tenant.policy.weight));
            *used = used.saturating_add(usage(tenant).gpu_ms);
        }
        let share = |tenant: &Tenant| {
            let (weights, used) = sums.get(&tenant.parent).copied().unwrap_or_default();
            let (usage, weight) = (usage(tenant), u64::from(tenant.policy.weight));
            let fair_ms = part(used, weight, weights);
            Share {
                usage,
                fair_ppm: u32::try_from(part(1_000_000, weight, weights)).unwrap_or(u32::MAX),
                used_ppm: u32::try_from(part(1_000_000, usage.gpu_ms, used)).unwrap_or(u32::MAX),
                owed_gpu_ms: i64::try_from(fair_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(usage.gpu_ms),
            }
        };
        live().map(|(id, tenant)| (*id, share(tenant))).collect()
    }
}

/// `whole` x `of` / `all`; 0 if `all` is 0.
fn part(whole: u64, of: u64, all: u64) -> u64 {
    if all == 0 { 0 } else { u64::try_from(u128::from(whole) * u128::from(of) / u128::from(all)).unwrap_or(u64::MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpus(count: u32) -> Amounts {
        Amounts { gpu_milli: [(GpuTypeId(1), to_milli(count))].into(), cores: count, ..Amounts::default() }
    }

    #[test]
    fn usage_halves_every_half_life_and_includes_short_jobs() {
        const HALF: u64 = 7 * 24 * 3_600_000;
        let start = Usage::default();
        let short = start.at(600_000, &gpus(8), HALF);
        assert_eq!((short.gpu_ms, short.core_ms), (4_800_000, 4_800_000));
        let idle = short.at(600_000 + HALF, &Amounts::default(), HALF);
        assert!((2_399_000..=2_400_000).contains(&idle.gpu_ms), "{idle:?}");
        assert_eq!(short.at(600_000 + 80 * HALF, &Amounts::default(), HALF).gpu_ms, 0);
    }

    #[test]
    fn one_long_interval_accrues_the_same_usage_as_many_short_ones() {
        const HALF: u64 = 7 * 24 * 3_600_000;
        let month = 54 * 24 * 3_600_000;
        let one = Usage::default().at(month, &gpus(8), HALF);
        let many = (1..=54 * 24).fold(Usage::default(), |usage, hour| usage.at(hour * 3_600_000, &gpus(8), HALF));
        assert!(one.gpu_ms.abs_diff(many.gpu_ms) < one.gpu_ms / 500, "{one:?} {many:?}");
        let first = Usage::default().at_level_1(month, &gpus(8), HALF);
        assert!(first.gpu_ms * 20 < one.gpu_ms, "{first:?}");
    }

    #[test]
    fn usage_decays_equally_in_one_step_or_many() {
        const HALF: u64 = 256_000;
        let begin = Usage { gpu_ms: 1 << 40, ..Usage::default() };
        let one = begin.at(256_000, &Amounts::default(), HALF);
        let many = (1..=512).fold(begin, |usage, nth| usage.at(nth * 500, &Amounts::default(), HALF));
        assert!(one.gpu_ms.abs_diff(1 << 39) < 1 << 20, "{one:?}");
        assert!(one.gpu_ms.abs_diff(many.gpu_ms) < 1 << 20, "{one:?} {many:?}");
    }

    #[test]
    fn a_tenant_that_may_not_borrow_is_bound_by_its_guarantee() {
        let mut tenant = Tenant::default();
        tenant.policy.guaranteed = [(GpuTypeId(1), 4)].into();
        assert_eq!(tenant.limit_of(GpuTypeId(1)), None);
        tenant.policy.may_borrow = false;
        assert_eq!([1, 2].map(|id| tenant.limit_of(GpuTypeId(id))), [Some(4), Some(0)]);
    }

    #[test]
    fn subtracting_all_amounts_leaves_no_zero_entries() {
        let mut sum = gpus(2);
        sum.add(&gpus(3));
        sum.take(&gpus(5));
        assert_eq!(sum, Amounts::default());
    }
}
