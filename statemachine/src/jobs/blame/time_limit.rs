//! Decides whether the time limit ended an attempt.
//!
//! A lease gets its verdict from the first report in the log. Reports arrive in any order, so that verdict can be wrong
//! both ways:
//!
//! - It is TIMED_OUT, although the attempt had ended or lost a node before the limit.
//! - It is a crash, preemption or loss, although the limit came first.
//!
//! The difference matters, since those other verdicts may give the job another attempt. So when the lease closes and
//! no more exits can arrive, [`State::review_time_limit`] orders the events again.
//!
//! Two clocks occur here. Verdicts and outages are in cluster time, which stands still without a leader. Exits are in
//! real time, which is cluster time plus those pauses.

use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::state::State;
use crate::text::clip;

/// For a slow SIGKILL, and for the error in the reported times of exits.
const EXIT_TOLERANCE_MS: u64 = 5_000;

fn exits(lease: &Lease) -> impl Iterator<Item = (&Part, &RankExit)> {
    lease.parts.iter().flat_map(|part| part.exits.iter().map(move |exit| (part, exit)))
}

impl State {
    /// The verdict of a closing lease, corrected for the order of the time limit and the attempt's end.
    pub(super) fn review_time_limit(&self, lease: &Lease, verdict: Verdict) -> Verdict {
        if self.meta.level < 4 {
            return verdict;
        }
        let ruling = match verdict.kind {
            VerdictKind::TimedOut => self.exit_before_limit(lease, &verdict).or_else(|| self.loss_before_limit(lease)),
            VerdictKind::Failed if verdict.exit.is_some() => self.limit_before_crash(lease),
            VerdictKind::Preempted if !verdict.cause().is_requeue() => self.limit_before_interruption(lease),
            VerdictKind::Lost | VerdictKind::GpuFault if verdict.node.is_some() => {
                self.limit_before_loss(lease, &verdict)
            }
            _ => None,
        };
        let Some(Ruling { kind, exit, node, text, cause, .. }) = ruling else { return verdict };
        let recorded_cause = self.storable_cause(cause);
        Verdict { kind, exit, node, text: clip(&text), recorded_cause, preemptor: None, for_turn: false, ..verdict }
    }

    /// The cluster time at which the attempt reaches its limit.
    fn limit_due_ms(&self, lease: &Lease) -> u64 {
        let limit_ms = self.jobs.get(&lease.task.job).map_or(0, |job| job.value.spec.limit_ms);
        lease.started_ms.unwrap_or(lease.granted_ms).saturating_add(limit_ms)
    }

    /// The real time before which no rank got the time limit's signal.
    fn first_signal_ms(&self, lease: &Lease) -> u64 {
        let grace_ms = self.jobs.get(&lease.task.job).map_or(0, |job| job.value.spec.kill_grace_ms);
        let stopped = exits(lease).filter(|(_, exit)| exit.cause == ExitCause::TimeLimit);
        let first_ms = stopped.map(|(_, exit)| self.exit_ms(exit)).min().unwrap_or(u64::MAX);
        first_ms.saturating_sub(grace_ms).saturating_sub(EXIT_TOLERANCE_MS)
    }

    /// The time limit's ruling, if a rank reached the limit and none had crashed before. Each node counts the limit
    /// from its own start, and the first rank that is stopped makes its peers crash.
    fn limit_before_crash(&self, lease: &Lease) -> Option<Ruling> {
        let (part, first) = first_at_limit(lease)?;
        let spec = &self.jobs.get(&lease.task.job)?.value.spec;
        // An exit that is reported after a reboot has no time, and seems to have happened then.
        let earliest_ms = lease.earliest_start_ms().saturating_add(spec.limit_ms).saturating_sub(EXIT_TOLERANCE_MS);
        let signal_ms = self.first_signal_ms(lease).min(earliest_ms);
        let crashed_earlier = exits(lease)
            .any(|(_, exit)| exit.cause != ExitCause::Stopped && !is_done(exit) && self.exit_ms(exit) < signal_ms);
        (!crashed_earlier).then(|| self.ruling_of_exit(lease, first, part.node))
    }

    /// TIMED_OUT, if the attempt was interrupted during the grace period after its limit. That must not give the job
    /// another attempt.
    fn limit_before_interruption(&self, lease: &Lease) -> Option<Ruling> {
        self.limit_before_crash(lease).filter(|ruling| ruling.kind == VerdictKind::TimedOut)
    }

    /// TIMED_OUT, if a node or GPU failed only after the limit.
    fn limit_before_loss(&self, lease: &Lease, verdict: &Verdict) -> Option<Ruling> {
        let ruling = self.limit_before_interruption(lease)?;
        let was_due = self.limit_due_ms(lease) <= verdict.clock_ms;
        (was_due && self.loss_before_limit(lease).is_none()).then_some(ruling)
    }

    /// The ruling that replaces TIMED_OUT if the attempt had ended by itself or was lost, but the leader heard of that
    /// late.
    fn exit_before_limit(&self, lease: &Lease, verdict: &Verdict) -> Option<Ruling> {
        if verdict.exit.is_none() && self.was_stopped_by(lease, verdict) {
            return None;
        }
        if self.has_finished_in_time(lease) {
            return Some(
                Ruling::new(VerdictKind::Succeeded, "it exited 0 in time").with_exit(Exit { code: 0, signal: 0 }),
            );
        }
        if first_at_limit(lease).is_some() {
            return None;
        }
        // Shims enforce the limit before the leader does, so a rank that ran into it would have reported that.
        if let Some(part) = lease.parts.iter().find(|part| !part.all_exited()) {
            let text = format!("ranks were lost{}, and none reported the time limit", self.on_node(part.node));
            return Some(Ruling::new(VerdictKind::Lost, text).on(part.node));
        }
        let (part, bad) = exits(lease).filter(|(_, exit)| !is_done(exit)).max_by_key(|(_, exit)| exit.cause)?;
        Some(self.ruling_of_exit(lease, bad, part.node))
    }

    /// Whether the verdict stopped a rank. A rank that ended before the verdict was stopped for another reason.
    fn was_stopped_by(&self, lease: &Lease, verdict: &Verdict) -> bool {
        let verdict_ms = verdict.clock_ms.saturating_add(lease.paused_ms);
        exits(lease).any(|(_, exit)| exit.cause == ExitCause::Stopped && self.exit_ms(exit) >= verdict_ms)
    }

    /// Whether all ranks exited with 0 by themselves. If the job ends with rank 0, only that rank counts.
    fn has_finished_in_time(&self, lease: &Lease) -> bool {
        if self.is_over(lease) {
            let signal_ms = self.first_signal_ms(lease);
            return exits(lease).any(|(_, exit)| exit.rank == 0 && is_done(exit) && self.exit_ms(exit) < signal_ms);
        }
        lease.parts.iter().all(Part::all_exited) && exits(lease).all(|(_, exit)| is_done(exit))
    }

    /// LOST, if the other ranks waited for a dead node until the limit.
    fn loss_before_limit(&self, lease: &Lease) -> Option<Ruling> {
        let due_ms = self.limit_due_ms(lease);
        let dead = lease.parts.iter().find(|part| !part.all_exited() && self.had_outage_at(part, due_ms))?;
        let text = format!("{} stopped responding before the time limit", self.node_name(dead.node));
        Some(Ruling::new(VerdictKind::Lost, text).on(dead.node))
    }

    /// Whether the last outage of the part's node spans this cluster time.
    fn had_outage_at(&self, part: &Part, clock_ms: u64) -> bool {
        let Some(outage) = self.nodes.get(&part.node).and_then(|node| node.value.last_outage) else { return false };
        outage.from_ms < clock_ms && outage.until_ms.is_none_or(|until_ms| until_ms > clock_ms)
    }
}

/// The first exit, in the order of the parts, that the time limit caused.
fn first_at_limit(lease: &Lease) -> Option<(&Part, &RankExit)> {
    exits(lease).find(|(_, exit)| exit.cause == ExitCause::TimeLimit)
}

/// Whether the rank exited with 0 by itself.
fn is_done(exit: &RankExit) -> bool {
    exit.cause == ExitCause::Own && exit.exit.ok()
}
