//! Estimates when waiting tasks start. After a whole cycle it takes the remaining tasks in order, and finds the
//! earliest time at which each has room if all jobs before it use their time limits. For users only: the planner keeps
//! machines just for its own planned starts.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::command::{PlacementPart, Preempt, TaskPlacement};
use statemachine::record::{Job, Lease};
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::tenants::quota::Amounts;
use statemachine::{JobId, NodeId, State, TaskKey, TenantId, Token};

use super::protected_victims::ProtectionExpiry;
use super::reason::Reason;
use crate::placement::allocations::{ENDLESS_MS, reported_end_ms};
use crate::placement::gang_layout::ShapeArena;
use crate::plan::cache::Cache;
use crate::plan::cycle::{Cycle, Limits};
use crate::plan::outcome::{Plan, PlannedStart};
use crate::plan::recover_memory::{is_in_doubt, recall_after};
use crate::queue::fair_share::{is_aged, waiting_task, walk};
use crate::queue::tenant_queue::{Memory, standing};

/// The outlook of one task goes up to its turn, then on to starts to come. Each step takes some hundred nanoseconds.
pub(crate) const DEFAULT_BUDGET: StepBudget = StepBudget { turn: 1_000_000, starts: 200_000 };
/// Most tasks of an outlook that are looked at alone.
const MAX_SINGLE_FORECASTS: usize = 8;

/// Most further tasks of an array for which starts are found. Behind a longer array none is told.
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

/// The reasons and starts of all tasks that one cycle looked at.
#[derive(Clone, Debug, Default)]
pub struct Forecast {
    /// Sorted by task.
    waiting: Vec<(TaskKey, Arc<Reason>)>,
    starts: BTreeMap<TaskKey, u64>,
    placed: BTreeSet<TaskKey>,
    /// What the cycle knew of the one before.
    memory: Arc<Memory>,
    /// The first tasks that may end jobs, if some that run are still safe from that.
    patient: Vec<TaskKey>,
}

/// The outlook of one task.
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
    /// The jobs that end for it, and for tasks before it.
    pub preempts: Vec<Preempt>,
    /// What the placements and these preemptions give to each tenant.
    pub coming: BTreeMap<TenantId, Amounts>,
    /// The later starts of waiting tasks before it, as far as they were found.
    pub later: BTreeMap<TaskKey, PlannedStart>,
    /// The jobs for which machines are kept, up to this one.
    pub kept_for: Vec<JobId>,
    /// The job of its tenant to which it must leave room within the guarantee.
    pub behind: Option<JobId>,
    /// The cost, in steps.
    pub steps: u64,
    /// The steps did not last for the starts of all tasks before it.
    pub cut_short: bool,
}

/// What all looks at one state know.
#[derive(Clone, Copy)]
pub(crate) struct ForecastContext<'a> {
    pub unheard: &'a BTreeSet<NodeId>,
    /// As the planner has it.
    pub memory: &'a Arc<Memory>,
}

/// Bounds of the outlook of one task, in steps.
#[derive(Clone, Copy)]
pub(crate) struct StepBudget {
    /// To reach the task's turn in the order.
    pub turn: u64,
    /// To find the starts of the waiting tasks before it, and its own.
    pub starts: u64,
}

impl Forecast {
    /// Estimates starts for so many steps. Later starts stay unknown.
    pub fn new(state: &State, cache: &mut Cache, unheard: &BTreeSet<NodeId>, steps: u64) -> Self {
        Self::after(state, cache, unheard, steps, None)
    }

    /// The same for the leader's next cycle, which has this memory of the last one; `None` = unknown.
    pub fn after(
        state: &State,
        cache: &mut Cache,
        unheard: &BTreeSet<NodeId>,
        steps: u64,
        last: Option<Arc<Memory>>,
    ) -> Self {
        let is_known = last.is_some();
        let mut limits = Limits { memory: last.unwrap_or_default(), ..Limits::default() };
        let shelf = ShapeArena::default();
        let mut first = Cycle::new(state, cache, &shelf, &limits, unheard).run(&limits, None);
        let mut memory = if is_known { limits.memory.clone() } else { first.plan.memory(state) };
        let is_unsure = !is_known && (memory.matters(state) || is_in_doubt(&first.plan, state));
        let (mut outlook, overtaken) = if is_unsure {
            let plan = std::mem::take(&mut first.plan);
            drop(first);
            // The planner remembers for which jobs it keeps machines.
            memory = recall_after(&plan, state, cache, unheard);
            limits.memory = memory.clone();
            Self::compute(Cycle::new(state, cache, &shelf, &limits, unheard).run(&limits, None), steps)
        } else {
            Self::compute(first, steps)
        };
        for task in overtaken.into_iter().take(if steps > 0 { MAX_SINGLE_FORECASTS } else { 0 }) {
            let known = ForecastContext { unheard, memory: &memory };
            match TaskForecast::at(state, cache, known, task, (DEFAULT_BUDGET, false)).start {
                Some(start) => outlook.starts.insert(task, start.start_ms),
                None => outlook.starts.remove(&task),
            };
        }
        for task in std::mem::take(&mut outlook.patient).into_iter().filter(|_| steps > 0) {
            let by_ms = outlook.starts.get(&task).copied().unwrap_or(ENDLESS_MS);
            let reprieve =
                ProtectionExpiry::find(state, cache, ForecastContext { unheard, memory: &memory }, task, by_ms);
            outlook.starts.extend(reprieve.map(|reprieve| (task, reprieve.start.start_ms)));
        }
        outlook
    }

    /// The waiting jobs of this state, or of a slightly newer one, in the order in which they would start if each had room in its
    /// turn. What the cycle knows counts: a job for which GPUs idle goes first.
    pub fn queue(self: Arc<Self>, state: &State) -> impl Iterator<Item = JobId> + '_ {
        let memory = self.memory.clone();
        let starts = move |job| self.placed.range(TaskKey::only(job)..=TaskKey { job, index: u32::MAX }).count().max(1);
        walk(state, memory, starts).map(|key| key.task.job)
    }

    /// Also returns the tasks for which no machines are kept while others behind them start or have some kept. Their
    /// starts are told as `why` tells them, without those behind.
    fn compute(mut cycle: Cycle<'_>, steps: u64) -> (Self, Vec<TaskKey>) {
        let (starts, _) = cycle.estimate(steps, None);
        let promises = cycle.plan.promises();
        let overtaken = cycle.unkept.iter().filter(|(_, before)| *before < promises).map(|(task, _)| *task).collect();
        let (state, memory) = (cycle.machines.state, cycle.memory.clone());
        let Plan { places, mut reasons, preempts_from, .. } = cycle.plan;
        let may_end = |task: &TaskKey| state.jobs.get(&task.job).is_some_and(|job| state.may_preempt(&job.value));
        let waits = reasons.iter().filter(|(_, reason)| reason.ends_with_time()).map(|(task, _)| *task);
        let patient = waits.filter(may_end).take(preempts_from.map_or(0, |_| MAX_SINGLE_FORECASTS)).collect();
        reasons.sort_unstable_by_key(|(task, _)| *task);
        let outlook = Self {
            waiting: reasons,
            starts: starts.into_iter().map(|(task, start)| (task, start.start_ms)).collect(),
            placed: places.into_iter().map(|place| place.task).collect(),
            memory,
            patient,
        };
        (outlook, overtaken)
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

    /// Why the other tasks wait that the cycle looked at.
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

pub(crate) fn start_from_ms(start_ms: u64) -> Start {
    if start_ms < ENDLESS_MS { Start::At(start_ms) } else { Start::Unknown }
}

impl TaskForecast {
    /// Plans up to the task's turn and estimates its start, as far as the steps last.
    pub(crate) fn at(
        state: &State,
        cache: &mut Cache,
        ForecastContext { unheard, memory }: ForecastContext<'_>,
        task: TaskKey,
        (steps, hasty): (StepBudget, bool),
    ) -> Self {
        let limits = Limits { steps: steps.turn, memory: memory.clone(), ..Limits::default() };
        let shelf = ShapeArena::default();
        let mut cycle = Cycle::new(state, cache, &shelf, &limits, unheard);
        cycle.machines.hasty = hasty;
        let mut cycle = cycle.run(&limits, Some(task));
        let (mut starts, cut_short) = cycle.estimate(steps.starts, Some(task));
        let steps = cycle.steps;
        let coming = cycle.coming.by_tenant().clone();
        let behind =
            waiting_task(state, task).and_then(|(job, _)| cycle.first_before(job, &state.smallest_layout(&job.spec)));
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
            kept_for: planned_starts.into_iter().map(|start| start.task.job).collect(),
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

/// Whether all tasks of an array start before a task that stands behind it. Elsewhere they take turns.
pub(crate) fn is_wholly_before(state: &State, (array, of_array): (JobId, &Job), (task, job): (TaskKey, &Job)) -> bool {
    if state.meta.settings.planning.order == OrderBy::Fifo {
        return true;
    }
    of_array.tenant == job.tenant
        && !is_aged(state, task)
        && standing(state, array, of_array) < standing(state, task.job, job)
}

/// The jobs could run on the same machines, as far as the types of their GPUs tell.
pub(crate) fn may_meet(one: &Shape, other: &Shape) -> bool {
    let is_any = |shape: &Shape| shape.gpu_types.is_empty() || shape.gpus() == 0;
    is_any(one) || is_any(other) || one.gpu_types.iter().any(|gpu_type| other.accepts(*gpu_type))
}

impl<'a> Cycle<'a> {
    /// The start of each task that the cycle left waiting, in order, for so many more steps, and whether these did not
    /// last. For the start of one task only those that may be in its way are looked at.
    fn estimate(&mut self, steps: u64, asked: Option<TaskKey>) -> (BTreeMap<TaskKey, PlannedStart>, bool) {
        let state = self.machines.state;
        self.licenses.give_back();
        let reasons = std::mem::take(&mut self.plan.reasons);
        let mut starts: BTreeMap<TaskKey, PlannedStart> =
            self.plan.planned_starts.iter().map(|kept| (kept.task, kept.clone())).collect();
        let asked = asked.and_then(|task| state.jobs.get(&task.job)).map(|job| &job.value.spec.shape);
        let waits = reasons.iter().filter(|(_, reason)| reason.ends_with_time());
        let jobs = waits.filter_map(|(task, _)| Some((*task, waiting_task(state, *task)?.0)));
        let is_whole = self.start_in_order(
            jobs.filter(|(_, job)| asked.is_none_or(|asked| may_meet(asked, &job.spec.shape))),
            &mut starts,
            self.steps.saturating_add(steps),
        );
        self.plan.reasons = reasons;
        for start in starts.values_mut().filter(|start| !start.victims.is_empty()) {
            let grace_ms = self.freed_ms(&start.parts, &start.victims).saturating_sub(state.meta.clock_ms);
            start.start_ms = start.start_ms.saturating_add(grace_ms);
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
        let state = self.machines.state;
        // A task like one that found no start finds none either: more is kept by then.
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

    /// When a task has the parts for which these leases end: at the latest when their grace is over. Unknown if a
    /// machine is silent.
    fn freed_ms(&self, parts: &[PlacementPart], victims: &[Token]) -> u64 {
        let (state, unheard) = (self.machines.state, self.machines.unheard);
        let now_ms = state.meta.clock_ms;
        if self.machines.hasty {
            return now_ms;
        }
        if parts.iter().any(|part| unheard.contains(&part.node)) {
            return ENDLESS_MS;
        }
        let end_ms = |lease: &Lease| match &lease.verdict {
            Some(_) => reported_end_ms(state, unheard, lease).unwrap_or(ENDLESS_MS),
            None => {
                let job = state.jobs.get(&lease.task.job);
                now_ms.saturating_add(job.map_or(0, |job| job.value.spec.kill_grace_ms))
            }
        };
        let leases = victims.iter().filter_map(|token| state.leases.get(token));
        leases.map(|lease| end_ms(&lease.value)).fold(now_ms, u64::max)
    }
}
