//! The pending reasons and estimated starts of the whole queue, from one planning cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::{JobId, NodeId, State, TaskKey};

use super::protected_victims::ProtectionExpiry;
use super::reason::Reason;
use super::start_estimate::{DEFAULT_BUDGET, ForecastContext, Start, TaskForecast, start_from_ms};
use crate::compact::{CompactCollect, CompactSort};
use crate::placement::allocations::ENDLESS_MS;
use crate::placement::gang_layout::ShapeArena;
use crate::plan::cache::Cache;
use crate::plan::cycle::{Cycle, Limits};
use crate::plan::outcome::Plan;
use crate::plan::recover_carryover::{may_differ_from_leader, recall_after};
use crate::queue::fair_share::walk;
use crate::queue::tenant_queue::Carryover;

/// Maximum number of tasks that get an individual forecast.
const MAX_SINGLE_FORECASTS: usize = 8;

/// The reasons and starts of all tasks that one cycle looked at.
#[derive(Clone, Debug, Default)]
pub struct Forecast {
    /// Sorted by task.
    waiting: Vec<(TaskKey, Arc<Reason>)>,
    starts: BTreeMap<TaskKey, u64>,
    placed: BTreeSet<TaskKey>,
    /// The memory that the cycle was planned with.
    carryover: Arc<Carryover>,
    /// The first tasks that may preempt, if some running jobs are still protected.
    awaiting_expiry: Vec<TaskKey>,
}

impl Forecast {
    /// Estimates starts within a budget of `steps`. Later starts stay unknown.
    pub fn new(state: &State, cache: &mut Cache, silent_nodes: &BTreeSet<NodeId>, steps: u64) -> Self {
        Self::after(state, cache, silent_nodes, steps, None)
    }

    /// Like `new`, with the leader's memory of its last cycle if that is known.
    pub fn after(
        state: &State,
        cache: &mut Cache,
        silent_nodes: &BTreeSet<NodeId>,
        steps: u64,
        last: Option<Arc<Carryover>>,
    ) -> Self {
        let is_known = last.is_some();
        let mut limits = Limits { carryover: last.unwrap_or_default(), ..Limits::default() };
        let arena = ShapeArena::default();
        let mut first = Cycle::new(state, cache, &arena, &limits, silent_nodes).run(&limits, None);
        let mut carryover = if is_known { limits.carryover.clone() } else { first.plan.carryover(state) };
        let is_unsure = !is_known && (carryover.matters(state) || may_differ_from_leader(&first.plan, state));
        let (mut forecast, overtaken) = if is_unsure {
            let plan = std::mem::take(&mut first.plan);
            drop(first);
            // The leader remembers its planned starts, so plan again with the reconstructed memory.
            carryover = recall_after(&plan, state, cache, silent_nodes);
            limits.carryover = carryover.clone();
            Self::compute(Cycle::new(state, cache, &arena, &limits, silent_nodes).run(&limits, None), steps)
        } else {
            Self::compute(first, steps)
        };
        for task in overtaken.into_iter().take(if steps > 0 { MAX_SINGLE_FORECASTS } else { 0 }) {
            let known = ForecastContext { silent_nodes, carryover: &carryover };
            match TaskForecast::at(state, cache, known, task, (DEFAULT_BUDGET, false)).start {
                Some(start) => forecast.starts.insert(task, start.start_ms),
                None => forecast.starts.remove(&task),
            };
        }
        for task in std::mem::take(&mut forecast.awaiting_expiry).into_iter().filter(|_| steps > 0) {
            let by_ms = forecast.starts.get(&task).copied().unwrap_or(ENDLESS_MS);
            let expiry = ProtectionExpiry::find(
                state,
                cache,
                ForecastContext { silent_nodes, carryover: &carryover },
                task,
                by_ms,
            );
            forecast.starts.extend(expiry.map(|expiry| (task, expiry.start.start_ms)));
        }
        forecast
    }

    /// The waiting jobs of this state, or of a slightly newer one, in the order in which they would start if each had
    /// room in its turn. What the cycle knows counts: a job for which GPUs idle goes first.
    pub fn queue(self: Arc<Self>, state: &State) -> impl Iterator<Item = JobId> + '_ {
        let carryover = self.carryover.clone();
        let starts = move |job| self.placed.range(TaskKey::only(job)..=TaskKey { job, index: u32::MAX }).count().max(1);
        walk(state, carryover, starts).map(|key| key.task.job)
    }

    /// Also returns the tasks that got no planned start while later ones were placed or got one. Their starts are
    /// estimated as in `why`, ignoring later tasks.
    fn compute(mut cycle: Cycle<'_>, steps: u64) -> (Self, Vec<TaskKey>) {
        let (starts, _) = cycle.estimate(steps, None);
        let promises = cycle.plan.promises();
        let overtaken =
            cycle.unplanned.iter().filter(|(_, before)| *before < promises).map(|(task, _)| *task).collect_compact();
        let (state, carryover) = (cycle.nodes.state, cycle.carryover.clone());
        let Plan { places, mut reasons, preempts_from, .. } = cycle.plan;
        let may_end = |task: &TaskKey| state.jobs.get(&task.job).is_some_and(|job| state.may_preempt(&job.value));
        let waits = reasons.iter().filter(|(_, reason)| reason.ends_with_time()).map(|(task, _)| *task);
        let awaiting_expiry = waits.filter(may_end).take(preempts_from.map_or(0, |_| MAX_SINGLE_FORECASTS)).collect();
        reasons.sort_compact(|(task, _)| *task);
        let forecast = Self {
            waiting: reasons,
            starts: starts.into_iter().map(|(task, start)| (task, start.start_ms)).collect_compact(),
            placed: places.into_iter().map(|place| place.task).collect_compact(),
            carryover,
            awaiting_expiry,
        };
        (forecast, overtaken)
    }

    /// Why the task waits; `None` if it starts or the cycle did not reach it.
    pub fn reason(&self, task: TaskKey) -> Option<&Arc<Reason>> {
        let at = self.waiting.binary_search_by_key(&task, |(task, _)| *task).ok()?;
        Some(&self.waiting[at].1)
    }

    /// How many tasks start.
    pub fn placed(&self) -> usize {
        self.placed.len()
    }

    /// The pending reasons of the examined tasks that don't start.
    pub fn reasons(&self) -> impl Iterator<Item = &Arc<Reason>> {
        self.waiting.iter().map(|(_, reason)| reason)
    }

    pub fn start(&self, task: TaskKey) -> Start {
        match self.starts.get(&task) {
            _ if self.placed.contains(&task) => Start::Now,
            Some(start) => start_from_ms(*start),
            None => Start::Unknown,
        }
    }
}
