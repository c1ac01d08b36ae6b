//! The state machine of a task, as a pure function. Callers write the phase, and update leases, results, queues and
//! events. Only the record of a whole array ends without it (`array`), when the last task has ended.

use crate::id::Token;
use crate::record::{Phase, TaskOutcome, VerdictKind};

/// An event that may change a task's phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// A plan placed the task.
    Grant { token: Token },
    /// A cancel or a missed deadline, for a task without a lease.
    Cancel,
    /// A parent did not end as the job requires.
    Skip,
    /// The wait before the next attempt is over.
    BackoffOver,
    /// The last part of the lease was released.
    Close { verdict: VerdictKind, facts: CloseFacts },
}

/// Facts that decide what follows when a task's lease closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CloseFacts {
    /// A cancel was accepted. It never overrides a result, but keeps the task from returning to the queue.
    pub stop: bool,
    /// The job wants this exit retried, and a retry is left.
    pub retry_left: bool,
    /// With this attempt, the excused attempts have reached their limit.
    pub excused_out: bool,
    /// Cluster time at which the next attempt may start.
    pub not_before_ms: u64,
    /// The node is recorded as lacking a prerequisite, so the job may start elsewhere at once.
    pub refused: bool,
    /// The job keeps being requeued right after its start.
    pub requeue_loop: bool,
    /// The job must not restart after an interruption, and no user has requeued it.
    pub no_requeue: bool,
}

/// The counter of `AttemptCounts` that an attempt is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptCounter {
    Retry,
    Lost,
    Launch,
    /// The node lacks what the job needs: neither is at fault.
    Refused,
    GpuFault,
    Preempted,
    Timeout,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Next {
    pub phase: Phase,
    pub burns: Option<AttemptCounter>,
    /// Whether to put the job on hold, as its excused attempts are used up.
    pub hold: bool,
}

/// The task's next phase; `None` if this event can't happen in the present phase.
pub(crate) fn next(from: &Phase, by: Trigger) -> Option<Next> {
    use TaskOutcome::*;
    let to = |phase, burns| Some(Next { phase, burns, hold: false });
    let end = |outcome, burns| to(Phase::Ended { outcome }, burns);
    match (from, by) {
        (Phase::Pending, Trigger::Grant { token }) => to(Phase::Leased { token }, None),
        (Phase::Pending | Phase::Retrying { .. }, Trigger::Cancel) => end(Cancelled, None),
        (Phase::Pending | Phase::Retrying { .. }, Trigger::Skip) => end(Skipped, None),
        (Phase::Retrying { .. }, Trigger::BackoffOver) => to(Phase::Pending, None),
        (Phase::Leased { .. }, Trigger::Close { verdict, facts }) => {
            let again = Phase::Retrying { not_before_ms: facts.not_before_ms };
            match (verdict, facts) {
                (VerdictKind::Succeeded, _) => end(Succeeded, None),
                (VerdictKind::Cancelled, _) => end(Cancelled, None),
                (VerdictKind::TimedOut, _) => end(TimedOut, Some(AttemptCounter::Timeout)),
                (VerdictKind::Failed | VerdictKind::LaunchJob, CloseFacts { retry_left: false, .. }) => {
                    end(Failed, None)
                }
                (_, CloseFacts { stop: true, .. }) => end(Cancelled, None),
                (
                    VerdictKind::Preempted | VerdictKind::Lost | VerdictKind::GpuFault,
                    CloseFacts { no_requeue: true, .. },
                ) => end(Failed, None),
                (VerdictKind::Failed | VerdictKind::LaunchJob, _) => to(again, Some(AttemptCounter::Retry)),
                (VerdictKind::Preempted, CloseFacts { requeue_loop: true, .. }) => {
                    to(again, Some(AttemptCounter::Preempted))
                }
                (VerdictKind::Preempted, _) => to(Phase::Pending, Some(AttemptCounter::Preempted)),
                (VerdictKind::LaunchNode, CloseFacts { refused: true, .. }) => {
                    to(Phase::Pending, Some(AttemptCounter::Refused))
                }
                (VerdictKind::Lost | VerdictKind::LaunchNode | VerdictKind::GpuFault, facts) => {
                    let burns = match verdict {
                        VerdictKind::Lost => AttemptCounter::Lost,
                        VerdictKind::GpuFault => AttemptCounter::GpuFault,
                        _ => AttemptCounter::Launch,
                    };
                    let phase = if facts.excused_out { Phase::Pending } else { again };
                    Some(Next { phase, burns: Some(burns), hold: facts.excused_out })
                }
            }
        }
        (Phase::Pending, Trigger::BackoffOver | Trigger::Close { .. })
        | (Phase::Retrying { .. }, Trigger::Grant { .. } | Trigger::Close { .. })
        | (Phase::Leased { .. }, Trigger::Grant { .. } | Trigger::Cancel | Trigger::Skip | Trigger::BackoffOver)
        | (Phase::Ended { .. }, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTS: CloseFacts = CloseFacts {
        stop: false,
        retry_left: true,
        excused_out: false,
        not_before_ms: 7,
        refused: false,
        requeue_loop: false,
        no_requeue: false,
    };
    const AGAIN: Phase = Phase::Retrying { not_before_ms: 7 };

    fn close(verdict: VerdictKind, facts: CloseFacts) -> (Phase, Option<AttemptCounter>, bool) {
        let leased = Phase::Leased { token: Token(1) };
        let next = next(&leased, Trigger::Close { verdict, facts }).expect("a lease may always close");
        (next.phase, next.burns, next.hold)
    }

    fn end(outcome: TaskOutcome) -> Phase {
        Phase::Ended { outcome }
    }

    #[test]
    fn an_ended_task_ignores_all_triggers() {
        let ended = end(TaskOutcome::Failed);
        let close = Trigger::Close { verdict: VerdictKind::Succeeded, facts: FACTS };
        for by in [Trigger::Grant { token: Token(2) }, Trigger::Cancel, Trigger::Skip, Trigger::BackoffOver, close] {
            assert_eq!(next(&ended, by), None);
        }
    }

    #[test]
    fn each_verdict_maps_to_its_next_phase_and_attempt_counter() {
        use VerdictKind::*;
        assert_eq!(close(Succeeded, FACTS), (end(TaskOutcome::Succeeded), None, false));
        assert_eq!(close(Cancelled, FACTS), (end(TaskOutcome::Cancelled), None, false));
        assert_eq!(close(TimedOut, FACTS), (end(TaskOutcome::TimedOut), Some(AttemptCounter::Timeout), false));
        assert_eq!(close(Failed, FACTS), (AGAIN, Some(AttemptCounter::Retry), false));
        assert_eq!(close(LaunchJob, FACTS), (AGAIN, Some(AttemptCounter::Retry), false));
        assert_eq!(close(LaunchNode, FACTS), (AGAIN, Some(AttemptCounter::Launch), false));
        assert_eq!(close(GpuFault, FACTS), (AGAIN, Some(AttemptCounter::GpuFault), false));
        assert_eq!(close(Lost, FACTS), (AGAIN, Some(AttemptCounter::Lost), false));
        assert_eq!(close(Preempted, FACTS), (Phase::Pending, Some(AttemptCounter::Preempted), false));
    }

    #[test]
    fn a_stop_request_cancels_a_task_only_if_it_would_be_retried() {
        use VerdictKind::*;
        let stop = CloseFacts { stop: true, ..FACTS };
        for verdict in [Failed, LaunchJob, LaunchNode, GpuFault, Lost, Preempted] {
            assert_eq!(close(verdict, stop).0, end(TaskOutcome::Cancelled), "{verdict:?}");
        }
        assert_eq!(close(Succeeded, stop).0, end(TaskOutcome::Succeeded));
        assert_eq!(close(TimedOut, stop).0, end(TaskOutcome::TimedOut));
        assert_eq!(close(Failed, CloseFacts { retry_left: false, ..stop }).0, end(TaskOutcome::Failed));
    }

    #[test]
    fn too_many_excused_attempts_hold_the_job_but_failures_do_not() {
        let out = CloseFacts { excused_out: true, ..FACTS };
        assert_eq!(close(VerdictKind::Lost, out), (Phase::Pending, Some(AttemptCounter::Lost), true));
        assert_eq!(close(VerdictKind::Failed, out), (AGAIN, Some(AttemptCounter::Retry), false));
        let elsewhere = CloseFacts { refused: true, ..out };
        assert_eq!(close(VerdictKind::LaunchNode, elsewhere), (Phase::Pending, Some(AttemptCounter::Refused), false));
    }
}
