//! The jobs ahead of a pending one that compete for its nodes, and why they go first.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::nodes::selector::Selector;
use statemachine::record::Job;
use statemachine::settings::OrderBy;
use statemachine::spec::JobSpec;
use statemachine::{JobId, State, TaskKey, TenantId};

use crate::backfill::guaranteed_demand::fits_guarantee;
use crate::compact::CompactCollect;
use crate::explain::reason::span;
use crate::explain::start_estimate::{TaskForecast, is_wholly_before, may_compete};
use crate::queue::fair_share::uses_less_now;
use crate::queue::tenant_queue::{Carryover, has_lower_user_load, is_running_array, standing};
use crate::queue::tiers::tier_of;

/// Decides which jobs compete for a job's nodes. Those of another reservation don't, since reservations are exclusive.
struct CompetitorFilter<'a> {
    state: &'a State,
    spec: &'a JobSpec,
    /// Caches whether a selector shares a node with this job's.
    known: BTreeMap<&'a Selector, bool>,
}

impl<'a> CompetitorFilter<'a> {
    fn new(state: &'a State, spec: &'a JobSpec) -> Self {
        Self { state, spec, known: BTreeMap::new() }
    }

    fn has(&mut self, other: &'a JobSpec) -> bool {
        if other.reservation() != self.spec.reservation() || !may_compete(&other.shape, &self.spec.shape) {
            return false;
        }
        let (Some(own), Some(theirs)) =
            (self.spec.shape.node_selector.as_deref(), other.shape.node_selector.as_deref())
        else {
            return true;
        };
        let state = self.state;
        let share = || state.nodes.iter().any(|(_, node)| own.allows(&node.value) && theirs.allows(&node.value));
        *self.known.entry(theirs).or_insert_with(share)
    }
}

/// The tasks that go before one in the order, each with its job.
pub(crate) struct JobsAhead<'a> {
    /// Those that start now.
    starting: Vec<(JobId, &'a Job)>,
    waiting: Vec<(JobId, &'a Job)>,
    /// The first competing job with a planned start, if this job has none.
    kept_for: Option<JobId>,
}

impl<'a> JobsAhead<'a> {
    pub fn new(state: &'a State, (task, job): (TaskKey, &'a Job), forecast: &TaskForecast) -> Self {
        let mut rivals = CompetitorFilter::new(state, &job.spec);
        let mut found = |id: JobId| {
            let first = &state.jobs.get(&id)?.value;
            rivals.has(&first.spec).then_some((id, first))
        };
        let starting = forecast.before.iter().filter_map(|place| found(place.task.job)).collect();
        let waiting = forecast.ahead.iter().filter_map(|task| found(task.job)).collect();
        let mut kept_for = forecast.kept_for.iter().filter(|_| !forecast.kept_for.contains(&task.job));
        let kept_for = kept_for.find_map(|id| found(*id)).map(|(id, _)| id);
        Self { starting, waiting, kept_for }
    }

    fn all(&self) -> impl Iterator<Item = (JobId, &'a Job)> {
        self.starting.iter().chain(&self.waiting).copied()
    }

    /// The first job of another tenant that is ahead in this order, but not in `other`.
    pub fn only_here(&self, other: &JobsAhead<'_>, job: &Job) -> Option<(JobId, &'a Job)> {
        let there: BTreeSet<JobId> = other.all().map(|(id, _)| id).collect_compact();
        self.all().find(|(id, first)| first.tenant != job.tenant && !there.contains(id))
    }

    /// The number of tasks that start first. An array that is wholly ahead counts with all its tasks.
    pub fn count(&self, state: &State, of: (TaskKey, &Job)) -> usize {
        let waiting: BTreeMap<JobId, &Job> = self.waiting.iter().copied().collect_compact();
        let tasks = |(id, first): (JobId, &Job)| {
            let array = first.array().filter(|_| is_wholly_before(state, (id, first), of));
            let placed = || self.starting.iter().filter(|(other, _)| *other == id).count();
            array.map_or(1, |(array, progress)| (progress.unheld(array) as usize).saturating_sub(placed()))
        };
        waiting.into_iter().map(tasks).sum::<usize>() + self.starting.len()
    }

    /// The assumptions behind the estimated start. `is_due`: the task gets a planned start once its turn comes.
    pub fn assumptions(&self, is_due: bool) -> String {
        let granted = "no node fails, and no other job moves ahead of it";
        match self.kept_for.filter(|_| is_due) {
            Some(first) => format!("{granted}: nodes are reserved for job {first}, but not yet for this job"),
            None => granted.to_owned(),
        }
    }

    /// Names the tenant that goes before the job's own, if the first job in the order is that tenant's.
    pub fn other_tenant(&self, state: &State, carryover: &Carryover, job: &Job) -> Option<String> {
        if state.meta.settings.planning.order == OrderBy::Fifo {
            return None;
        }
        let (id, first) = self.all().next()?;
        let own: Vec<TenantId> = state.tenant_chain(job.tenant).map(|(id, _)| id).collect();
        let (_, tenant) = state.tenant_chain(first.tenant).take_while(|(id, _)| !own.contains(id)).last()?;
        let of_first: Vec<TenantId> = state.tenant_chain(first.tenant).map(|(id, _)| id).collect();
        let rival = state.tenant_chain(job.tenant).take_while(|(id, _)| !of_first.contains(id)).last();
        let why = match rival {
            _ if is_within(state, first) && !is_within(state, job) => "it uses less than it is guaranteed",
            _ if first.push().is_some() => "an operator put its job at the top of the queue",
            _ if carryover.is_promised(id) => "idle GPUs are already reserved for its job",
            _ if tier_of(state, id) > state.tier(job) => "its job has a higher priority across tenants",
            Some((_, rival)) if uses_less_now(state, tenant, rival) => {
                "its current usage is lower relative to its weight, which counts more than past usage"
            }
            _ => "its past usage is no higher relative to its weight",
        };
        Some(format!("tenant {} goes first: {why}", tenant.name))
    }

    /// Explains why a job that has used its time slice still waits. Prefers to name an array, since all its tasks go
    /// first.
    pub fn after_turn(&self, state: &State, (task, job): (TaskKey, &Job)) -> Option<String> {
        let (priority, nice, is_late) = standing(state, task.job, job);
        if !is_late {
            return None;
        }
        let is_young = |(id, first): &(JobId, &Job)| {
            first.tenant == job.tenant && standing(state, *id, first) == (priority, nice, false)
        };
        let young: Vec<(JobId, &Job)> = self.waiting.iter().copied().filter(is_young).collect();
        let others = match young.iter().find(|(_, first)| first.array().is_some()).or(young.first()) {
            Some((id, first)) => match first.array().map_or(0, |(array, progress)| progress.unheld(array)) {
                0 | 1 => format!("jobs that have not used theirs go first: job {id}"),
                left => format!("jobs that have not used theirs go first: job {id} with its {left} tasks"),
            },
            None => "no job is preempted for it".to_owned(),
        };
        let then = match state.meta.settings.planning.turn_wait_ms {
            0 => String::new(),
            wait_ms => format!("; it goes first after a total wait of {}", span(wait_ms)),
        };
        Some(format!("it has used its time slice, so {others}{then}"))
    }

    /// Names the tenant's first job that was submitted later but goes first, and why. Such a job moves the estimate.
    pub fn overtaking(&self, state: &State, carryover: &Carryover, (task, job): (TaskKey, &Job)) -> Option<String> {
        let (id, first) = self.all().find(|(_, first)| first.tenant == job.tenant && first.seq > job.seq)?;
        let (_, _, is_late) = standing(state, task.job, job);
        let why = match () {
            () if first.push().is_some() => "an operator put it at the top of the queue",
            () if first.spec.priority > job.spec.priority => "its priority is higher",
            () if state.tier(first) > state.tier(job).max(0) => "its priority class ranks across tenants",
            () if first.spec.nice() < job.spec.nice() => "its --nice is lower",
            () if is_late || state.meta.settings.planning.order == OrderBy::Fifo => return None,
            () if carryover.is_protected(id) => "idle GPUs are already reserved for it",
            () if is_within(state, first) && !is_within(state, job) => "it is within a guarantee",
            () if job.spec.limit_ms == 0 && carryover.has_known_start(id) => {
                "its start is planned, and this job has no time limit"
            }
            () if is_running_array(job) => {
                let why = "a running array takes turns with other jobs";
                return Some(format!("job {id}, submitted later, goes first whenever it fits: {why}"));
            }
            () if has_lower_user_load(state, first, job) => "its user holds fewer GPUs",
            () => "shorter jobs move up faster",
        };
        Some(format!("job {id}, submitted later, goes first: {why}"))
    }
}

/// The job's GPUs are within a guarantee.
pub(crate) fn is_within(state: &State, job: &Job) -> bool {
    fits_guarantee(state, (job.tenant, &job.spec.shape), &BTreeMap::new())
}
