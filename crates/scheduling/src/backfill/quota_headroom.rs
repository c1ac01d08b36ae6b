//! Reserves quota for a pending job from its planned start on. Other jobs of the tenant start only if they end before
//! then or leave enough. Otherwise small jobs would starve a large one at the tenant's limit.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::command::PlacementPart;
use statemachine::tenants::quota::{Amounts, QuotaHit, Tenant};
use statemachine::{State, TenantId, Token};

use crate::explain::reason::Reason;
use crate::placement::allocations::{ENDLESS_MS, lease_end_ms, runs_indefinitely};
use crate::queue::quota::{PlannedUsage, reason, used};

/// Maximum number of tenants per cycle that reserve quota for a blocked job. Each costs a search for its start.
const MAX_TENANTS_PER_CYCLE: usize = 16;

#[derive(Default)]
pub(crate) struct QuotaHeadroom {
    kept: Vec<ReservedQuota>,
    /// Tenants whose limit has held back a job.
    tried: BTreeSet<TenantId>,
    /// Computed on first use.
    ends: Option<LeaseEnds>,
    /// This cycle's placements in tenants with limits, with their end times.
    placed: Vec<(TenantId, u64, Amounts)>,
}

/// The leases and end times in the subtree of each tenant with a limit, except those that run indefinitely.
type LeaseEnds = BTreeMap<TenantId, Vec<(u64, Token)>>;

/// What a tenant with a limit uses from the start of a waiting job on.
struct ReservedQuota {
    tenant: TenantId,
    from_ms: u64,
    /// The usage of that job alone.
    takes: Amounts,
    /// The total usage, including that job.
    used: Amounts,
}

impl QuotaHeadroom {
    /// Marks the tenant's limit as blocking a job. True the first time, for up to `MAX_TENANTS_PER_CYCLE` tenants.
    pub fn is_first(&mut self, tenant: TenantId) -> bool {
        self.tried.len() < MAX_TENANTS_PER_CYCLE && self.tried.insert(tenant)
    }

    /// When `takes` fits the limits of the tenant and its ancestors, given the ends of running jobs. From `ENDLESS_MS`
    /// on the time is unknown; `None` if too much runs indefinitely.
    pub fn within_ms(
        &mut self,
        state: &State,
        (tenant, takes): (TenantId, &Amounts),
        planned: &PlannedUsage,
        steps: &mut u64,
    ) -> Option<u64> {
        let mut within_ms = state.meta.clock_ms;
        for (id, bounded) in bounded(state, tenant) {
            let mut used = used(planned.by_tenant(), id, bounded);
            let mut ending = self.ending(state, id, steps).into_iter();
            while bounded.hit(id, &used, takes).is_some() {
                let (end_ms, ends) = ending.next()?;
                within_ms = within_ms.max(end_ms);
                used.take(ends);
            }
        }
        Some(within_ms)
    }

    /// Reserves `takes` for a job of the tenant from `from_ms` on.
    pub fn keep(
        &mut self,
        state: &State,
        (tenant, takes): (TenantId, &Amounts),
        from_ms: u64,
        planned: &PlannedUsage,
        steps: &mut u64,
    ) {
        for (id, bounded) in bounded(state, tenant) {
            let mut used = used(planned.by_tenant(), id, bounded);
            let ending = self.ending(state, id, steps);
            ending.into_iter().take_while(|(end_ms, _)| *end_ms <= from_ms).for_each(|(_, ends)| used.take(ends));
            for other in self.kept.iter_mut().filter(|other| other.tenant == id) {
                if other.from_ms <= from_ms { used.add(&other.takes) } else { other.used.add(takes) }
            }
            used.add(takes);
            self.kept.push(ReservedQuota { tenant: id, from_ms, takes: takes.clone(), used });
        }
    }

    /// The usage that will be released in a tenant's subtree, earliest first.
    fn ending<'s>(&'s mut self, state: &'s State, id: TenantId, steps: &mut u64) -> Vec<(u64, &'s Amounts)> {
        let leases = self.ends.get_or_insert_with(|| ends_of(state, steps)).get(&id).into_iter().flatten();
        let leases = leases.filter_map(|(end_ms, token)| Some((*end_ms, &state.leases.get(token)?.value.amounts)));
        let is_below = |tenant: TenantId| state.tenant_chain(tenant).any(|(above, _)| above == id);
        let placed = self.placed.iter().filter(|(tenant, ..)| is_below(*tenant));
        let mut ending: Vec<_> = leases.chain(placed.map(|(_, until_ms, takes)| (*until_ms, takes))).collect();
        ending.sort_by_key(|(end_ms, _)| *end_ms);
        ending
    }

    /// The limit by which these parts, which end at `until_ms`, would keep another job from its start.
    pub fn hit_by(&self, state: &State, tenant: TenantId, parts: &[PlacementPart], until_ms: u64) -> Option<Reason> {
        self.kept.iter().find(|kept| kept.from_ms < until_ms)?;
        let asks = state.amounts_of(parts.iter().map(PlacementPart::takes));
        self.hit(state, tenant, &asks, until_ms).map(|hit| reason(state, hit))
    }

    /// Like `hit_by`, for the amounts of the parts.
    pub fn hit(&self, state: &State, tenant: TenantId, asks: &Amounts, until_ms: u64) -> Option<QuotaHit> {
        self.kept.iter().filter(|kept| kept.from_ms < until_ms).find_map(|kept| {
            let (id, bounded) = bounded(state, tenant).find(|(id, _)| *id == kept.tenant)?;
            bounded.hit(id, &kept.used, asks)
        })
    }

    /// Records a placement that holds `takes` until `until_ms`.
    pub fn add(&mut self, state: &State, tenant: TenantId, takes: &Amounts, until_ms: u64) {
        if bounded(state, tenant).next().is_none() {
            return;
        }
        for kept in self.kept.iter_mut().filter(|kept| kept.from_ms < until_ms) {
            if state.tenant_chain(tenant).any(|(id, _)| id == kept.tenant) {
                kept.used.add(takes);
            }
        }
        self.placed.push((tenant, until_ms.min(ENDLESS_MS), takes.clone()));
    }
}

/// The tenants in the chain that have a limit.
fn bounded(state: &State, tenant: TenantId) -> impl Iterator<Item = (TenantId, &Tenant)> {
    state.tenant_chain(tenant).filter(|(_, tenant)| tenant.policy.is_bounded())
}

fn ends_of(state: &State, steps: &mut u64) -> LeaseEnds {
    *steps += state.leases.len() as u64;
    let mut ends = LeaseEnds::new();
    for (token, lease) in state.leases.iter().filter(|(_, lease)| !runs_indefinitely(state, &lease.value)) {
        let Some(job) = state.jobs.get(&lease.value.task.job) else { continue };
        let end_ms = lease_end_ms(state, &lease.value).unwrap_or(ENDLESS_MS);
        for (id, _) in bounded(state, job.value.tenant) {
            ends.entry(id).or_default().push((end_ms, *token));
        }
    }
    ends
}
