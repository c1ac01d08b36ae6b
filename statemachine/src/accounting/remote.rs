//! GPU time in partner clusters. Home books what the partner charged for ended attempts, and estimates the live one.
//! Below feature level 4, it counts only towards fair share.

use std::ops::Range;

use super::periods::{DAY_MS, book, day_of, midnight_ms};
use super::usage::MAX_BOOKED_DURATION_MS;
use crate::id::{JobId, TaskKey};
use crate::jobs::view::remote_node_name;
use crate::record::*;
use crate::state::State;

/// GPU time that is spread evenly over a range of home's real time.
pub(crate) struct RemoteUse {
    pub times: Range<u64>,
    pub gpu_ms: u64,
}

impl RemoteUse {
    /// The portion before this time.
    pub(crate) fn before(&self, real_ms: u64) -> u64 {
        let Range { start, end } = self.times;
        if real_ms >= end {
            return self.gpu_ms;
        }
        let portion = u128::from(self.gpu_ms) * u128::from(real_ms.saturating_sub(start));
        portion.checked_div(end.saturating_sub(start).into()).and_then(|ms| ms.try_into().ok()).unwrap_or(0)
    }
}

impl JobSpec {
    /// The most GPU thousandths that a partner may grant: the top of a range, and a whole GPU for a share by memory.
    pub fn max_gpu_milli(&self) -> u32 {
        match self.shape.gpu_share() {
            Some(ShareSize::Milli(milli)) => milli.into(),
            _ => to_milli(self.sizes().max().unwrap_or(0)),
        }
    }
}

impl RemoteAttempt {
    /// Partners below feature level 4 don't report what they granted.
    pub fn granted_milli(&self, spec: &JobSpec) -> u32 {
        if self.gpu_milli > 0 { self.gpu_milli } else { spec.max_gpu_milli() }
    }
}

impl Task {
    /// What a guest's ended attempts cost its home. If one ended below feature level 4, only their run time is known.
    pub(crate) fn guest_gpu_ms(&self) -> u64 {
        if self.attempts.iter().all(|row| row.gpu_milli > 0) { self.held_gpu_ms } else { self.had.gpu_ms }
    }
}

/// The GPU type under which a partner's GPUs are booked.
fn gpu_type(loan: &Loan) -> String {
    remote_node_name(&loan.cluster, "gpu")
}

impl State {
    /// The jobs that are lent to partners and count in the accounts.
    pub(crate) fn lent_jobs(&self) -> impl Iterator<Item = &Job> {
        let ids = self.index.loans.values().take_while(|_| self.meta.level >= 4);
        ids.filter_map(|id| Some(&self.jobs.get(id)?.value))
    }

    /// What the job's live attempt in a partner has used. The time limit bounds it, since the partner may be silent.
    pub(crate) fn live_remote_use(&self, job: &Job) -> Option<RemoteUse> {
        let live = job.loan()?.live.as_ref()?;
        let limit_ms = if job.spec.limit_ms == 0 { u64::MAX } else { job.spec.counted_ms(self.meta.level) };
        let held_ms = self.meta.real_ms().saturating_sub(live.granted_ms).min(limit_ms);
        let times = live.granted_ms..live.granted_ms.saturating_add(held_ms);
        Some(RemoteUse { times, gpu_ms: gpu_ms(held_ms, live.granted_milli(&job.spec).into()) })
    }

    /// The rows of the usage report that a lent job's use adds to.
    pub(super) fn remote_rows(&self, job: &Job, used: &RemoteUse) -> Vec<(Account, ResourceTime)> {
        let Some(loan) = job.loan() else { return Vec::new() };
        let start_ms = used.times.start.clamp(used.times.end.saturating_sub(MAX_BOOKED_DURATION_MS), used.times.end);
        let (first, last) = (day_of(self.wall_of(start_ms)), day_of(self.wall_of(used.times.end)));
        let (mut rows, mut booked_ms) = (Vec::new(), 0);
        for day in first..=last {
            let sum_ms = if day == last { used.gpu_ms } else { used.before(self.real_of(midnight_ms(day) + DAY_MS)) };
            let held_ms = sum_ms.saturating_sub(std::mem::replace(&mut booked_ms, sum_ms));
            if held_ms > 0 {
                rows.push((self.account_of(job, day, &gpu_type(loan)), ResourceTime { held_ms, ..Default::default() }));
            }
        }
        rows
    }

    /// Charges a lent job for attempts that have ended in the partner.
    pub(crate) fn charge_remote(&mut self, id: JobId, used: &RemoteUse) {
        let Some(job) = self.jobs.get(&id).map(|job| &job.value).filter(|_| used.gpu_ms > 0) else { return };
        let (tenant, gpu_type, rows) = (job.tenant, job.loan().map(gpu_type), self.remote_rows(job, used));
        self.account(tenant, |own, _| own.usage.gpu_ms = own.usage.gpu_ms.saturating_add(used.gpu_ms));
        let Some(gpu_type) = gpu_type.filter(|_| self.meta.level >= 4) else { return };
        for (account, spent) in rows {
            book(&mut self.spent, account, &spent);
        }
        let spent = ResourceTime { held_ms: used.gpu_ms, ..ResourceTime::default() };
        self.count(tenant, |totals| totals.of_type(&gpu_type).add(&spent));
        self.tasks.update(&TaskKey::only(id), |task| {
            task.value.held_gpu_ms = task.value.held_gpu_ms.saturating_add(used.gpu_ms);
        });
    }
}
