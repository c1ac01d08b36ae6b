//! Estimates when pending tasks start. After a full cycle it takes the remaining tasks in order, and finds the earliest
//! time at which each fits if all jobs ahead use their time limits. Estimates only inform users: the planner reserves
//! nodes just for its own planned starts.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::command::{PlacementPart, Preempt, TaskPlacement};
use statemachine::record::{Job, Lease};
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::tenants::quota::Amounts;
use statemachine::{JobId, NodeId, State, TaskKey, TenantId, Token};

use super::reason::Reason;
use crate::compact::CompactCollect;
use crate::placement::allocations::{ENDLESS_MS, reported_end_ms};
use crate::placement::gang_layout::ShapeArena;
use crate::plan::cache::Cache;
use crate::plan::cycle::{Cycle, Limits};
use crate::plan::outcome::{Plan, PlannedStart};
use crate::queue::fair_share::{is_aged, waiting_task};
use crate::queue::tenant_queue::{Carryover, standing};

/// The default budget for one task's forecast. Each step takes a few hundred nanoseconds.
pub(crate) const DEFAULT_BUDGET: StepBudget = StepBudget { turn: 1_000_000, starts: 200_000 };

/// Maximum number of an array's remaining tasks that are simulated. Jobs behind a longer array get no estimate.
const MAX_ARRAY_TASKS_ESTIMATED: u32 = 64;

/// The latest start of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Start {
    /// The plan starts it.
    Now,
    /// Cluster time in ms.
    At(u64),
    /// Unknown: the task waits for jobs without a time limit, for something else than time, or behind too many tasks.
    Unknown,
}

/// The forecast of one task.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskForecast {
    pub placed: Option<TaskPlacement>,
    pub reason: Option<Arc<Reason>>,
    /// When and where it starts.
    pub start: Option<PlannedStart>,
    /// The waiting tasks before it in the order.
    pub ahead: Vec<TaskKey>,
    /// The placements before it.
    pub before: Vec<TaskPlacement>,
    /// The preemptions for this task and those ahead of it.
    pub preempts: Vec<Preempt>,
    /// What the placements and these preemptions give to each tenant.
    pub coming: BTreeMap<TenantId, Amounts>,
    /// The later starts of waiting tasks before it, as far as they were found.
    pub later: BTreeMap<TaskKey, PlannedStart>,
    /// The jobs with planned starts, up to this one.
    pub kept_for: Vec<JobId>,
    /// The job of its tenant to which it must leave room within the guarantee.
    pub behind: Option<JobId>,
    /// The cost, in steps.
    pub steps: u64,
    /// The budget ran out before all tasks ahead had a start.
    pub cut_short: bool,
}

/// The inputs that all forecasts of one state share.
#[derive(Clone, Copy)]
pub(crate) struct ForecastContext<'a> {
    pub silent_nodes: &'a BTreeSet<NodeId>,
    /// The planner's memory.
    pub carryover: &'a Arc<Carryover>,
}

/// Bounds of the forecast of one task, in steps.
#[derive(Clone, Copy)]
pub(crate) struct StepBudget {
    /// To reach the task's turn in the order.
    pub turn: u64,
    /// To find the starts of the waiting tasks before it, and its own.
    pub starts: u64,
}

pub(crate) fn start_from_ms(start_ms: u64) -> Start {
    if start_ms < ENDLESS_MS { Start::At(start_ms) } else { Start::Unknown }
}

impl TaskForecast {
    /// Plans up to the task's turn and estimates its start, within the step budget.
    pub(crate) fn at(
        state: &State,
        cache: &mut Cache,
        ForecastContext { silent_nodes, carryover }: ForecastContext<'_>,
        task: TaskKey,
        (steps, optimistic): (StepBudget, bool),
    ) -> Self {
        let limits = Limits { steps: steps.turn, carryover: carryover.clone(), ..Limits::default() };
        let arena = ShapeArena::default();
        let mut cycle = Cycle::new(state, cache, &arena, &limits, silent_nodes);
        cycle.nodes.optimistic = optimistic;
        let mut cycle = cycle.run(&limits, Some(task));
        let (mut starts, cut_short) = cycle.estimate(steps.starts, Some(task));
        let steps = cycle.steps;
        let coming = cycle.coming.by_tenant().clone();
        let behind = waiting_task(state, task)
            .and_then(|(job, _)| cycle.blocking_head_job(job, &state.smallest_layout(&job.spec)));
        let Plan { mut places, mut reasons, planned_starts, preempts, .. } = cycle.plan;
        let placed = places.pop_if(|place| place.task == task);
        let reason = reasons.pop_if(|(last, _)| *last == task).map(|(_, reason)| reason);
        Self {
            placed,
            reason,
            start: starts.remove(&task),
            ahead: reasons.into_iter().map(|(task, _)| task).collect(),
            before: places,
            preempts,
            coming,
            later: starts,
            kept_for: planned_starts.into_iter().map(|start| start.task.job).collect_compact(),
            behind: behind.map(|first| first.job),
            steps,
            cut_short,
        }
    }

    pub(crate) fn start(&self) -> Start {
        match &self.start {
            _ if self.placed.is_some() => Start::Now,
            Some(start) => start_from_ms(start.start_ms),
            None => Start::Unknown,
        }
    }

    /// The parts that the task would get.
    pub(crate) fn parts(&self) -> &[PlacementPart] {
        let placed = self.placed.as_ref().map(|place| place.parts.as_slice());
        placed.or(self.start.as_ref().map(|start| start.parts.as_slice())).unwrap_or_default()
    }
}

/// An array with more tasks than the one whose start was found.
struct ArrayRemainder<'a> {
    task: TaskKey,
    job: &'a Job,
    tasks: u32,
}

/// Whether all tasks of an array start before a later task. Otherwise they alternate.
pub(crate) fn is_wholly_before(state: &State, (array, of_array): (JobId, &Job), (task, job): (TaskKey, &Job)) -> bool {
    if state.meta.settings.planning.order == OrderBy::Fifo || of_array.push().is_some() {
        return true;
    }
    of_array.tenant == job.tenant
        && !is_aged(state, task)
        && standing(state, array, of_array) < standing(state, task.job, job)
}

/// Whether the jobs could compete for nodes, judging by their GPU types.
pub(crate) fn may_compete(one: &Shape, other: &Shape) -> bool {
    let is_any = |shape: &Shape| shape.gpu_types.is_empty() || shape.gpus() == 0;
    is_any(one) || is_any(other) || one.gpu_types.iter().any(|gpu_type| other.accepts(*gpu_type))
}

impl<'a> Cycle<'a> {
    /// Estimates the starts of the tasks left pending, in order, and returns whether the budget of `steps` ran out.
    /// With a `target`, only tasks that may compete with it are examined.
    pub(super) fn estimate(&mut self, steps: u64, target: Option<TaskKey>) -> (BTreeMap<TaskKey, PlannedStart>, bool) {
        let state = self.nodes.state;
        self.licenses.give_back();
        let reasons = std::mem::take(&mut self.plan.reasons);
        let mut starts: BTreeMap<TaskKey, PlannedStart> =
            self.plan.planned_starts.iter().map(|kept| (kept.task, kept.clone())).collect_compact();
        let target = target.and_then(|task| state.jobs.get(&task.job)).map(|job| &job.value.spec.shape);
        let waits = reasons.iter().filter(|(_, reason)| reason.ends_with_time());
        let jobs = waits.filter_map(|(task, _)| Some((*task, waiting_task(state, *task)?.0)));
        let is_whole = self.start_in_order(
            jobs.filter(|(_, job)| target.is_none_or(|target| may_compete(target, &job.spec.shape))),
            &mut starts,
            self.steps.saturating_add(steps),
        );
        self.plan.reasons = reasons;
        for start in starts.values_mut().filter(|start| !start.victims.is_empty()) {
            let grace_ms = self.freed_ms(&start.parts, &start.victims).saturating_sub(state.meta.clock_ms);
            start.start_ms = start.start_ms.saturating_add(grace_ms);
        }
        for start in starts.values_mut().filter(|start| self.is_start_held(start.task.job)) {
            start.start_ms = ENDLESS_MS;
        }
        for (task, claim) in state.claims.iter() {
            if let Some(start) = starts.get_mut(task) {
                start.start_ms = self.freed_ms(&claim.parts, &claim.victims);
            }
        }
        for made in &self.plan.preempts {
            let (task, parts) = (made.task, made.parts.clone());
            let start_ms = self.freed_ms(&parts, &made.victims);
            starts.insert(task, PlannedStart { task, start_ms, parts, victims: Vec::new() });
        }
        (starts, !is_whole)
    }

    /// Adds the starts of these tasks, one after the other. False once the steps are spent, or behind an array with too
    /// many tasks.
    fn start_in_order(
        &mut self,
        jobs: impl Iterator<Item = (TaskKey, &'a Job)>,
        starts: &mut BTreeMap<TaskKey, PlannedStart>,
        budget: u64,
    ) -> bool {
        let state = self.nodes.state;
        // If a task finds no start, an equal later one won't either: reservations only grow.
        let mut hopeless = BTreeSet::new();
        let mut rests: Vec<ArrayRemainder<'a>> = Vec::new();
        for (task, job) in jobs {
            self.steps += rests.len() as u64;
            if self.steps >= budget {
                return false;
            }
            let is_before =
                |rest: &mut ArrayRemainder<'a>| is_wholly_before(state, (rest.task.job, rest.job), (task, job));
            for rest in rests.extract_if(.., is_before) {
                let shape = self.shape_of(rest.task.job, rest.job);
                for _ in 0..rest.tasks.min(MAX_ARRAY_TASKS_ESTIMATED) {
                    _ = self.keep(rest.task, rest.job, shape, false);
                }
                if rest.tasks > MAX_ARRAY_TASKS_ESTIMATED {
                    return false;
                }
            }
            let spec = &job.spec;
            let kind = (&spec.shape, spec.length_ms(), spec.reservation(), job.tenant, spec.licenses());
            if hopeless.contains(&kind) {
                continue;
            }
            if let Entry::Vacant(unknown) = starts.entry(task) {
                let shape = self.shape_of(task.job, job);
                let Ok(start) = self.keep(task, job, shape, false) else {
                    hopeless.insert(kind);
                    continue;
                };
                unknown.insert(start);
            }
            if let Some((array, progress)) = job.array() {
                let begins = self.array_starts(task.job).all().saturating_add(1);
                let tasks = progress.room(array, &state.meta.settings).saturating_sub(begins);
                rests.extend((tasks > 0).then_some(ArrayRemainder { task, job, tasks }));
            }
        }
        true
    }

    /// When the parts are free of these victims: by the end of their grace period. Unknown if a node is silent.
    fn freed_ms(&self, parts: &[PlacementPart], victims: &[Token]) -> u64 {
        let (state, silent_nodes) = (self.nodes.state, self.nodes.silent_nodes);
        let now_ms = state.meta.clock_ms;
        if self.nodes.optimistic {
            return now_ms;
        }
        if parts.iter().any(|part| silent_nodes.contains(&part.node)) {
            return ENDLESS_MS;
        }
        let end_ms = |lease: &Lease| match &lease.verdict {
            Some(_) if reported_end_ms(state, silent_nodes, lease).is_none() => ENDLESS_MS,
            _ => state.preempted_end_ms(lease),
        };
        let leases = victims.iter().filter_map(|token| state.leases.get(token));
        leases.map(|lease| end_ms(&lease.value)).fold(now_ms, u64::max)
    }
}
