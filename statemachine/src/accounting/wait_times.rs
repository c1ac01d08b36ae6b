//! How long jobs wait for their first start, by day and tenant, and whether that meets the tenant's wait objective.
//!
//! A wait begins when nothing but the queue keeps the job back: at its submission, or when its last hold ends. It
//! counts by wall clocks, so a time without a leader is part of it. An array counts once, with its first task.

use std::collections::BTreeMap;

use super::WHOLE_PPM;
use super::periods::{Days, book, day_of};
use crate::id::*;
use crate::record::*;
use crate::state::{QueueKey, State};

/// The default period of reports, also used for metrics.
pub const DEFAULT_REPORT_DAYS: u32 = 30;

/// Queue wait statistics of a tenant and its descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitStats {
    pub waits: Waits,
    /// Jobs that still wait for their first start, by their wait so far.
    pub waiting: WaitCounts,
}

fn place_of(wait_ms: u64) -> usize {
    WAIT_BOUNDS_MS.partition_point(|bound_ms| *bound_ms < wait_ms)
}

fn sum(counts: &[u64]) -> u64 {
    counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
}

/// The number of waits up to `bound_ms`, and the number above it.
fn split(counts: &WaitCounts, bound_ms: u64) -> (u64, u64) {
    let (within, above) = counts.split_at(place_of(bound_ms) + 1);
    (sum(within), sum(above))
}

impl WaitStats {
    pub fn started(&self) -> u64 {
        sum(&self.waits.started)
    }

    /// Jobs that started within this bound.
    pub fn in_time(&self, bound_ms: u64) -> u64 {
        split(&self.waits.started, bound_ms).0
    }

    /// Jobs that started, or ended without a start, after a longer wait.
    pub fn late(&self, bound_ms: u64) -> u64 {
        split(&self.waits.started, bound_ms).1.saturating_add(split(&self.waits.given_up, bound_ms).1)
    }

    /// Jobs that have waited longer and still wait.
    pub fn overdue(&self, bound_ms: u64) -> u64 {
        split(&self.waiting, bound_ms).1
    }

    /// The share of the jobs in time, in parts per million, rounded down; `None` without a job that counts.
    pub fn share_ppm(&self, bound_ms: u64) -> Option<u32> {
        let in_time = u128::from(self.in_time(bound_ms));
        let all = in_time + u128::from(self.late(bound_ms)) + u128::from(self.overdue(bound_ms));
        u32::try_from((in_time * u128::from(WHOLE_PPM)).checked_div(all)?).ok()
    }

    /// The lowest bucket bound that covers `percent` of the started jobs; `None` if there is none.
    pub fn bound_of(&self, percent: u8) -> Option<u64> {
        let wanted = u128::from(self.started()) * u128::from(percent);
        WAIT_BOUNDS_MS.into_iter().find(|bound_ms| wanted > 0 && u128::from(self.in_time(*bound_ms)) * 100 >= wanted)
    }
}

impl State {
    /// Whether the job has never had an attempt, and is no task of an array.
    fn is_unstarted(&self, id: JobId, job: &Job) -> bool {
        let has_begun = job.array().is_some_and(|(_, progress)| progress.has_begun());
        let had_attempt = self.tasks.get(&TaskKey::only(id)).is_some_and(|task| task.value.attempt > 0);
        !has_begun && !had_attempt && job.element().is_none()
    }

    /// How long the job has waited for its first start; `None` after that, and while it is on hold.
    fn first_wait_ms(&self, id: JobId) -> Option<(TenantId, u64)> {
        let job = &self.jobs.get(&id)?.value;
        let is_kept = job.array().is_some_and(|(array, progress)| {
            progress.has_only_held(array) || progress.paced.is_some_and(|paced| paced.freed <= progress.next_number())
        });
        let ms = u64::try_from(self.meta.wall_ms.saturating_sub(job.eligible_wall_ms())).unwrap_or(0);
        (self.is_unstarted(id, job) && !job.holds.anywhere() && !is_kept).then_some((job.tenant, ms))
    }

    /// Notes that the job's last hold has ended.
    pub(crate) fn note_eligible(&mut self, id: JobId) {
        // A job that comes back from a partner has waited all along.
        let is_new = |job: &Job| self.is_unstarted(id, job) && job.lending().is_none();
        if self.keeps_accounts() && self.jobs.get(&id).is_some_and(|job| is_new(&job.value)) {
            let wall_ms = self.meta.wall_ms;
            self.jobs.update(&id, |job| job.value.rare.get_or_insert_default().eligible_wall_ms = wall_ms);
        }
    }

    /// Books the wait of a job that is about to get its first lease, or to end without one.
    pub(crate) fn book_wait(&mut self, id: JobId, starts: bool) {
        let Some((tenant, ms)) = self.first_wait_ms(id).filter(|_| self.keeps_accounts()) else { return };
        let mut waits = Waits::default();
        if starts {
            (waits.started[place_of(ms)], waits.started_ms) = (1, ms);
        } else {
            waits.given_up[place_of(ms)] = 1;
        }
        let account = Account {
            period: Period::Day(day_of(self.meta.wall_ms)),
            tenant: self.name_of_tenant(tenant).to_owned(),
            gpu_type: String::new(),
            user: String::new(),
        };
        book(&mut self.waits, account, &waits);
        self.count(tenant, |totals| totals.waits.add(&waits));
    }

    /// Wait statistics on these days for the existing tenants that `wanted` accepts, and the days covered. Waiting jobs
    /// count if those days include the state's current day.
    pub fn wait_stats(&self, days: Days, wanted: impl Fn(&Tenant) -> bool) -> (Days, BTreeMap<TenantId, WaitStats>) {
        let days = days.as_kept(&self.waits);
        let tenants = || self.tenants.iter().filter(|(_, tenant)| !tenant.removed);
        let mut own: BTreeMap<&str, Waits> = BTreeMap::new();
        days.rows(&self.waits).for_each(|(account, waits)| own.entry(&account.tenant).or_default().add(waits));
        let mut served: BTreeMap<TenantId, WaitStats> =
            tenants().filter(|(_, tenant)| wanted(tenant)).map(|(id, _)| (*id, WaitStats::default())).collect();
        let has_today = days.has(day_of(self.meta.wall_ms));
        for (id, tenant) in tenants() {
            let above: Vec<TenantId> = self.tenant_chain(*id).map(|(id, _)| id).collect();
            if !above.iter().any(|id| served.contains_key(id)) {
                continue;
            }
            let waiting = if has_today { self.waiting_in(*id) } else { WaitCounts::default() };
            for id in above {
                let Some(service) = served.get_mut(&id) else { continue };
                service.waits.add(&own.get(tenant.name.as_str()).copied().unwrap_or_default());
                service.waiting.iter_mut().zip(waiting).for_each(|(sum, more)| *sum += more);
            }
        }
        (days, served)
    }

    fn waiting_in(&self, tenant: TenantId) -> WaitCounts {
        let mut counts = WaitCounts::default();
        let queued = self.index.queue.range(QueueKey::first_of(tenant)..).take_while(|(key, _)| key.tenant == tenant);
        queued.filter_map(|(key, _)| self.first_wait_ms(key.task.job)).for_each(|(_, ms)| counts[place_of(ms)] += 1);
        counts
    }
}
