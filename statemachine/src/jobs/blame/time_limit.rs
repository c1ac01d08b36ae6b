//! Whether the time limit ended an attempt. Reports arrive in any order, so the first verdict can be wrong both ways.

use crate::jobs::lease::Ruling;
use crate::jobs::retry::REQUEUED_BY;
use crate::record::*;
use crate::state::State;
use crate::text::clip;

/// For a slow SIGKILL, and for the error in the reported times of exits.
const EXIT_TOLERANCE_MS: u64 = 5_000;

fn exits(lease: &Lease) -> impl Iterator<Item = (&Part, &RankExit)> {
    lease.parts.iter().flat_map(|part| part.exits.iter().map(move |exit| (part, exit)))
}

impl State {
    pub(super) fn review_time_limit(&self, lease: &Lease, verdict: Verdict) -> Verdict {
        // An interruption during the grace period after the limit must not give the job another attempt.
        let timed_out = || self.limit_before_crash(lease).filter(|ruling| ruling.kind == VerdictKind::TimedOut);
        let ruling = match verdict.kind {
            _ if self.meta.level < 4 => None,
            VerdictKind::TimedOut => self.exit_before_limit(lease, &verdict).or_else(|| self.loss_before_limit(lease)),
            VerdictKind::Failed if verdict.exit.is_some() => self.limit_before_crash(lease),
            VerdictKind::Preempted if !verdict.text.starts_with(REQUEUED_BY) => timed_out(),
            VerdictKind::Lost | VerdictKind::GpuFault if verdict.node.is_some() => timed_out()
                .filter(|_| self.limit_due_ms(lease) <= verdict.clock_ms && self.loss_before_limit(lease).is_none()),
            _ => None,
        };
        let Some(Ruling { kind, exit, node, text, .. }) = ruling else { return verdict };
        Verdict { kind, exit, node, text: clip(&text), preemptor: None, for_turn: false, ..verdict }
    }

    /// In cluster time.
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

    /// Each node counts the limit from its own start, and the first rank that is stopped makes its peers crash.
    fn limit_before_crash(&self, lease: &Lease) -> Option<Ruling> {
        let ((part, first), spec) = (first_at_limit(lease)?, &self.jobs.get(&lease.task.job)?.value.spec);
        // An exit that is reported after a reboot has no time, and seems to have happened then.
        let earliest_ms = lease.earliest_start_ms().saturating_add(spec.limit_ms).saturating_sub(EXIT_TOLERANCE_MS);
        let signal_ms = self.first_signal_ms(lease).min(earliest_ms);
        let crashed_earlier = exits(lease)
            .any(|(_, exit)| exit.cause != ExitCause::Stopped && !is_done(exit) && self.exit_ms(exit) < signal_ms);
        (!crashed_earlier).then(|| self.ruling_of_exit(lease, first, part.node))
    }

    /// The attempt had ended by itself or was lost, but the leader heard of that late.
    fn exit_before_limit(&self, lease: &Lease, verdict: &Verdict) -> Option<Ruling> {
        let signal_ms = self.first_signal_ms(lease);
        let has_finished = match self.is_over(lease) {
            true => exits(lease).any(|(_, exit)| exit.rank == 0 && is_done(exit) && self.exit_ms(exit) < signal_ms),
            false => lease.parts.iter().all(Part::all_exited) && exits(lease).all(|(_, exit)| is_done(exit)),
        };
        // A rank that ended before the verdict was stopped for another reason.
        let verdict_ms = verdict.clock_ms.saturating_add(lease.paused_ms);
        let was_stopped =
            exits(lease).any(|(_, exit)| exit.cause == ExitCause::Stopped && self.exit_ms(exit) >= verdict_ms);
        if verdict.exit.is_none() && was_stopped {
            return None;
        }
        if has_finished {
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

    /// The other ranks waited for a dead node until the limit.
    fn loss_before_limit(&self, lease: &Lease) -> Option<Ruling> {
        let due_ms = self.limit_due_ms(lease);
        let dead = lease.parts.iter().filter(|part| !part.all_exited()).find(|part| {
            let outage = self.nodes.get(&part.node).and_then(|node| node.value.last_outage);
            outage.is_some_and(|it| it.from_ms < due_ms && it.until_ms.is_none_or(|until_ms| until_ms > due_ms))
        })?;
        let text = format!("{} stopped responding before the time limit", self.node_name(dead.node));
        Some(Ruling::new(VerdictKind::Lost, text).on(dead.node))
    }
}

fn first_at_limit(lease: &Lease) -> Option<(&Part, &RankExit)> {
    exits(lease).find(|(_, exit)| exit.cause == ExitCause::TimeLimit)
}

fn is_done(exit: &RankExit) -> bool {
    exit.cause == ExitCause::Own && exit.exit.ok()
}
