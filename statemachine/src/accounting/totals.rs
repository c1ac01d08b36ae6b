//! Monitoring counters per top-level tenant. Their number is bounded and they never decrease, so a count is never moved
//! to another name.

use std::collections::BTreeMap;

use super::usage::outcome_index;
use crate::id::*;
use crate::record::*;
use crate::state::State;

/// Top tenants with counters of their own.
pub const MAX_TENANTS: usize = 50;
/// GPU types with counters of their own, in each of them.
pub const MAX_GPU_TYPES: usize = 16;
/// The name under which all further tenants and types are counted.
pub const OTHERS: &str = "other";

impl Totals {
    fn type_key(&self, name: &str) -> String {
        let is_own = self.gpus.contains_key(name) || self.gpus.len() < MAX_GPU_TYPES;
        if is_own { name } else { OTHERS }.to_owned()
    }

    pub(super) fn of_type(&mut self, name: &str) -> &mut ResourceTime {
        self.gpus.entry(self.type_key(name)).or_default()
    }
}

impl State {
    fn top_tenant(&self, id: TenantId) -> Option<&Tenant> {
        self.tenant_chain(id).last().map(|(_, tenant)| tenant)
    }

    /// Changes the counters that count the tenant.
    pub(super) fn count(&mut self, tenant: TenantId, change: impl FnOnce(&mut Totals)) {
        let Some(top) = self.top_tenant(tenant).filter(|_| self.keeps_accounts()) else { return };
        let mut name = top.name.clone();
        if !self.totals.contains(&name) {
            let others = OTHERS.to_owned();
            let has_others = self.totals.contains(&others);
            // Open leases may already have been reported under `OTHERS`, and must stay there.
            let is_shown = has_others && !top.used.gpu_milli.is_empty();
            if is_shown || self.totals.len() - usize::from(has_others) >= MAX_TENANTS {
                name = others;
            }
            if !self.totals.contains(&name) {
                self.totals.insert(name.clone(), Totals::default());
            }
        }
        self.totals.update(&name, change);
    }

    pub(crate) fn count_submitted(&mut self, tenant: TenantId) {
        self.count(tenant, |totals| totals.submitted = totals.submitted.saturating_add(1));
    }

    pub(crate) fn count_outcome(&mut self, tenant: TenantId, outcome: TaskOutcome) {
        let place = outcome_index(outcome);
        self.count(tenant, |totals| totals.ended[place] = totals.ended[place].saturating_add(1));
    }

    /// Counts an attempt whose lease closes, while its tenant still has the GPUs. The held time has included the open
    /// lease as it was `recorded` and must not decrease, so what exceeds the charge is counted as a refund.
    pub(crate) fn count_attempt(&mut self, tenant: TenantId, lease: &Lease, recorded: &Lease, verdict: VerdictKind) {
        let refunds = self.meta.level >= 4;
        let course = self.course(if refunds { lease } else { recorded }, Some(verdict));
        let of_type = |id: GpuTypeId| {
            let spent = course.spent(&course.whole(), Some(id));
            let held_ms = recorded.gpu_ms(0..self.meta.real_ms(), Some(id));
            let refund_ms = held_ms.saturating_sub(spent.held_ms);
            (self.gpu_type_name(id).to_owned(), ResourceTime { held_ms, ..spent }, refund_ms)
        };
        let by_type: Vec<(String, ResourceTime, u64)> = lease.amounts.charged_types().map(of_type).collect();
        self.count(tenant, |totals| {
            let attempts = totals.attempts.entry(verdict).or_default();
            *attempts = attempts.saturating_add(1);
            for (name, spent, refund_ms) in by_type {
                totals.of_type(&name).add(&spent);
                if refunds && refund_ms > 0 {
                    let sum = totals.refunded_ms.entry(totals.type_key(&name)).or_default();
                    *sum = sum.saturating_add(refund_ms);
                }
            }
        });
    }

    /// A removed tenant gives up its counters, so that a new one can have some.
    pub(crate) fn forget_totals(&mut self, name: &str) {
        if name != OTHERS {
            self.totals.remove(&name.to_owned());
        }
    }

    /// All counters, with what open leases have held up to this real time.
    pub fn totals_at(&self, real_ms: u64) -> BTreeMap<String, Totals> {
        let mut all: BTreeMap<String, Totals> =
            self.totals.iter().map(|(name, it)| (name.clone(), it.clone())).collect();
        let mut open: BTreeMap<(TenantId, GpuTypeId), u64> = BTreeMap::new();
        for (_, Versioned { value: lease, .. }) in self.leases.iter() {
            let Some(job) = self.jobs.get(&lease.task.job) else { continue };
            for id in lease.amounts.charged_types() {
                let held_ms = lease.gpu_ms(0..real_ms, Some(id));
                let sum = open.entry((job.value.tenant, id)).or_default();
                *sum = sum.saturating_add(held_ms);
            }
        }
        for ((tenant, gpu_type), held_ms) in open {
            let own = self.top_tenant(tenant).map(|top| top.name.as_str()).filter(|name| all.contains_key(*name));
            if let Some(totals) = all.get_mut(own.unwrap_or(OTHERS)) {
                totals.of_type(self.gpu_type_name(gpu_type)).add(&ResourceTime { held_ms, ..ResourceTime::default() });
            }
        }
        all
    }
}
