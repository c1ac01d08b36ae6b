//! Estimates when a pending job can preempt jobs that are still protected by `--min-run` or by their preemption count,
//! by planning at the times at which the protection expires.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::jobs::preemption::PreemptionRights;
use statemachine::record::Lease;
use statemachine::{State, TaskKey, Token};

use super::reason::{id_of, span};
use super::start_estimate::{DEFAULT_BUDGET, ForecastContext, TaskForecast};
use crate::compact::CompactCollect;
use crate::plan::cache::Cache;
use crate::plan::outcome::PlannedStart;
use crate::preemption::victims::asks;

/// Maximum number of trial cycles per task. If the binary search needs more, a later time is reported.
const MAX_TRIAL_CYCLES: usize = 6;
/// Maximum number of protected victims that are listed.
const MAX_LISTED_JOBS: usize = 3;

/// The first time at which a task can preempt, assuming that all running jobs last until then.
pub(crate) struct ProtectionExpiry {
    at_ms: u64,
    pub victims: Vec<Token>,
    /// The task's start, after the victims' grace period.
    pub start: PlannedStart,
}

impl ProtectionExpiry {
    /// `None` unless an expiring protection lets the task start before `by_ms`.
    pub fn find(
        state: &State,
        cache: &mut Cache,
        known: ForecastContext<'_>,
        task: TaskKey,
        by_ms: u64,
    ) -> Option<Self> {
        let mut times = times(state, task);
        times.retain(|at_ms| *at_ms < by_ms);
        let mut at = |at_ms: u64| {
            let mut then = state.clone();
            then.meta.clock_ms = at_ms;
            let forecast = TaskForecast::at(&then, cache, known, task, (DEFAULT_BUDGET, false));
            let victims = forecast.preempts.into_iter().find(|made| made.task.job == task.job)?.victims;
            Some(Self { at_ms, victims, start: forecast.start? })
        };
        let (last, mut sooner) = times.split_last()?;
        let mut found = at(*last)?;
        for _ in 1..MAX_TRIAL_CYCLES {
            let middle = sooner.len() / 2;
            let Some(at_ms) = sooner.get(middle) else { break };
            match at(*at_ms) {
                Some(earlier) => (found, sooner) = (earlier, &sooner[..middle]),
                None => sooner = &sooner[middle + 1..],
            }
        }
        let helps = found.start.start_ms < by_ms && found.protected(state).next().is_some();
        helps.then_some(found)
    }

    /// The victims that are protected now, each with the end of its protection.
    fn protected<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Lease, u64)> {
        let leases = self.victims.iter().filter_map(|token| state.leases.get(token));
        leases.filter_map(|lease| Some((&lease.value, state.protected_until_ms(&lease.value)?)))
    }

    /// The time until the preemption.
    pub fn in_ms(&self, state: &State) -> u64 {
        self.at_ms.saturating_sub(state.meta.clock_ms)
    }

    /// One line for each of the first protected victims.
    pub fn notes(&self, state: &State) -> Vec<String> {
        let describe = |(lease, until_ms): (&Lease, u64)| {
            let made = match state.tasks.get(&lease.task).map_or(0, |task| task.value.displaced) {
                0 => String::new(),
                1 => "was preempted once and ".to_owned(),
                made => format!("was preempted {made} times and "),
            };
            let least_ms = until_ms.saturating_sub(lease.started_ms.unwrap_or(lease.granted_ms));
            let protected = format!("it {made}is protected until its attempt has run {}", span(least_ms));
            format!(
                "job {} will be preempted for it in {}: {protected}",
                id_of(state, lease.task.job),
                span(self.in_ms(state))
            )
        };
        self.protected(state).take(MAX_LISTED_JOBS).map(describe).collect()
    }
}

/// A copy of the state without temporary protection from preemption.
pub(crate) fn without_timed_protection(state: &State) -> State {
    let mut open = state.clone();
    open.meta.settings.planning.min_run_ms = 0;
    open.meta.settings.planning.preemptions = u32::MAX;
    open
}

/// The sorted times at which another lease becomes preemptible by the task.
fn times(state: &State, task: TaskKey) -> Vec<u64> {
    let Some(job) = state.jobs.get(&task.job).map(|job| &job.value).filter(|job| state.may_preempt(job)) else {
        return Vec::new();
    };
    let (shape, open) = (state.smallest_layout(&job.spec), without_timed_protection(state));
    let mut rights = BTreeMap::new();
    let until_ms = |(token, lease): (&Token, &Lease)| {
        let until_ms = state.protected_until_ms(lease)?;
        let gpu_type = lease.amounts.gpu_milli.keys().copied().find(|gpu_type| shape.accepts(*gpu_type));
        let rights = rights.entry(gpu_type).or_insert_with(|| {
            let asks = asks(&open, &shape, gpu_type.filter(|_| shape.gpus() > 0));
            PreemptionRights::new(&open, task, &asks, &BTreeMap::new())
        });
        rights.as_ref()?.against(*token).ok()?;
        Some(std::iter::once(until_ms).chain(state.reclaimable_from_ms(lease)))
    };
    let leases = state.leases.iter().map(|(token, lease)| (token, &lease.value));
    let times: BTreeSet<u64> = leases.filter_map(until_ms).flatten().collect_compact();
    times.into_iter().collect()
}
