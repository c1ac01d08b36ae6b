//! Decides which attempts have stalled. Pure; times are ms of the term's monotonic clock.
//!
//! An attempt is ended only for silence that this leader has observed without a gap, on every running rank. So the
//! timeout restarts after an election, an agent's restart or missing heartbeats, during which a healthy job may have been
//! waiting for Ares itself.
//!
//! An attempt that falls silent during a shared outage gets more time, since a restart would hang as well.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::v1::{ActivityReport, PartActivity};
use statemachine::command::StallChange;
use statemachine::record::{Finding, Lease};
use statemachine::{NodeId, State, Token};

use super::correlation::{self, Witness};

/// An older sample counts as missing.
const MAX_SAMPLE_AGE_MS: u64 = 20_000;
/// Longest wait for the agents to dump stacks.
const STACKS_TIMEOUT_MS: u64 = 60_000;
/// An attempt is flagged once its silence is this many times its longest pause, and at least the minimum.
const FLAG_FACTOR: u64 = 5;
const MIN_FLAG_SILENCE_MS: u64 = 300_000;
/// With fewer seconds of output, an attempt has no known rhythm.
const MIN_ACTIVE_SECONDS: u64 = 10;
/// An attempt with this many seconds of output is a witness of outages. It is quiet once its silence is this many times
/// its longest pause, and at least the minimum.
const MIN_WITNESS_SECONDS: u64 = 5;
const QUIET_FACTOR: u64 = 3;
const MIN_QUIET_MS: u64 = 10_000;
/// The stall timeout is this many times as long in an outage.
const OUTAGE_TIMEOUT_FACTOR: u64 = 4;

#[derive(Default)]
pub struct StallDetector {
    /// Each node's latest sample, with its time.
    samples: BTreeMap<NodeId, (u64, Vec<PartActivity>)>,
    watches: BTreeMap<Token, Watch>,
    overdue: Arc<BTreeSet<u64>>,
    checked_ms: u64,
    /// The longest silence that a current outage explains.
    outage_ms: Option<u64>,
}

/// An uninterrupted observation of one attempt.
#[derive(Clone, Copy)]
struct Watch {
    since_ms: u64,
    milestones: Milestones,
    overdue_since_ms: Option<u64>,
    /// The last time at which an outage explained its present silence.
    outage_at_ms: Option<u64>,
}

/// A change in any of these restarts the timeout.
#[derive(Clone, Copy, PartialEq)]
struct Milestones {
    /// Real time of the latest checkpoint or exit of a rank.
    progress_ms: Option<u64>,
    /// Grows when an agent registers again.
    epoch_sum: u64,
}

impl Milestones {
    fn new(state: &State, lease: &Lease) -> Self {
        let checkpoint = state.tasks.get(&lease.task).and_then(|task| task.value.checkpoint.as_ref());
        let exits = lease.parts.iter().flat_map(|part| &part.exits).map(|exit| exit.ended_ms);
        Self {
            progress_ms: exits.chain(checkpoint.map(|it| it.clock_ms)).max(),
            epoch_sum: lease.parts.iter().fold(0, |sum, part| part.epoch.wrapping_add(sum)),
        }
    }
}

/// The time in which all running ranks of an attempt are known to have been silent.
struct Silence {
    length_ms: u64,
    /// The silence's length ignoring background writes, to compare with the usual pauses in the output.
    output_ms: u64,
    until_ms: u64,
    /// The length at which silence is unusual for this attempt.
    unusual_ms: Option<u64>,
    /// The length at which silence suggests an outage.
    quiet_ms: Option<u64>,
    stacks_dumped: bool,
}

impl StallDetector {
    pub fn record(&mut self, node: NodeId, report: Option<ActivityReport>, now_ms: u64) {
        match report.and_then(|report| Some((now_ms.checked_sub(report.age_ms)?, report.parts))) {
            Some(sample) => self.samples.insert(node, sample),
            None => self.samples.remove(&node),
        };
    }

    /// Tokens of the attempts whose stacks are wanted. No rank is stopped before all nodes have dumped theirs, since its
    /// peers would crash.
    pub(crate) fn overdue(&self) -> Arc<BTreeSet<u64>> {
        self.overdue.clone()
    }

    /// `state` must have its clocks moved on to the present.
    pub fn due(&mut self, state: &State, now_ms: u64) -> Vec<(Token, StallChange)> {
        self.samples.retain(|_, (at_ms, _)| now_ms.saturating_sub(*at_ms) <= MAX_SAMPLE_AGE_MS);
        let mut before = std::mem::take(&mut self.watches);
        if now_ms.saturating_sub(std::mem::replace(&mut self.checked_ms, now_ms)) > MAX_SAMPLE_AGE_MS {
            // This leader itself was suspended.
            before.clear();
        }
        let leases = || state.leases.iter().filter(|(_, lease)| lease.value.verdict.is_none());
        let witnesses: Vec<_> =
            leases().filter_map(|(token, lease)| self.witness(state, *token, &lease.value)).collect();
        self.outage_ms = correlation::outage_ms(&witnesses);
        let due = leases()
            .filter_map(|(token, lease)| {
                Some((*token, self.check(state, *token, &lease.value, before.get(token), now_ms)?))
            })
            .collect();
        let overdue = self.watches.iter().filter(|(_, watch)| watch.overdue_since_ms.is_some());
        self.overdue = Arc::new(overdue.map(|(token, _)| token.0).collect());
        due
    }

    fn check(
        &mut self,
        state: &State,
        token: Token,
        lease: &Lease,
        before: Option<&Watch>,
        now_ms: u64,
    ) -> Option<StallChange> {
        let run_ms = state.meta.clock_ms.saturating_sub(lease.started_ms?);
        let (silence, limits) = (self.silence(token, lease)?, state.stall_limits(lease.task.job)?);
        let milestones = Milestones::new(state, lease);
        let fresh = Watch { since_ms: now_ms, milestones, overdue_since_ms: None, outage_at_ms: None };
        let mut watch = before.copied().filter(|watch| watch.milestones == milestones).unwrap_or(fresh);
        let observed_ms = silence.length_ms.min(silence.until_ms.saturating_sub(watch.since_ms));
        watch.outage_at_ms = match self.outage_ms {
            Some(outage_ms) if silence.length_ms <= outage_ms => Some(silence.until_ms),
            _ => watch.outage_at_ms.filter(|at_ms| silence.until_ms.saturating_sub(*at_ms) <= silence.length_ms),
        };
        let (factor, end) = match watch.outage_at_ms {
            Some(_) => (OUTAGE_TIMEOUT_FACTOR, StallChange::EndInOutage { silent_ms: observed_ms }),
            None => (1, StallChange::End { silent_ms: observed_ms }),
        };
        watch.overdue_since_ms =
            limits.is_exceeded(observed_ms / factor, run_ms).then(|| watch.overdue_since_ms.unwrap_or(now_ms));
        self.watches.insert(token, watch);
        if let Some(since_ms) = watch.overdue_since_ms {
            let is_ready = silence.stacks_dumped || now_ms >= since_ms + STACKS_TIMEOUT_MS;
            return is_ready.then_some(end);
        }

        // The flag ends nothing, so it may rely on wall clocks and on the time before this term.
        let since_progress_ms = milestones.progress_ms.map_or(u64::MAX, |at| state.meta.real_ms().saturating_sub(at));
        let silent_ms = silence.output_ms.min(since_progress_ms);
        if lease.stalled_since_wall_ms != 0 {
            return (silent_ms < silence.unusual_ms.unwrap_or(u64::MAX) / 2).then_some(StallChange::Clear);
        }
        (silent_ms >= silence.unusual_ms? && run_ms >= limits.startup_ms).then_some(StallChange::Flag { silent_ms })
    }

    fn witness(&self, state: &State, token: Token, lease: &Lease) -> Option<Witness> {
        let (silence, limits) = (self.silence(token, lease)?, state.stall_limits(lease.task.job)?);
        let task = &state.tasks.get(&lease.task)?.value;
        // A job that was restarted into the same outage has had no chance to write.
        let excuse = task.attempts.back().and_then(|row| row.consumed.evidence);
        let is_restarted = excuse.is_some_and(|it| matches!(it.finding, Finding::SharedStall | Finding::Storage));
        let quiet_ms = silence.quiet_ms.or(is_restarted.then_some(MIN_QUIET_MS));
        let since_checkpoint_ms = task.checkpoint.as_ref().map(|it| state.meta.real_ms().saturating_sub(it.clock_ms));
        // A job that still prints is no sign of an outage, even without the progress that it states.
        let silent_ms = silence.length_ms.min(silence.output_ms).min(since_checkpoint_ms.unwrap_or(u64::MAX));
        let is_at_risk = limits.has_timeout() && silent_ms >= limits.timeout_ms / 2;
        // An attempt that began during the outage proves nothing, but is its victim too.
        let is_quiet = quiet_ms.is_some_and(|quiet_ms| is_at_risk || silent_ms >= quiet_ms);
        let job = state.body_id(lease.task.job);
        (quiet_ms.is_some() || is_at_risk).then_some(Witness { job, silent_ms, is_quiet, is_at_risk })
    }

    /// `None` unless every rank has exited or is in a recent sample.
    fn silence(&self, token: Token, lease: &Lease) -> Option<Silence> {
        let mut parts = Vec::new();
        for part in lease.parts.iter().filter(|part| !part.all_exited()) {
            let (at_ms, sample) = self.samples.get(&part.node)?;
            let running = usize::from(part.ranks) - part.exits.len();
            parts.push((*at_ms, sample.iter().find(|it| it.token == token.0 && it.ranks as usize == running)?));
        }
        let until_ms = parts.iter().map(|(at_ms, _)| *at_ms).min()?;
        let (_, busiest) = parts.iter().max_by_key(|(_, part)| part.active_seconds)?;
        let unusual_ms = busiest.longest_pause_ms.saturating_mul(FLAG_FACTOR).max(MIN_FLAG_SILENCE_MS);
        let quiet_ms = busiest.longest_pause_ms.saturating_mul(QUIET_FACTOR).max(MIN_QUIET_MS);
        let shortest = |of: fn(&PartActivity) -> u64| {
            parts.iter().map(|(at_ms, part)| of(part).saturating_sub(at_ms - until_ms)).min()
        };
        Some(Silence {
            length_ms: shortest(|part| part.silent_ms)?,
            output_ms: shortest(|part| part.output_silent_ms.unwrap_or(part.silent_ms))?,
            until_ms,
            unusual_ms: (busiest.active_seconds >= MIN_ACTIVE_SECONDS).then_some(unusual_ms),
            quiet_ms: (busiest.active_seconds >= MIN_WITNESS_SECONDS).then_some(quiet_ms),
            stacks_dumped: parts.iter().all(|(_, part)| part.stacks_dumped),
        })
    }
}
