//! The scaling rules for one service.
//!
//! Each round gives every instance a [`Fate`] from scratch, so a drain is undone as soon as its cause is gone. Instances
//! are ranked by usefulness, and the n-th is *needed* whenever demand or the minimum calls for n instances.

use std::collections::BTreeMap;

use statemachine::command::ScaleAction;
use statemachine::record::{DrainCause, Instance, NodeAdmin, Service};
use statemachine::services::{InstancePhase, MAX_LIVE_INSTANCES};
use statemachine::{JobId, State, Token};

use super::controller::Inputs;

/// How long a draining instance may take to finish its requests.
pub(super) const DRAIN_TIMEOUT_MS: u64 = 30 * 60_000;
pub(super) const STARTUP_TIMEOUT_MS: u64 = 3_600_000;
pub(super) const UNREADY_TIMEOUT_MS: u64 = 2 * 60_000;
/// Rollouts and reclaim go by the peak demand within this time.
const RECENT_DEMAND_MS: u64 = 60_000;
/// How long before its time limit an instance gets a successor, but no more than a third of the limit.
const REPLACE_LEAD_MS: u64 = 30 * 60_000;
/// How long before its time limit it drains even without one, but no more than a tenth of the limit.
const DRAIN_LEAD_MS: u64 = 60_000;

/// What the controller remembers of a service between rounds.
#[derive(Default)]
pub(super) struct History {
    /// When the instance of each rank was last needed; never ascending.
    needed_ms: Vec<u64>,
    /// The time and log index at which each attempt was first seen in its present phase.
    since: BTreeMap<(Token, InstancePhase), (u64, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Keep,
    /// Kept unless a waiting job needs its resources.
    Idle {
        needed_ms: u64,
    },
    /// Stopped once it has no requests.
    Drain(DrainCause),
    /// Unrouted, but kept until it is replaced: its node may return with the model still loaded.
    Silent,
    Fail,
}

/// An instance that has not been cancelled.
struct Member {
    job: JobId,
    token: Option<Token>,
    drain: Option<DrainCause>,
    /// As if it were not draining.
    phase: InstancePhase,
    /// It serves only until it has a successor.
    is_outdated: bool,
    /// Its drain is complete, or has timed out.
    is_drained: bool,
    is_marked_idle: bool,
    fate: Fate,
}

pub(super) struct Scaler<'a> {
    state: &'a State,
    inputs: &'a Inputs<'a>,
    service: &'a Service,
    history: History,
    /// By rank.
    members: Vec<Member>,
    /// The number of instances that demand calls for now.
    target: usize,
    starts: usize,
}

impl<'a> Scaler<'a> {
    pub fn new(
        state: &'a State,
        inputs: &'a Inputs<'a>,
        name: &str,
        service: &'a Service,
        previous: Option<History>,
    ) -> Self {
        let (settings, is_new) = (&service.settings, previous.is_none());
        let by_demand = inputs.demand.requests(name, inputs.now_ms).div_ceil(settings.concurrency);
        let target = by_demand.clamp(settings.min_instances, settings.max_instances) as usize;
        let mut history = previous.unwrap_or_default();
        let keys = service.instances.iter().filter_map(|(job, instance)| phase_key(state, *job, instance));
        let now = (inputs.now_ms, state.meta.applied.index);
        history.since = keys.map(|key| (key, history.since.get(&key).copied().unwrap_or(now))).collect();

        let mut scaler = Self { state, inputs, service, history, members: Vec::new(), target, starts: 0 };
        scaler.members = service.instances.iter().filter_map(|(job, instance)| scaler.assess(*job, instance)).collect();
        scaler.members.sort_by_key(|member| (member.phase, member.drain.is_some(), member.job));
        scaler.record_need(name, is_new);
        scaler.rank();
        scaler
    }

    /// Applies the rules that depend on neither demand nor other instances.
    fn assess(&self, id: JobId, instance: &Instance) -> Option<Member> {
        let Self { state, inputs, service, .. } = *self;
        let job = state.jobs.get(&id).map(|job| &job.value).filter(|job| job.stop().is_none())?;
        let (token, lease) = state.instance_lease(id).unzip();
        let phase = state.instance_phase(id, &Instance { drain: None, ..*instance });
        let since = phase_key(state, id, instance).and_then(|key| self.history.since.get(&key));
        let phase_ms = since.map_or(0, |(since_ms, _)| inputs.now_ms.saturating_sub(*since_ms));
        let has_served = phase <= InstancePhase::Unready;

        let limit_ms = job.spec.limit_ms;
        let started_ms = lease.and_then(|lease| lease.started_ms).filter(|_| has_served && limit_ms > 0);
        let expires_within = |lead_ms| started_ms.is_some_and(|ms| state.meta.clock_ms + lead_ms >= ms + limit_ms);
        // A new leader does not know yet which nodes are silent.
        let silent = if instance.drain == Some(DrainCause::Silent) { inputs.unusable } else { inputs.silent };
        let is_old = instance.generation != service.generation;
        let fate = match phase {
            _ if state.is_suspended(service) => Fate::Drain(DrainCause::Suspended),
            _ if is_old && (service.settings.recreate || !has_served) => Fate::Drain(DrainCause::Replaced),
            _ if lease.is_some_and(|lease| lease.parts.iter().any(|part| silent.contains(&part.node))) => Fate::Silent,
            _ if expires_within(DRAIN_LEAD_MS.min(limit_ms / 10)) => Fate::Drain(DrainCause::TimeLimit),
            // These holds prevent a second run of a job, which does a server no harm.
            InstancePhase::Pending if job.holds.restore || job.holds.orphan => Fate::Drain(DrainCause::Replaced),
            InstancePhase::Pending if job.holds.launch => Fate::Fail,
            // It may only be blocked by a long request, which is allowed to finish.
            InstancePhase::Unready
                if instance.drain == Some(DrainCause::Replaced)
                    || phase_ms >= UNREADY_TIMEOUT_MS && inputs.demand.active(id, inputs.now_ms) > 0 =>
            {
                Fate::Drain(DrainCause::Replaced)
            }
            _ if instance.drain.is_some() => Fate::Keep,
            InstancePhase::Starting if phase_ms >= STARTUP_TIMEOUT_MS => Fate::Fail,
            InstancePhase::Unready if phase_ms >= UNREADY_TIMEOUT_MS => Fate::Fail,
            _ => Fate::Keep,
        };
        // Otherwise a drained node would never become empty.
        let mut nodes = lease.iter().flat_map(|lease| &lease.parts).filter_map(|part| state.nodes.get(&part.node));
        let must_move = has_served && nodes.any(|node| node.value.admin != NodeAdmin::Ready);
        let is_unused = since.is_some_and(|(_, index)| inputs.demand.is_drained(id, *index, inputs.now_ms));
        Some(Member {
            job: id,
            token,
            drain: instance.drain,
            phase,
            is_outdated: is_old || must_move || expires_within(REPLACE_LEAD_MS.min(limit_ms / 3)),
            is_drained: instance.drain.is_some() && (!has_served || is_unused || phase_ms >= DRAIN_TIMEOUT_MS),
            is_marked_idle: instance.is_idle,
            fate,
        })
    }

    /// A new leader assumes that the existing instances were needed until now.
    fn record_need(&mut self, name: &str, is_new: bool) {
        let is_in_use = |member: &Member| member.drain.is_none_or(|cause| cause == DrainCause::Silent);
        let existing = |is_outdated| self.count(|member| member.is_outdated == is_outdated && is_in_use(member));
        let needed = if is_new { self.target.max(existing(true)).max(existing(false)) } else { self.target };
        let needed_ms = &mut self.history.needed_ms;
        needed_ms.resize(needed_ms.len().max(needed), 0);
        needed_ms[..needed].fill(self.inputs.now_ms);
        needed_ms.truncate(self.service.settings.max_instances as usize);
        if let Some((first_ms, used_ms)) = needed_ms.first_mut().zip(self.inputs.demand.used_ms(name)) {
            *first_ms = used_ms.max(*first_ms);
        }
    }

    /// The most instances that were needed within this time.
    fn needed_within(&self, window_ms: u64) -> usize {
        self.history.needed_ms.partition_point(|ms| self.inputs.now_ms.saturating_sub(*ms) < window_ms)
    }

    fn count(&self, matches: impl Fn(&Member) -> bool) -> usize {
        self.members.iter().filter(|member| matches(member)).count()
    }

    /// Decides how many instances start, and which of the healthy ones stay.
    fn rank(&mut self) {
        let (settings, max) = (&self.service.settings, self.service.settings.max_instances as usize);
        let windows = [RECENT_DEMAND_MS.min(settings.idle_ms), settings.idle_ms, settings.keep_warm_ms];
        let needed = windows.map(|window_ms| self.needed_within(window_ms.min(settings.keep_warm_ms)));
        // While a report is missing, any instance may be in use.
        let [_, busy, warm] = if self.inputs.demand.is_complete(self.inputs.now_ms) { needed } else { [max; 3] };

        let is_current = |member: &Member| member.fate == Fate::Keep && !member.is_outdated;
        let outdated = self.count(|member| member.fate == Fate::Keep && member.is_outdated);
        let current = self.count(is_current);
        let ready = self.count(|member| is_current(member) && member.phase == InstancePhase::Ready);
        // A rollout replaces the capacity that was in use recently, and keeps a warm service warm.
        let wanted = if outdated > 0 { needed[0].max(1).min(needed[2]) } else { self.target };
        let is_replaced = warm == 0 || ready + outdated >= self.target.max(1);

        let (mut current_ranks, mut outdated_ranks) = (0.., ready..);
        for member in &mut self.members {
            if member.fate == Fate::Silent && is_replaced {
                member.fate = Fate::Drain(DrainCause::Silent);
            }
            if member.fate != Fate::Keep {
                continue;
            }
            let ranks = if member.is_outdated { &mut outdated_ranks } else { &mut current_ranks };
            let rank = ranks.next().unwrap_or(max);
            // Jobs that depend on the instance bypass the proxy.
            let mut clients = self.state.clients_of(member.job).filter_map(|id| self.state.jobs.get(&id));
            let has_clients = clients.any(|job| !job.value.holds.any());
            member.fate = match (member.is_outdated, member.phase) {
                (true, _) if ready > 0 && rank >= wanted => Fate::Drain(DrainCause::Replaced),
                (false, _) if rank < wanted => Fate::Keep,
                (_, InstancePhase::Pending) if rank >= busy => Fate::Drain(DrainCause::Unneeded),
                _ if rank >= warm => Fate::Drain(DrainCause::Unneeded),
                _ if rank >= busy && !has_clients => {
                    Fate::Idle { needed_ms: self.history.needed_ms.get(rank).copied().unwrap_or(0) }
                }
                _ => Fate::Keep,
            };
        }

        // A generation that has failed to start is retried with a single instance.
        let is_suspect = ready == 0 && self.service.failure.as_ref().is_some_and(|failure| failure.at_startup);
        let missing = if is_suspect { wanted.min(1) } else { wanted }.saturating_sub(current);
        let kept = self.count(|member| matches!(member.fate, Fate::Keep | Fate::Idle { .. }));
        let room = (max + 1).saturating_sub(kept).min(MAX_LIVE_INSTANCES.saturating_sub(self.service.instances.len()));
        self.starts = missing.min(room);
    }

    /// The attempts that may be reclaimed, each with the time at which it was last needed.
    pub fn idle(&self) -> impl Iterator<Item = (u64, Token)> {
        self.members.iter().filter_map(|member| match member.fate {
            Fate::Idle { needed_ms } => Some((needed_ms, member.token?)),
            _ => None,
        })
    }

    /// The instances for which nothing is reclaimed: those without recent demand, and successors, which may be
    /// broken and must not displace their idle predecessors.
    pub fn may_not_reclaim(&self) -> impl Iterator<Item = JobId> {
        let has_enough = self.needed_within(RECENT_DEMAND_MS.min(self.service.settings.idle_ms)) == 0
            || self.idle().next().is_some();
        self.members.iter().filter(move |member| has_enough || member.fate != Fate::Keep).map(|member| member.job)
    }

    pub fn finish(self, reclaimed: &[Token]) -> (Vec<ScaleAction>, History) {
        let is_due = |retry_ms| retry_ms <= self.state.meta.clock_ms;
        let retry_ms = self.service.failure.as_ref().and_then(|failure| failure.retry_ms);
        let mut actions = Vec::from_iter(retry_ms.is_some_and(is_due).then_some(ScaleAction::EndBackoff));
        actions.extend(self.members.iter().filter_map(Member::idle_change));
        actions.extend(self.members.iter().filter_map(|member| member.action(reclaimed)));
        if retry_ms.is_none_or(is_due) && !self.state.is_suspended(self.service) {
            actions.extend(std::iter::repeat_n(ScaleAction::Start, self.starts));
        }
        (actions, self.history)
    }
}

impl Member {
    fn idle_change(&self) -> Option<ScaleAction> {
        let is_idle = matches!(self.fate, Fate::Idle { .. });
        (is_idle != self.is_marked_idle).then_some(ScaleAction::SetIdle(self.job, is_idle))
    }

    fn action(&self, reclaimed: &[Token]) -> Option<ScaleAction> {
        let drain = match self.fate {
            Fate::Fail => return Some(ScaleAction::Fail(self.job)),
            Fate::Drain(_) if self.token.is_none() => return Some(ScaleAction::Stop(self.job)),
            Fate::Drain(cause) => Some(cause),
            Fate::Silent => Some(DrainCause::Silent),
            Fate::Idle { .. } => self.token.filter(|token| reclaimed.contains(token)).map(|_| DrainCause::Reclaimed),
            Fate::Keep => None,
        };
        if drain != self.drain {
            return Some(ScaleAction::Drain(self.job, drain));
        }
        (self.is_drained && self.fate != Fate::Silent).then_some(ScaleAction::Stop(self.job))
    }
}

fn phase_key(state: &State, job: JobId, instance: &Instance) -> Option<(Token, InstancePhase)> {
    Some((state.instance_lease(job)?.0, state.instance_phase(job, instance)))
}
