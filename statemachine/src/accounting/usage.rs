//! GPU time by day, tenant, user and GPU type. An attempt is booked when its lease closes, on each day that it touched.
//! Reports add the leases that are open.

use std::collections::BTreeMap;
use std::ops::Range;

use super::periods::{DAY_MS, Days, RETENTION_DAYS, RETENTION_MONTHS, book, day_of, midnight_ms};
use crate::id::GpuTypeId;
use crate::record::*;
use crate::state::State;

/// The longest duration booked for one attempt. Anything older is beyond retention.
pub(super) const MAX_BOOKED_DURATION_MS: u64 = (RETENTION_DAYS + 31 * RETENTION_MONTHS) as u64 * DAY_MS.unsigned_abs();

/// The dimensions by which a report is grouped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grouping {
    pub day: bool,
    pub month: bool,
    pub tenant: bool,
    pub user: bool,
    pub gpu_type: bool,
}

/// A row of a report; what it is not grouped by is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsageKey {
    /// Formatted by [`Period::text`].
    pub period: String,
    pub tenant: String,
    pub user: String,
    pub gpu_type: String,
}

/// The times of an attempt, as Unix times in ms.
pub(super) struct AttemptTimes<'a> {
    lease: &'a Lease,
    /// `held.end` in real time.
    ended_ms: u64,
    held: Range<i64>,
    ran: Range<i64>,
    lost: Range<i64>,
    gpus: GpuUse,
}

impl AttemptTimes<'_> {
    pub(super) fn whole(&self) -> Range<i64> {
        self.held.clone()
    }

    /// The real times at which two ranges of Unix time overlap.
    fn overlap(&self, part: &Range<i64>, within: &Range<i64>) -> Range<u64> {
        let real_ms = |unix_ms: i64| self.ended_ms.saturating_add_signed(unix_ms.saturating_sub(self.held.end));
        real_ms(part.start.max(within.start))..real_ms(part.end.min(within.end))
    }

    /// The GPU time of all types within this range.
    pub(super) fn gpu_ms(&self, within: &Range<i64>) -> u64 {
        self.lease.own_gpu_ms(self.overlap(&self.held, within), None)
    }

    /// What its GPUs of one type, or of all, used within this range.
    pub(super) fn spent(&self, within: &Range<i64>, gpu_type: Option<GpuTypeId>) -> ResourceTime {
        let of_gpus = |part: &Range<i64>| self.lease.gpu_ms(self.overlap(part, within), gpu_type);
        let held_ms = of_gpus(&self.held);
        // Blocked GPUs are charged, and are never busy.
        let ran_ms = self.lease.own_gpu_ms(self.overlap(&self.ran, within), gpu_type);
        let whole = u128::from(self.gpus.looks) * 100;
        let busy_ms = (u128::from(ran_ms) * u128::from(self.gpus.busy_sum)).checked_div(whole);
        ResourceTime {
            held_ms,
            measured_ms: busy_ms.map_or(0, |_| held_ms),
            busy_ms: busy_ms.map_or(0, |ms| u64::try_from(ms).map_or(ran_ms, |ms| ms.min(ran_ms))),
            lost_ms: of_gpus(&self.lost),
            ..ResourceTime::default()
        }
    }
}

/// The place of an outcome in `TaskOutcome::ALL`.
pub(super) fn outcome_index(outcome: TaskOutcome) -> usize {
    TaskOutcome::ALL.iter().position(|known| *known == outcome).unwrap_or(0)
}

impl State {
    /// The Unix time in ms of a real time that has passed.
    pub fn wall_of(&self, real_ms: u64) -> i64 {
        self.meta.wall_ms.saturating_sub_unsigned(self.meta.real_ms().saturating_sub(real_ms))
    }

    /// The inverse of [`State::wall_of`].
    pub(crate) fn real_of(&self, wall_ms: i64) -> u64 {
        self.meta.real_ms().saturating_add_signed(wall_ms.saturating_sub(self.meta.wall_ms))
    }

    pub(super) fn account_of(&self, job: &Job, day: u32, gpu_type: &str) -> Account {
        Account {
            period: Period::Day(day),
            tenant: self.name_of_tenant(job.tenant).to_owned(),
            gpu_type: gpu_type.to_owned(),
            user: self.user_name(job.user).to_owned(),
        }
    }

    /// `verdict` is `None` while the lease is open. GPU utilization is only reported when it ends.
    pub(super) fn course<'a>(&self, lease: &'a Lease, verdict: Option<VerdictKind>) -> AttemptTimes<'a> {
        use VerdictKind::*;
        let ended_ms = self.ended_ms(lease);
        let taken_ms = lease.taken_ms().clamp(ended_ms.saturating_sub(MAX_BOOKED_DURATION_MS), ended_ms);
        let from = |ms: u64| self.wall_of(ms.clamp(taken_ms, ended_ms))..self.wall_of(ended_ms);
        let is_lost = matches!(verdict, Some(Lost | LaunchNode | GpuFault | Preempted));
        let kept_ms = self.checkpointed_ms(lease).unwrap_or(taken_ms);
        AttemptTimes {
            lease,
            ended_ms,
            held: from(taken_ms),
            ran: from(lease.began_ms().unwrap_or(ended_ms)),
            lost: from(if is_lost { kept_ms } else { ended_ms }),
            gpus: verdict.map_or_else(GpuUse::default, |_| lease.consumed.gpus),
        }
    }

    /// Real time of the attempt's newest checkpoint.
    pub(super) fn checkpointed_ms(&self, lease: &Lease) -> Option<u64> {
        let checkpoint = self.tasks.get(&lease.task)?.value.checkpoint.as_deref()?;
        (checkpoint.attempt == lease.attempt).then_some(checkpoint.clock_ms)
    }

    /// The amounts that an attempt adds to each row. Its cores and outcome are booked under its first GPU type.
    fn rows_of(
        &self,
        lease: &Lease,
        course: &AttemptTimes<'_>,
        outcome: Option<TaskOutcome>,
    ) -> Vec<(Account, ResourceTime)> {
        let Some(job) = self.jobs.get(&lease.task.job).map(|job| &job.value) else { return Vec::new() };
        let types = lease.amounts.charged_types().map(|id| (self.gpu_type_name(id), Some(id)));
        let types = types.chain((lease.amounts.charged_milli() == 0).then_some(("", None)));
        let (first, last) = (day_of(course.held.start), day_of(course.held.end));
        let mut rows = Vec::new();
        for (nth, (name, gpu_type)) in types.enumerate() {
            for day in first..=last {
                let within = midnight_ms(day)..midnight_ms(day) + DAY_MS;
                let core_ms = if nth == 0 { lease.core_ms(course.overlap(&course.held, &within)) } else { 0 };
                let mut spent = ResourceTime { core_ms, ..course.spent(&within, gpu_type) };
                if let Some(outcome) = outcome.filter(|_| nth == 0 && day == last) {
                    spent.ended[outcome_index(outcome)] = 1;
                }
                let account = self.account_of(job, day, name);
                rows.extend((spent != ResourceTime::default()).then_some((account, spent)));
            }
        }
        rows
    }

    /// Books an attempt whose lease closes. `outcome`: of its job, if that ends with it.
    pub(crate) fn book_attempt(&mut self, lease: &Lease, verdict: VerdictKind, outcome: Option<TaskOutcome>) {
        if !self.keeps_accounts() {
            return;
        }
        self.book_gpu_time(self.attempt_gpu_time(lease, Some(verdict)));
        let course = self.course(lease, Some(verdict));
        for (account, spent) in self.rows_of(lease, &course, outcome) {
            book(&mut self.spent, account, &spent);
        }
    }

    /// Whether a tenant is this one or stands below it at present.
    pub fn is_within_tenant(&self, tenant: &str, above: &str) -> bool {
        let below = |id: &_| self.tenant_chain(*id).any(|(_, tenant)| tenant.name == above);
        tenant == above || self.index.tenant_by_name.get(tenant).is_some_and(below)
    }

    /// Usage on these days, up to the state's time, of the accounts that `counts` accepts. Also returns the days
    /// covered, which are more where only months are kept.
    pub fn usage(
        &self,
        days: Days,
        by: Grouping,
        counts: impl Fn(&Account) -> bool,
    ) -> (Days, BTreeMap<UsageKey, ResourceTime>) {
        let days = days.as_kept(&self.spent);
        let mut sums: BTreeMap<UsageKey, ResourceTime> = BTreeMap::new();
        let mut add = |account: &Account, spent: &ResourceTime| {
            if !counts(account) {
                return;
            }
            let named = |is_wanted: bool, name: &str| if is_wanted { name.to_owned() } else { String::new() };
            let period = if by.day { Some(account.period) } else { by.month.then(|| account.period.month()) };
            let key = UsageKey {
                period: period.map(Period::text).unwrap_or_default(),
                tenant: named(by.tenant, &account.tenant),
                user: named(by.user, &account.user),
                gpu_type: named(by.gpu_type, &account.gpu_type),
            };
            sums.entry(key).or_default().add(spent);
        };
        days.rows(&self.spent).for_each(|(account, spent)| add(account, spent));
        let leases = self.leases.iter().map(|(_, lease)| &lease.value);
        let local = leases.map(|lease| self.rows_of(lease, &self.course(lease, None), None));
        let remote = self.lent_jobs().filter_map(|job| Some(self.remote_rows(job, &self.live_remote_use(job)?)));
        for (account, spent) in local.chain(remote).flatten() {
            if matches!(account.period, Period::Day(day) if days.has(day)) {
                add(&account, &spent);
            }
        }
        (days, sums)
    }
}
