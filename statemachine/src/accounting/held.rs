//! The GPU time that an attempt is charged. Budgets, reports, history and metrics all take it from [`Lease::gpu_ms`], and
//! fair share applies its decay to the same intervals.
//!
//! Each part is charged from the grant until its release, but not beyond the exit of the attempt's last process. Below
//! feature level 4, releases are not recorded, so all parts are charged until that exit.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::id::{GpuTypeId, NodeId, TenantId, Token};
use crate::record::*;
use crate::state::State;
use crate::state::violation::{Violation, must};

impl Lease {
    /// The GPU time charged within this range of real time, of one GPU type or of all. It includes blocked GPUs.
    pub fn gpu_ms(&self, times: Range<u64>, gpu_type: Option<GpuTypeId>) -> u64 {
        self.in_gpu_ms(times, |amounts| {
            gpu_type.map_or_else(|| amounts.charged_milli(), |id| amounts.charged_milli_of(id))
        })
    }

    /// Like `gpu_ms`, but of the attempt's own GPUs alone.
    pub(super) fn own_gpu_ms(&self, times: Range<u64>, gpu_type: Option<GpuTypeId>) -> u64 {
        self.in_gpu_ms(times, |amounts| gpu_type.map_or_else(|| amounts.all_milli(), |id| amounts.milli_of(id).into()))
    }

    fn in_gpu_ms(&self, times: Range<u64>, milli: impl Fn(&Amounts) -> u64) -> u64 {
        (self.integrate(times, milli) / u128::from(MILLI_PER_GPU)).try_into().unwrap_or(u64::MAX)
    }

    pub(super) fn core_ms(&self, times: Range<u64>) -> u64 {
        self.integrate(times, |amounts| amounts.cores.into()).try_into().unwrap_or(u64::MAX)
    }

    fn integrate(&self, times: Range<u64>, amount: impl Fn(&Amounts) -> u64) -> u128 {
        let since = |from_ms: u64, amounts: &Amounts| {
            u128::from(times.end.saturating_sub(from_ms.max(times.start))) * u128::from(amount(amounts))
        };
        let returned = self.returned.iter().map(|returned| since(returned.at_ms, &returned.amounts));
        returned.fold(since(self.taken_ms(), &self.amounts), u128::saturating_sub)
    }

    /// The resources that it is still charged for.
    pub fn held(&self) -> Cow<'_, Amounts> {
        let mut held = Cow::Borrowed(&self.amounts);
        self.returned.iter().for_each(|returned| held.to_mut().take(&returned.amounts));
        held
    }
}

impl Tenant {
    /// The resources that its open leases are still charged for.
    pub(crate) fn held(&self) -> Cow<'_, Amounts> {
        let mut held = Cow::Borrowed(&self.used);
        if self.returned != Amounts::default() {
            held.to_mut().take(&self.returned);
        }
        held
    }
}

impl State {
    /// The attempt's GPU time so far.
    pub fn held_gpu_ms(&self, lease: &Lease) -> u64 {
        lease.gpu_ms(0..self.ended_ms(lease), None)
    }

    /// The GPU time of the job's live attempt and of those that ended at feature level 4 or above.
    pub fn job_gpu_ms(&self, job: &Job, task: &Task) -> u64 {
        let live_ms = match task.phase {
            Phase::Leased { token } => self.leases.get(&token).map_or(0, |lease| self.held_gpu_ms(&lease.value)),
            _ => self.live_remote_use(job).map_or(0, |used| used.gpu_ms),
        };
        task.held_gpu_ms.saturating_add(live_ms)
    }

    /// Stops charging for a part that was just released, while other parts keep the lease open.
    pub(crate) fn return_part(&mut self, token: Token, node: NodeId) {
        let Some(lease) = self.leases.get(&token).map(|lease| &lease.value).filter(|_| self.meta.level >= 4) else {
            return;
        };
        let Some(tenant) = self.jobs.get(&lease.task.job).map(|job| job.value.tenant) else { return };
        let Some(part) = lease.parts.iter().find(|part| part.node == node) else { return };
        let amounts = self.granted_amounts(lease, part);
        self.account(tenant, |tenant, _| tenant.returned.add(&amounts));
        let (at_ms, paused_ms) = (self.meta.real_ms(), self.meta.paused_ms);
        self.leases.update(&token, |lease| match lease.value.returned.last_mut() {
            Some(last) if last.at_ms == at_ms => last.amounts.add(&amounts),
            _ => lease.value.returned.push(Returned { at_ms, paused_ms, amounts }),
        });
    }

    /// The part's portion of what the lease holds. Its node may have come back with other GPUs, so their present type
    /// is only preferred.
    fn granted_amounts(&self, lease: &Lease, part: &Part) -> Amounts {
        let present = self.amounts_of(std::iter::once(part.takes()));
        let held = lease.held();
        let (same, others): (Vec<_>, Vec<_>) = held.gpu_milli.iter().partition(|(id, _)| present.milli_of(**id) > 0);
        let (mut gpu_milli, mut left) = (BTreeMap::new(), part.gpu_milli());
        for (id, milli) in same.into_iter().chain(others) {
            let taken = left.min(*milli);
            gpu_milli.extend((taken > 0).then_some((*id, taken)));
            left -= taken;
        }
        let mut blocked_milli = BTreeMap::new();
        for (id, milli) in &present.blocked_milli {
            blocked_milli.extend(held.blocked_milli.get(id).map(|left| (*id, *left.min(milli))));
        }
        Amounts { gpu_milli, blocked_milli, ..present }
    }

    /// Adds a closing attempt to its job's history, after its row was written.
    pub(crate) fn record_gpu_time(&mut self, lease: &Lease) {
        let gpu_milli = lease.amounts.all_milli();
        if self.meta.level < 4 || lease.amounts.charged_milli() == 0 {
            return;
        }
        let held_ms = self.held_gpu_ms(lease);
        self.tasks.update(&lease.task, |task| {
            task.value.held_gpu_ms = task.value.held_gpu_ms.saturating_add(held_ms);
            if let Some(row) = task.value.attempts.back_mut() {
                row.gpu_milli = gpu_milli.try_into().unwrap_or(u32::MAX);
            }
        });
    }

    /// Only released parts are returned, and each tenant has the sum of its leases.
    pub(super) fn check_returned(&self) -> Result<(), Violation> {
        let mut sums: BTreeMap<TenantId, Amounts> = BTreeMap::new();
        for (token, Versioned { value: lease, .. }) in self.leases.iter() {
            let Some(job) = self.jobs.get(&lease.task.job).filter(|_| !lease.returned.is_empty()) else { continue };
            let mut returned = Amounts::default();
            lease.returned.iter().for_each(|part| returned.add(&part.amounts));
            let released = lease.parts.iter().filter(|part| part.state == PartState::Released);
            let released_milli: u64 = released.map(|part| u64::from(part.gpu_milli())).sum();
            must(returned.all_milli() <= released_milli, "accounts_add_up", || {
                format!("lease {token} returned {returned:?}, but released {released_milli} thousandths")
            })?;
            self.tenant_chain(job.value.tenant).for_each(|(id, _)| sums.entry(id).or_default().add(&returned));
        }
        self.tenants.iter().try_for_each(|(id, tenant)| {
            let sum = sums.remove(id).unwrap_or_default();
            must(tenant.returned == sum, "accounts_add_up", || {
                format!("tenant {id} returned {:?}, but its leases returned {sum:?}", tenant.returned)
            })
        })
    }
}
