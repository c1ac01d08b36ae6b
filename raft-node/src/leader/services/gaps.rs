//! Lets instances use resources that are reserved for a later start, and predicts which ones will not start in time.
//!
//! A queued instance gets the longest time limit with which the planner backfills it, found by planning on copies of the
//! state. It thereby *borrows* from the jobs that it overtakes: their planned starts hold because of the limit, and it is
//! recalled if one of them could start sooner. They keep their queue positions, since borrowed GPUs still count as idle.

use std::collections::BTreeSet;

use scheduling::idle::instances_to_reclaim;
use scheduling::{Cache, Forecast, Plan, PlannedStart, Reason, Start};
use service_proxy::HOLD_TIMEOUT;
use statemachine::command::ScaleAction;
use statemachine::record::{Instance, Service};
use statemachine::{Cmd, Command, Entry, JobId, State, TaskKey, Token};

use super::controller::Inputs;
use crate::leader::timer::ACTOR;

pub(super) const HOLD_MS: u64 = HOLD_TIMEOUT.as_millis() as u64;
/// A shorter run is not worth loading a model for.
pub(super) const MIN_LIMIT_MS: u64 = 2 * 60_000;
/// Within the planner's horizon, so that a job behind a borrower keeps its planned start.
const MAX_LIMIT_MS: u64 = 12 * 3_600_000;
/// What a limit leaves of its gap, for the time from the decision to the launch.
pub(super) const MARGIN_MS: u64 = 30_000;
const PRECISION_MS: u64 = 10_000;
const MAX_FORECAST_STEPS: u64 = 400_000;

/// The queued instances of one generation of a service. They are alike, so only the first is tried in a round.
pub(super) struct Queued<'a> {
    pub name: &'a str,
    pub service: &'a Service,
    pub first: JobId,
    /// Includes the first.
    pub jobs: Vec<JobId>,
    /// A successor is useful only if it outlasts its predecessor.
    pub min_limit_ms: u64,
    pub may_reclaim: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NoRoom,
    /// The planner would start the instance, but another job could then start later.
    OtherJob,
}

pub(super) struct Gaps<'a> {
    /// With the limits that this round has decided on.
    state: State,
    inputs: &'a Inputs<'a>,
    cache: &'a mut Cache,
    /// The attempts that are making way for a job. Plans count them as gone: to the planner they end at their limits,
    /// which leaves a gap that would delay that job again.
    leaving: &'a [Token],
    /// The plan for `state`, and the one without its idle instances. Both are made on first use.
    plans: [Option<Plan>; 2],
}

impl<'a> Gaps<'a> {
    pub fn new(state: &State, inputs: &'a Inputs<'a>, cache: &'a mut Cache, leaving: &'a [Token]) -> Self {
        Self { state: state.clone(), inputs, cache, leaving, plans: Default::default() }
    }

    /// The borrowers that alone keep an older job with a planned start from starting now.
    pub fn recall(&mut self) -> Vec<Token> {
        let borrowers = self.leases(|instance| instance.full_limit_ms.is_some() && !instance.is_idle);
        if borrowers.is_empty() || self.state.index.queue.is_empty() {
            return Vec::new();
        }
        let lenders: Vec<TaskKey> = self.baseline(false).planned_starts.iter().map(|start| start.task).collect();
        // A successor that took the borrower's place would undo the recall, and with it the need for itself.
        let skipped: Vec<JobId> = instances(&self.state).map(|(job, _)| job).collect();
        // A job may need idle instances too. They are reclaimed once the borrowers stop.
        let state = self.state.with_leases_freed(&self.state.idle_instances().collect::<Vec<_>>());
        let Inputs { limits, unusable, .. } = *self.inputs;
        for lender in lenders {
            let later = borrowers.iter().filter(|(job, _)| *job > lender.job);
            let candidates: Vec<Token> = later.map(|(_, token)| *token).collect();
            let victims =
                instances_to_reclaim(&state, self.cache, limits, unusable, &candidates, (&skipped, Some(lender)));
            if !victims.is_empty() {
                return victims;
            }
        }
        Vec::new()
    }

    /// The changes to the limits and delays of these instances, each with its service.
    pub fn decide<'q>(&mut self, queued: &[Queued<'q>]) -> Vec<(&'q str, ScaleAction)> {
        let (mut actions, mut blocked) = (Vec::new(), Vec::new());
        for group in queued {
            match self.fit(group) {
                Ok(None) => {}
                Ok(limit_ms) => actions.push((group.name, ScaleAction::SetLimit(group.first, limit_ms))),
                Err(obstacle) => {
                    // Its gap has closed. At its regular turn, it needs no early successor.
                    if group.service.instances[&group.first].full_limit_ms.is_some() {
                        actions.push((group.name, ScaleAction::SetLimit(group.first, None)));
                    }
                    if self.state.endpoints(group.service).next().is_none() {
                        blocked.push((group, obstacle));
                    }
                }
            }
        }
        let delayed = self.delayed(&blocked);
        for group in queued {
            let is_delayed = delayed.contains(&group.first);
            let changed = group.jobs.iter().filter(|job| group.service.instances[job].is_delayed != is_delayed);
            actions.extend(changed.map(|job| (group.name, ScaleAction::SetDelayed(*job, is_delayed))));
        }
        actions
    }

    /// The limit with which the first instance starts now; `None` if it does so with its present one.
    fn fit(&mut self, group: &Queued<'_>) -> Result<Option<u64>, Obstacle> {
        let may_reclaim = group.may_reclaim && self.state.idle_instances().next().is_some();
        for reclaims in [false].into_iter().chain(may_reclaim.then_some(true)) {
            let baseline = self.baseline(reclaims).clone();
            if starts(&baseline, TaskKey::only(group.first)) {
                return Ok(None);
            }
            let limit_ms = match self.longest_limit(group, &baseline, reclaims) {
                Err(Obstacle::NoRoom) => continue,
                found => found?,
            };
            (self.state, self.plans) = (with_limit(&self.state, group, limit_ms), Default::default());
            return Ok(Some(limit_ms));
        }
        Err(Obstacle::NoRoom)
    }

    fn longest_limit(&mut self, group: &Queued<'_>, baseline: &Plan, reclaims: bool) -> Result<u64, Obstacle> {
        let task = TaskKey::only(group.first);
        // The cycle may not have reached a job without a limit.
        let reason = baseline.reasons.iter().find(|(other, _)| *other == task);
        if reason.is_some_and(|(_, reason)| !may_be_reserved(reason)) {
            return Err(Obstacle::NoRoom);
        }
        let present_ms = self.state.jobs.get(&group.first).ok_or(Obstacle::NoRoom)?.value.spec.limit_ms;
        let full_ms = group.service.instances[&group.first].full_limit_ms.unwrap_or(present_ms);
        let mut too_long_ms = if full_ms == 0 { MAX_LIMIT_MS } else { full_ms.min(MAX_LIMIT_MS) };
        let mut fitting_ms = group.min_limit_ms + MARGIN_MS;
        if fitting_ms >= too_long_ms {
            return Err(Obstacle::NoRoom);
        }
        // Not the baseline: a queued job without a limit causes further planned starts, which end with its wait.
        let without = self.plan(&with_action(&self.state, group, ScaleAction::Stop(group.first)), reclaims);
        let mut try_limit = |limit_ms| {
            let plan = self.plan(&with_limit(&self.state, group, limit_ms), reclaims);
            if !starts(&plan, task) {
                return Err(Obstacle::NoRoom);
            }
            if delays_nothing(&plan, &without) { Ok(()) } else { Err(Obstacle::OtherJob) }
        };
        try_limit(fitting_ms)?;
        while too_long_ms - fitting_ms > PRECISION_MS {
            let middle_ms = fitting_ms.midpoint(too_long_ms);
            *(if try_limit(middle_ms).is_ok() { &mut fitting_ms } else { &mut too_long_ms }) = middle_ms;
        }
        Ok(fitting_ms - MARGIN_MS)
    }

    /// The first instances that cannot start before a held request times out, unless a job ends early. An unknown
    /// start is not among them: a job without a limit can end at any time.
    fn delayed(&mut self, blocked: &[(&Queued<'_>, Obstacle)]) -> BTreeSet<JobId> {
        if blocked.is_empty() {
            return BTreeSet::new();
        }
        // A gap may open meanwhile, and other instances may stop or become idle.
        let mut state = self.state.clone();
        for (group, _) in blocked.iter().filter(|(_, obstacle)| *obstacle == Obstacle::NoRoom) {
            state = with_limit(&state, group, group.min_limit_ms + MARGIN_MS);
        }
        let mut freed: Vec<JobId> = self.leases(|it| it.is_idle || it.drain.is_some()).iter().map(|it| it.0).collect();
        for (_, service) in state.services.iter().filter(|(_, service)| service.settings.idle_ms < HOLD_MS) {
            freed.extend(service.instances.keys().skip(service.settings.min_instances as usize));
        }
        let tokens = freed.iter().filter_map(|job| state.lease_of(*job)).chain(self.leaving.iter().copied());
        let state = state.with_leases_freed(&tokens.collect::<Vec<_>>());

        let Inputs { limits, silent, .. } = *self.inputs;
        let forecast = Forecast::after(&state, self.cache, silent, MAX_FORECAST_STEPS, Some(limits.carryover.clone()));
        let is_delayed = |job: &JobId| match forecast.start(TaskKey::only(*job)) {
            Start::Now => false,
            Start::At(start_ms) => start_ms > state.meta.clock_ms + HOLD_MS,
            Start::Unknown => forecast.reason(TaskKey::only(*job)).is_some_and(|reason| reason.is_infeasible()),
        };
        blocked.iter().map(|(group, _)| group.first).filter(is_delayed).collect()
    }

    fn baseline(&mut self, reclaims: bool) -> &Plan {
        let known = self.plans[usize::from(reclaims)].take();
        let plan = known.unwrap_or_else(|| self.plan(&self.state.clone(), reclaims));
        self.plans[usize::from(reclaims)].insert(plan)
    }

    fn plan(&mut self, state: &State, reclaims: bool) -> Plan {
        let idle = state.idle_instances().filter(|_| reclaims);
        let gone: Vec<Token> = idle.chain(self.leaving.iter().copied()).collect();
        let freed = (!gone.is_empty()).then(|| state.with_leases_freed(&gone));
        scheduling::plan(freed.as_ref().unwrap_or(state), self.cache, self.inputs.limits, self.inputs.unusable)
    }

    fn leases(&self, matches: impl Fn(&Instance) -> bool) -> Vec<(JobId, Token)> {
        let matching = instances(&self.state).filter(|(_, instance)| matches(instance));
        matching.filter_map(|(job, _)| Some((job, self.state.lease_of(job)?))).collect()
    }
}

fn instances(state: &State) -> impl Iterator<Item = (JobId, &Instance)> {
    state.services.iter().flat_map(|(_, service)| &service.instances).map(|(job, instance)| (*job, instance))
}

fn with_limit(state: &State, group: &Queued<'_>, limit_ms: u64) -> State {
    with_action(state, group, ScaleAction::SetLimit(group.first, Some(limit_ms)))
}

/// A copy of the state after the action, if `apply` allows it.
fn with_action(state: &State, group: &Queued<'_>, action: ScaleAction) -> State {
    let sequence = state.service(group.name).map_or(0, |service| service.sequence);
    let body = Command::ScaleService { name: group.name.to_owned(), sequence, actions: vec![action] };
    let cmds = vec![Cmd { request: None, actor: ACTOR.to_owned(), body }];
    let (mut state, meta) = (state.clone(), &state.meta);
    let _ = state.apply(&Entry { level: meta.level, clock_ms: meta.clock_ms, wall_ms: meta.wall_ms, salt: 0, cmds });
    state
}

/// Whether what the job lacks may be free until some later time.
fn may_be_reserved(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::Reserved { .. } | Reason::SetAside { .. } | Reason::Quota { .. } | Reason::LicensesBusy { .. }
    )
}

fn starts(plan: &Plan, task: TaskKey) -> bool {
    plan.places.iter().any(|place| place.task == task) || plan.preempts.iter().any(|preempt| preempt.task == task)
}

/// A short job also moves up in the queue, where it would not have to respect the starts behind it.
fn delays_nothing(plan: &Plan, baseline: &Plan) -> bool {
    let is_kept = |promised: &PlannedStart| match plan.planned_starts.iter().find(|start| start.task == promised.task) {
        Some(start) => promised.known_start_ms().is_none_or(|ms| start.start_ms <= ms),
        None => starts(plan, promised.task),
    };
    baseline.places.iter().all(|place| starts(plan, place.task)) && baseline.planned_starts.iter().all(is_kept)
}
