//! Decides who is at fault for the end of an attempt. Agents and the leader only supply evidence.
//!
//! A crash is usually reported before its cause is known. So FAILED stops the other ranks at once, but is provisional:
//! the loss of a node or GPU replaces it, and the remaining evidence is weighed when the lease closes. That evidence is
//! circumstantial, and a job can produce some of it, so it excuses only a few failures.

mod exits;
pub(crate) mod launch;
mod time_limit;

use planted::{Bug, planted};

use crate::command::context::Ctx;
use crate::id::{NodeId, Token};
use crate::record::*;
use crate::state::State;
use crate::text::clip;

/// Failures of a task that evidence excuses within the period. GPU faults have their own limit, in `repeated_faults`.
pub const MAX_EXCUSES: usize = 5;
/// Fewer, because the job may be what fills one disk after another.
pub const MAX_DISK_FULL_EXCUSES: usize = 2;
const EXCUSE_PERIOD_MS: u64 = 86_400_000;
/// How long after its end an outage can explain a failure. PyTorch's NCCL collectives time out after ten minutes.
const OUTAGE_WINDOW_MS: u64 = 900_000;
/// How long after a crash its outage may be recorded, an election included.
const OUTAGE_DETECTION_MS: u64 = 60_000;
const SIGKILL: u8 = 9;

impl State {
    /// Whether a later verdict replaces the first one while the lease is open.
    pub(super) fn overrules(&self, later: VerdictKind, first: VerdictKind) -> bool {
        first == VerdictKind::Failed && later.is_of_machine() && self.meta.level >= 3 && !planted(Bug::FirstExitDecides)
    }

    /// The verdict with which the lease closes, and the evidence that excused its failure.
    pub(super) fn final_verdict(&self, ctx: &Ctx<'_>, lease: &Lease) -> (Verdict, Option<Evidence>) {
        let verdict = lease.verdict.clone().unwrap_or_else(|| Verdict {
            kind: VerdictKind::Succeeded,
            rev: ctx.rev,
            clock_ms: self.meta.clock_ms,
            exit: Some(Exit { code: 0, signal: 0 }),
            node: None,
            preemptor: None,
            for_turn: false,
            text: String::new(),
            in_vain: false,
            recorded_cause: self.storable_cause(VerdictCause::Other),
        });
        let verdict = self.review_time_limit(lease, verdict);
        if let Some(evidence) = self.excuse(lease, &verdict) {
            return (self.blame_infrastructure(lease, verdict, evidence), Some(evidence));
        }
        let stands =
            self.jobs.get(&lease.task.job).is_some_and(|job| self.stands_despite_success(&job.value, &verdict));
        let verdict = if stands { verdict } else { soften(lease, verdict) };
        (self.review_memory(lease, verdict), None)
    }

    /// Whether a preemption stays one although all ranks have finished their work.
    fn stands_despite_success(&self, job: &Job, verdict: &Verdict) -> bool {
        // A guest may be stopped only to return it home, so its completed work still counts.
        if self.is_stopped(job) && job.origin().is_none() {
            return true;
        }
        // A script that ends with a requeue of its own job may exit before the signal arrives.
        self.meta.level >= 3 && verdict.is_requeue_by_owner(self.user_name(job.user))
    }

    /// A script may outlive a process that was killed for lack of memory, and exit with 0. That process may have been a
    /// step on another node, so it is known only once all parts have reported.
    fn review_memory(&self, lease: &Lease, verdict: Verdict) -> Verdict {
        match lease.consumed.starved.or(lease.consumed.oom_killed) {
            Some(rank) if verdict.kind == VerdictKind::Succeeded && self.meta.level >= 7 => Verdict {
                kind: VerdictKind::Failed,
                exit: Some(Exit { code: 0, signal: SIGKILL }),
                text: format!("rank {rank} lost a process for lack of memory"),
                recorded_cause: self.storable_cause(VerdictCause::Rank(rank)),
                ..verdict
            },
            _ => verdict,
        }
    }

    fn excuse(&self, lease: &Lease, verdict: &Verdict) -> Option<Evidence> {
        let is_failure = matches!(verdict.kind, VerdictKind::Failed | VerdictKind::LaunchJob);
        let is_proven = verdict.in_vain || lease.consumed.starved.is_some() || lease.consumed.gpu_overrun_mib > 0;
        if !is_failure || is_proven || self.meta.level < 4 || planted(Bug::FirstExitDecides) {
            return None;
        }
        // A faulty GPU does not keep a command from starting.
        let reported =
            lease.consumed.evidence.filter(|it| it.finding != Finding::Gpu || verdict.kind == VerdictKind::Failed);
        let evidence = reported.into_iter().chain(self.outage_evidence(lease, verdict)).min()?;
        let attempts = self.tasks.get(&lease.task)?.value.attempts.iter();
        let recent = attempts.filter(|row| self.meta.real_ms().saturating_sub(row.ended_ms) < EXCUSE_PERIOD_MS);
        let used: Vec<Finding> =
            recent.filter_map(|row| Some(row.consumed.evidence?.finding)).filter(|it| *it != Finding::Gpu).collect();
        let is_allowed = match evidence.finding {
            Finding::Gpu => true,
            _ if used.len() >= MAX_EXCUSES => false,
            Finding::DiskFull => used.iter().filter(|it| **it == Finding::DiskFull).count() < MAX_DISK_FULL_EXCUSES,
            _ => true,
        };
        is_allowed.then_some(evidence)
    }

    /// A gang's node that dies after a crash cannot report its network probe. It may be declared dead before any
    /// leader has recorded its outage.
    pub(crate) fn note_silence(&mut self, token: Token, node: NodeId) {
        let Some(lease) = self.leases.get(&token).map(|lease| &lease.value) else { return };
        let has_just_failed = lease.verdict.as_ref().is_some_and(|it| {
            it.kind == VerdictKind::Failed && self.meta.clock_ms <= it.clock_ms.saturating_add(OUTAGE_DETECTION_MS)
        });
        if self.meta.level >= 4
            && has_just_failed
            && let Some(part) = lease.parts.iter().find(|part| part.node == node)
            && lease.parts.len() > 1
        {
            let outage = Evidence { finding: Finding::Outage, rank: part.first_rank };
            let evidence = lease.consumed.evidence.into_iter().chain([outage]).min();
            self.leases.update(&token, |lease| lease.value.consumed.evidence = evidence);
        }
    }

    /// Finds a node that fell silent under the attempt, shortly before it failed or stalled.
    fn outage_evidence(&self, lease: &Lease, verdict: &Verdict) -> Option<Evidence> {
        let stall = self.stall_limits(lease.task.job).filter(|_| lease.consumed.stalled);
        let failed_ms = verdict.clock_ms.saturating_sub(stall.map_or(0, |limits| limits.timeout_ms));
        let onsets = lease.granted_ms..=verdict.clock_ms.saturating_add(OUTAGE_DETECTION_MS);
        lease.parts.iter().find_map(|part| {
            let node = &self.nodes.get(&part.node)?.value;
            let outage = node.last_outage.filter(|outage| onsets.contains(&outage.from_ms))?;
            let is_recent =
                outage.until_ms.is_none_or(|until_ms| failed_ms.saturating_sub(until_ms) <= OUTAGE_WINDOW_MS);
            // A new epoch shows that the agent was down, which affects only a job that starts steps on other nodes.
            let is_relevant = outage.epoch == node.epoch || lease.parts.len() > 1;
            (is_recent && is_relevant).then_some(Evidence { finding: Finding::Outage, rank: part.first_rank })
        })
    }

    fn blame_infrastructure(&self, lease: &Lease, verdict: Verdict, Evidence { finding, rank }: Evidence) -> Verdict {
        let node_of = |rank| lease.parts.iter().find(|part| part.has_rank(rank)).map(|part| part.node);
        let [name, first] = [rank, 0].map(|rank| node_of(rank).map_or("a node", |node| self.node_name(node)));
        let cause = match finding {
            Finding::Gpu => format!("GPU fault on {name}"),
            Finding::Node => format!("a health check failed on {name}"),
            Finding::Outage => format!("{name} stopped responding"),
            Finding::Network => format!("{name} could not reach {first}"),
            Finding::Storage => format!("a file system failed on {name}"),
            Finding::SharedStall => "other jobs fell silent at the same time".to_owned(),
            Finding::DiskFull => format!("the disk of {name} was full"),
        };
        let kind = match (verdict.kind, finding) {
            (VerdictKind::LaunchJob, _) => VerdictKind::LaunchNode,
            (_, Finding::Gpu) => VerdictKind::GpuFault,
            _ => VerdictKind::Lost,
        };
        let node = node_of(rank).filter(|_| finding != Finding::SharedStall);
        Verdict {
            kind,
            node,
            text: clip(&format!("{cause}: {}", verdict.text)),
            recorded_cause: self.storable_cause(VerdictCause::Other),
            ..verdict
        }
    }
}

/// Turns PREEMPTED into SUCCEEDED if every rank exited with 0 before the stop signal: the work was done. An exit after
/// the signal does not count, since training scripts exit with 0 once they have saved a checkpoint.
fn soften(lease: &Lease, verdict: Verdict) -> Verdict {
    let done = |exit: &RankExit| exit.exit.ok() && exit.cause == ExitCause::Own;
    let whole = lease.parts.iter().all(|part| part.all_exited() && part.exits.iter().all(done));
    match verdict.kind {
        VerdictKind::Preempted if whole => {
            Verdict { kind: VerdictKind::Succeeded, exit: Some(Exit { code: 0, signal: 0 }), ..verdict }
        }
        _ => verdict,
    }
}
