//! Monthly GPU-hour budgets. A task starts only if its GPUs for its whole time limit fit the balance of its tenant and
//! of every ancestor. Running jobs are never stopped, so the time that they may still use is *committed*.
//!
//! No balance is stored. It is derived from the accounts, leases, loans and claims, so it agrees with the usage report,
//! and a new month needs no reset.

use std::collections::BTreeMap;
use std::fmt;

use crate::accounting::Days;
use crate::command::{Code, Rejection};
use crate::id::TenantId;
use crate::record::{Job, Lease, MILLI_PER_GPU, Period, gpu_ms};
use crate::state::{HOUR_MS, State};

/// `12`, `0.25`. Amounts below 0.01 get more decimals, so that they don't read as zero.
fn hours(gpu_ms: u64) -> String {
    let decimals = if gpu_ms < HOUR_MS / 100 { 4 } else { 2 };
    let text = format!("{:.decimals$}", gpu_ms as f64 / HOUR_MS as f64);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The budget of a tenant and its descendants in the current month (UTC). Times are in GPU-ms.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Balance {
    pub tenant: String,
    pub month: Period,
    pub budget_ms: u64,
    /// Used by ended and running attempts.
    pub used_ms: u64,
    /// What running attempts may still use, plus the cost of tasks for which nodes are reserved.
    pub committed_ms: u64,
    /// Attempts without a time limit that predate the budget. Each commits the rest of the month.
    pub unlimited_jobs: u32,
}

impl Balance {
    /// Negative if the budget is overdrawn, as after it was lowered.
    pub fn available_ms(&self) -> i64 {
        0i64.saturating_add_unsigned(self.budget_ms)
            .saturating_sub_unsigned(self.used_ms.saturating_add(self.committed_ms))
    }

    fn spendable_ms(&self) -> u64 {
        self.available_ms().try_into().unwrap_or(0)
    }
}

impl fmt::Display for Balance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [left, budget, used, committed] =
            [self.spendable_ms(), self.budget_ms, self.used_ms, self.committed_ms].map(hours);
        write!(f, "tenant {:?} has {left} of {budget} GPU hours left for {}", self.tenant, self.month.text())?;
        write!(f, " ({used} used, {committed} committed to jobs")?;
        match self.unlimited_jobs {
            0 => f.write_str(")"),
            jobs => write!(f, ", {jobs} of them without a time limit)"),
        }
    }
}

/// Why a budget blocks a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BudgetShortfall {
    pub balance: Balance,
    /// In GPU-ms; `None` if the job has no time limit.
    pub cost_ms: Option<u64>,
    /// The longest time limit that the balance allows.
    pub affordable_limit_ms: u64,
}

impl BudgetShortfall {
    /// The task would not start in a new month either.
    pub fn is_permanent(&self) -> bool {
        self.cost_ms.is_none_or(|cost_ms| cost_ms > self.balance.budget_ms)
    }
}

impl fmt::Display for BudgetShortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Balance { tenant, budget_ms, .. } = &self.balance;
        let budget = hours(*budget_ms);
        match self.cost_ms.map(hours) {
            None => write!(f, "needs a time limit, because tenant {tenant:?} has a GPU-hour budget"),
            Some(cost) if self.is_permanent() => {
                write!(f, "needs {cost} GPU hours, but the monthly budget of tenant {tenant:?} is {budget}")
            }
            Some(cost) => write!(f, "needs {cost} GPU hours, but {}", self.balance),
        }
    }
}

impl From<Box<BudgetShortfall>> for Rejection {
    fn from(shortfall: Box<BudgetShortfall>) -> Self {
        Rejection::new(Code::Quota, format!("the job {shortfall}"))
    }
}

/// The balances during one planning cycle or command. They are computed when a job with a budget first needs them.
#[derive(Debug, Default)]
pub struct Budgets(Option<BTreeMap<TenantId, Balance>>);

impl Budgets {
    /// The lowest balance among the tenant and its ancestors.
    pub fn lowest(&mut self, state: &State, tenant: TenantId) -> Option<&Balance> {
        self.chain(state, tenant)?.min_by_key(|balance| balance.available_ms())
    }

    fn chain<'a>(&'a mut self, state: &State, tenant: TenantId) -> Option<impl Iterator<Item = &'a Balance>> {
        state.budgeted_chain(tenant).next()?;
        let balances = &*self.0.get_or_insert_with(|| state.balances());
        Some(state.budgeted_chain(tenant).filter_map(|id| balances.get(&id)))
    }

    /// What blocks a task of the job on this many thousandths of a GPU.
    pub fn shortfall(&mut self, state: &State, job: &Job, gpu_milli: u64) -> Option<Box<BudgetShortfall>> {
        self.shortfall_beyond(state, job, gpu_milli, 0)
    }

    /// Like `shortfall`, for a task that was admitted with `claimed_milli` when it preempted. Others may have overdrawn
    /// the budget since, in their grace periods.
    pub fn claim_shortfall(
        &mut self,
        state: &State,
        job: &Job,
        gpu_milli: u64,
        claimed_milli: u64,
    ) -> Option<Box<BudgetShortfall>> {
        let is_admitted = state.meta.level >= 4 && gpu_milli <= claimed_milli;
        self.shortfall_beyond(state, job, gpu_milli, claimed_milli).filter(|it| !is_admitted || it.is_permanent())
    }

    /// Like `shortfall`, for a task whose claim or lease has already committed `claimed_milli`.
    pub fn shortfall_beyond(
        &mut self,
        state: &State,
        job: &Job,
        gpu_milli: u64,
        claimed_milli: u64,
    ) -> Option<Box<BudgetShortfall>> {
        if gpu_milli == 0 {
            return None;
        }
        let limit_ms = job.spec.counted_ms(state.meta.level);
        let cost_ms = (limit_ms > 0).then(|| gpu_ms(limit_ms, gpu_milli));
        let claimed_ms = gpu_ms(limit_ms, claimed_milli);
        let lowest = self.lowest(state, job.tenant)?;
        let spendable_ms = u64::try_from(lowest.available_ms().saturating_add_unsigned(claimed_ms)).unwrap_or(0);
        if cost_ms.is_some_and(|cost_ms| cost_ms.max(1) <= spendable_ms) {
            return None;
        }
        // A budget that is too small in any month is reported first.
        let rank = |balance: &&Balance| (cost_ms <= Some(balance.budget_ms), balance.available_ms());
        let mut balance = self.chain(state, job.tenant)?.min_by_key(rank)?.clone();
        balance.committed_ms = balance.committed_ms.saturating_sub(claimed_ms);
        let affordable_ms = spendable_ms.saturating_mul(MILLI_PER_GPU.into()) / gpu_milli;
        let affordable_limit_ms = affordable_ms.saturating_sub(job.spec.counted_grace_ms(state.meta.level));
        Some(Box::new(BudgetShortfall { balance, cost_ms, affordable_limit_ms }))
    }

    /// What keeps a task of the job from being lent to a partner.
    pub fn loan_shortfall(&mut self, state: &State, job: &Job) -> Option<Box<BudgetShortfall>> {
        state.budgeted_chain(job.tenant).next().filter(|_| state.meta.level >= 4)?;
        self.shortfall(state, job, job.spec.max_gpu_milli().into())
    }

    /// Commits the cost of lending a task of the job, if it fits.
    pub(crate) fn admit_loan(&mut self, state: &State, job: &Job) -> bool {
        let fits = self.loan_shortfall(state, job).is_none();
        if fits {
            self.commit(state, job, job.spec.max_gpu_milli().into());
        }
        fits
    }

    /// Whether a lent job may start no further attempt. The balance includes its live attempt or, without one, the next.
    pub(crate) fn recalls(&mut self, state: &State, job: &Job) -> bool {
        let is_charged = state.meta.level >= 4 && job.spec.shape.gpus() > 0;
        is_charged && self.lowest(state, job.tenant).is_some_and(|balance| balance.available_ms() < 0)
    }

    /// Counts a task of the job that the state does not show yet.
    pub fn commit(&mut self, state: &State, job: &Job, gpu_milli: u64) {
        for id in state.budgeted_chain(job.tenant) {
            if let Some(balance) = self.0.get_or_insert_with(|| state.balances()).get_mut(&id) {
                balance.committed_ms =
                    balance.committed_ms.saturating_add(gpu_ms(job.spec.counted_ms(state.meta.level), gpu_milli));
            }
        }
    }
}

impl State {
    /// Those of the tenant and its ancestors that have a budget.
    pub(crate) fn budgeted_chain(&self, tenant: TenantId) -> impl Iterator<Item = TenantId> + '_ {
        self.tenant_chain(tenant).filter(|(_, tenant)| tenant.policy.budget_gpu_ms.is_some()).map(|(id, _)| id)
    }

    /// The balance of every tenant that has a budget. Reads this month's accounts and all leases.
    pub fn balances(&self) -> BTreeMap<TenantId, Balance> {
        let days = Days::month_of(self.meta.wall_ms);
        let empty = self.tenants.iter().filter_map(|(id, tenant)| {
            let (budget_ms, month) = (tenant.policy.budget_gpu_ms?, Period::Month(days.first));
            let tenant = tenant.name.clone();
            Some((*id, Balance { tenant, month, budget_ms, used_ms: 0, committed_ms: 0, unlimited_jobs: 0 }))
        });
        let mut balances: BTreeMap<TenantId, Balance> = empty.collect();
        if balances.is_empty() {
            return balances;
        }
        let mut charge = |tenant: TenantId, used_ms: u64, committed_ms: u64, is_unlimited: bool| {
            for id in self.budgeted_chain(tenant) {
                balances.entry(id).and_modify(|balance| {
                    balance.used_ms = balance.used_ms.saturating_add(used_ms);
                    balance.committed_ms = balance.committed_ms.saturating_add(committed_ms);
                    balance.unlimited_jobs = balance.unlimited_jobs.saturating_add(is_unlimited.into());
                });
            }
        };

        let mut booked: BTreeMap<&str, u64> = BTreeMap::new();
        for (account, spent) in days.rows(&self.spent) {
            let sum = booked.entry(&account.tenant).or_default();
            *sum = sum.saturating_add(spent.held_ms);
        }
        // A removed tenant still counts for its parent. If its name was reused, the newest tenant has its accounts.
        for (id, tenant) in self.tenants.iter().rev() {
            charge(*id, booked.remove(tenant.name.as_str()).unwrap_or(0), 0, false);
        }

        let month_start_ms = self.real_of(days.since_ms());
        for lease in self.leases.iter().map(|(_, lease)| &lease.value) {
            let gpu_milli = lease.amounts.charged_milli();
            let Some(job) = self.jobs.get(&lease.task.job).filter(|_| gpu_milli > 0) else { continue };
            let ended_ms = self.ended_ms(lease);
            let limit_ms = job.value.spec.counted_ms(self.meta.level);
            let remaining_ms = match limit_ms {
                0 => days.until_ms().abs_diff(self.meta.wall_ms),
                _ => self.remaining_ms(lease, limit_ms),
            };
            // The sum is rounded once, so that the balance does not change while the attempt runs.
            let from_ms = month_start_ms.min(ended_ms);
            let [used_ms, total_ms] =
                [0, remaining_ms].map(|ms| lease.gpu_ms(from_ms..ended_ms.saturating_add(ms), None));
            charge(job.value.tenant, used_ms, total_ms.saturating_sub(used_ms), limit_ms == 0);
        }

        for job in self.lent_jobs().filter(|job| job.spec.shape.gpus() > 0) {
            let live = job.loan().and_then(|loan| loan.live.as_ref());
            let gpu_milli = live.map_or_else(|| job.spec.max_gpu_milli(), |live| live.granted_milli(&job.spec)).into();
            let (used_ms, earlier_ms) =
                self.live_remote_use(job).map_or((0, 0), |used| (used.gpu_ms, used.before(month_start_ms)));
            let committed_ms = match job.spec.counted_ms(self.meta.level) {
                0 => gpu_ms(days.until_ms().abs_diff(self.meta.wall_ms), gpu_milli),
                limit_ms => gpu_ms(limit_ms, gpu_milli).saturating_sub(used_ms),
            };
            charge(job.tenant, used_ms.saturating_sub(earlier_ms), committed_ms, job.spec.limit_ms == 0);
        }

        for (task, claim) in self.claims.iter() {
            if let Some(job) = self.jobs.get(&task.job).map(|job| &job.value) {
                charge(
                    job.tenant,
                    0,
                    gpu_ms(job.spec.counted_ms(self.meta.level), claim.amounts.charged_milli()),
                    false,
                );
            }
        }
        balances
    }

    /// Counted from the grant, as the accounts do. Further time (start-up, a short kill grace) is charged as it passes.
    fn remaining_ms(&self, lease: &Lease, limit_ms: u64) -> u64 {
        lease.taken_ms().saturating_add(limit_ms).saturating_sub(self.ended_ms(lease))
    }

    /// Rejects a longer time limit for a running attempt unless the additional time fits the balance.
    pub(crate) fn check_budget_for_limit(&self, job: &Job, lease: &Lease, limit_ms: u64) -> Result<(), Rejection> {
        let old_ms = job.spec.limit_ms;
        let gpu_milli = lease.held().charged_milli();
        if gpu_milli == 0 || old_ms == 0 || (1..=old_ms).contains(&limit_ms) {
            return Ok(());
        }
        let remaining_ms =
            |ms: u64| self.remaining_ms(lease, ms.saturating_add(job.spec.counted_grace_ms(self.meta.level)));
        let extra_ms = remaining_ms(limit_ms).saturating_sub(remaining_ms(old_ms));
        let cost_ms = gpu_ms(extra_ms, gpu_milli);
        let detail = match Budgets::default().lowest(self, job.tenant) {
            Some(Balance { tenant, .. }) if limit_ms == 0 => {
                format!("the job needs a time limit, because tenant {tenant:?} has a GPU-hour budget")
            }
            Some(balance) if cost_ms > balance.spendable_ms() => {
                format!("the longer time limit needs {} more GPU hours, but {balance}", hours(cost_ms))
            }
            _ => return Ok(()),
        };
        Err(Rejection::new(Code::Quota, detail))
    }
}
