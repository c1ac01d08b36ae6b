//! Idle reclaim: which policy applies to an attempt, and when `apply` lets it be preempted.
//!
//! Utilization is not replicated, so the leader decides what is idle. Its warning is replicated, so that `apply` can
//! enforce the grace period.

use std::ops::RangeInclusive;

use super::preemption::mask_of;
use crate::id::Token;
use crate::record::*;
use crate::state::State;
use crate::state::violation::{Violation, must};
use crate::text::{span, utc};

const DEFAULT_WINDOW_MS: u64 = 30 * 60_000;
const DEFAULT_GRACE_MS: u64 = 30 * 60_000;
const DEFAULT_THRESHOLD_PCT: u32 = 1;
/// Agents sample their GPUs every 10 s.
const PERIOD_RANGE_MS: RangeInclusive<u64> = 10_000..=7 * 24 * 3_600_000;
const THRESHOLD_RANGE_PCT: RangeInclusive<u32> = 1..=50;

impl IdlePolicy {
    pub(crate) fn updated(&self, change: Option<&IdlePolicyChange>) -> Self {
        let Some(IdlePolicyChange { reset, set }) = change.cloned() else { return self.clone() };
        let old = if reset { Self::default() } else { self.clone() };
        Self {
            mode: set.mode.or(old.mode),
            window_ms: set.window_ms.or(old.window_ms),
            grace_ms: set.grace_ms.or(old.grace_ms),
            threshold_pct: set.threshold_pct.or(old.threshold_pct),
            exempt_classes: set.exempt_classes.or(old.exempt_classes),
        }
    }

    pub(crate) fn validation_errors(&self) -> Vec<String> {
        let mut errors = Vec::new();
        for (field, ms) in [("idle_window_ms", self.window_ms), ("idle_grace_ms", self.grace_ms)] {
            if let Some(ms) = ms.filter(|ms| !PERIOD_RANGE_MS.contains(ms)) {
                let (min, max) = PERIOD_RANGE_MS.into_inner();
                errors.push(format!("{field} is {ms}, must be {min} to {max}"));
            }
        }
        if let Some(pct) = self.threshold_pct.filter(|pct| !THRESHOLD_RANGE_PCT.contains(pct)) {
            let (min, max) = THRESHOLD_RANGE_PCT.into_inner();
            errors.push(format!("the idle threshold is {pct}%, must be {min}% to {max}%"));
        }
        errors
    }

    /// The rule and the exempt classes. Each field comes from the first policy that sets it.
    pub fn resolve<'a>(chain: &[&'a Self]) -> (IdleRule, &'a [String]) {
        let rule = IdleRule {
            mode: chain.iter().find_map(|policy| policy.mode).unwrap_or(IdleMode::Off),
            window_ms: chain.iter().find_map(|policy| policy.window_ms).unwrap_or(DEFAULT_WINDOW_MS),
            grace_ms: chain.iter().find_map(|policy| policy.grace_ms).unwrap_or(DEFAULT_GRACE_MS),
            threshold_pct: chain.iter().find_map(|policy| policy.threshold_pct).unwrap_or(DEFAULT_THRESHOLD_PCT),
        };
        (rule, chain.iter().find_map(|policy| policy.exempt_classes.as_deref()).unwrap_or_default())
    }
}

impl IdleWarning {
    /// The text for the job's user.
    pub fn message(&self) -> String {
        let IdleRule { mode, window_ms, grace_ms, threshold_pct } = self.rule;
        let finding = format!("the job's GPUs were less than {threshold_pct}% busy for {}", span(window_ms));
        let due = utc(self.wall_ms.saturating_add_unsigned(grace_ms)).replace('T', " ");
        let due = due.split('.').next().unwrap_or_default();
        match mode {
            IdleMode::Off | IdleMode::Warn => format!("{finding}; cancel it if it no longer needs them"),
            IdleMode::DryRun => format!("{finding}; idle reclaim is in dry-run mode and takes no action"),
            IdleMode::Preempt => format!(
                "{finding}; if they stay idle for another {} (until {due} UTC), it can be preempted for a waiting job",
                span(grace_ms)
            ),
        }
    }
}

impl Lease {
    pub fn is_reclaimed(&self) -> bool {
        let verdict = self.verdict.as_ref();
        verdict.is_some_and(|verdict| {
            verdict.kind == VerdictKind::Preempted && verdict.cause() == VerdictCause::IdleReclaim
        })
    }

    /// The warning of an attempt that is still running.
    pub fn active_idle_warning(&self) -> Option<&IdleWarning> {
        self.idle_warning.as_deref().filter(|_| self.verdict.is_none())
    }

    /// The warning that is sent to the user, which a dry run does not do.
    pub fn idle_notice(&self) -> Option<String> {
        self.active_idle_warning().filter(|warning| warning.rule.mode != IdleMode::DryRun).map(IdleWarning::message)
    }

    pub fn holds_gpu_of(&self, parts: &[PlacementPart]) -> bool {
        let overlaps = |held: &Part| parts.iter().any(|part| part.node == held.node && held.gpus & mask_of(part) != 0);
        self.parts.iter().any(overlaps)
    }
}

impl State {
    /// The policies of a tenant, its ancestors and the site, nearest first.
    pub fn idle_policies<'a>(&'a self, tenant: &'a Tenant) -> Vec<&'a IdlePolicy> {
        let ancestors = tenant.parent.into_iter().flat_map(|id| self.tenant_chain(id)).map(|(_, tenant)| tenant);
        let tenants = [tenant].into_iter().chain(ancestors);
        tenants.map(|tenant| &tenant.policy.idle).chain([&self.meta.settings.planning.idle]).collect()
    }

    /// `None` if the attempt is not running on GPUs, or is exempt. A partner's job is exempt, because no local user
    /// would release it.
    pub fn idle_rule(&self, lease: &Lease) -> Option<IdleRule> {
        if lease.started_ms.is_none() || lease.verdict.is_some() || lease.parts.iter().all(|part| part.gpus == 0) {
            return None;
        }
        let job = &self.jobs.get(&lease.task.job)?.value;
        let (rule, _) = IdlePolicy::resolve(&self.idle_policies(self.tenants.get(&job.tenant)?));
        (rule.mode != IdleMode::Off && !self.is_idle_exempt(job) && job.origin().is_none()).then_some(rule)
    }

    /// The job may stay idle: a service scales it, its class is exempt, or a tenant has turned the policy off.
    pub fn is_idle_exempt(&self, job: &Job) -> bool {
        let Some(tenant) = self.tenants.get(&job.tenant) else { return false };
        let (_, exempt) = IdlePolicy::resolve(&self.idle_policies(tenant));
        job.service().is_some()
            || job.spec.terms.as_ref().is_some_and(|terms| exempt.contains(&terms.class))
            || self.tenant_chain(job.tenant).find_map(|(_, tenant)| tenant.policy.idle.mode) == Some(IdleMode::Off)
    }

    /// Whether the attempt has a valid warning in this mode, and its grace period and minimum run time are over.
    pub fn is_idle_overdue(&self, lease: &Lease, mode: IdleMode) -> bool {
        let (Some(warning), Some(started_ms)) = (&lease.idle_warning, lease.started_ms) else { return false };
        let due_ms = warning.due_ms().max(started_ms.saturating_add(self.meta.settings.planning.min_run_ms));
        warning.rule.mode == mode && due_ms <= self.meta.clock_ms && self.idle_rule(lease) == Some(warning.rule)
    }

    /// A copy in which the resources of these leases and of all draining ones are free. It is only valid for planning.
    pub fn with_leases_freed(&self, tokens: &[Token]) -> State {
        let draining = self.leases.iter().filter(|(_, lease)| self.is_draining(&lease.value)).map(|(token, _)| token);
        let mut state = self.clone();
        for token in draining.chain(tokens) {
            let Some(lease) = state.leases.remove(token) else { continue };
            let lease = &lease.value;
            lease.parts.iter().for_each(|part| state.recount(part.node));
            if let Some(job) = self.jobs.get(&lease.task.job) {
                state.index.count_lease(*token, lease, &job.value, false);
                state.discharge(job.value.tenant, lease, lease);
            }
        }
        state
    }

    /// A warning follows a full window of run time, and a reclaim follows a warning and its full grace period.
    pub(crate) fn check_idle(&self, token: Token, lease: &Lease) -> Result<(), Violation> {
        let warning = lease.idle_warning.as_deref();
        let follows_window = |warning: &IdleWarning| {
            lease.started_ms.is_some_and(|ms| ms.saturating_add(warning.rule.window_ms) <= warning.clock_ms)
        };
        must(warning.is_none_or(follows_window), "idle_warned", || format!("lease {token} was warned too early"))?;
        let follows_grace = warning
            .zip(lease.verdict.as_ref())
            .is_some_and(|(warning, end)| warning.rule.mode == IdleMode::Preempt && warning.due_ms() <= end.clock_ms);
        must(!lease.is_reclaimed() || follows_grace, "idle_warned", || {
            format!("lease {token} was reclaimed without a warning and its grace period")
        })
    }
}
