//! The first verdict on an attempt whose ranks exit.

use crate::command::context::Ctx;
use crate::id::{NodeId, Token};
use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::state::State;

impl State {
    /// Decides by exits: failure at the first bad one, success once every rank of every part has exited with 0, or the
    /// first rank of a job that runs once.
    pub(crate) fn decide_by_exits(&mut self, ctx: &Ctx<'_>, token: Token, news: &[RankExit], node: NodeId) {
        let Some(lease) = self.leases.get(&token) else { return };
        let is_bad = |exit: &&RankExit| match exit.cause {
            ExitCause::Own => !exit.exit.ok(),
            ExitCause::Stopped if self.meta.level < 3 => !exit.exit.ok(),
            // Without a verdict, the agent stopped it: a sibling's shim died, or a leader withdrew the lease.
            ExitCause::Stopped => lease.value.verdict.is_none(),
            ExitCause::TimeLimit | ExitCause::LeaseEnd | ExitCause::GpuFault => true,
        };
        let mut rulings: Vec<Ruling> =
            news.iter().filter(is_bad).map(|bad| self.ruling_of_exit(&lease.value, bad, node)).collect();
        if rulings.is_empty() {
            let text = match lease.value.parts.iter().all(Part::all_exited) {
                true => "every rank exited 0",
                false if self.is_over(&lease.value) => "its command exited 0",
                false => return,
            };
            rulings.push(Ruling::new(VerdictKind::Succeeded, text).with_exit(Exit { code: 0, signal: 0 }));
        }
        for ruling in rulings {
            // The exits are recorded even if an earlier verdict stands.
            let _ = self.decide(ctx, token, ruling);
        }
    }

    pub(super) fn ruling_of_exit(&self, lease: &Lease, bad: &RankExit, node: NodeId) -> Ruling {
        let (rank, on_node) = (bad.rank, self.on_node(node));
        let text = match bad.exit {
            Exit { signal: 0, code } => format!("rank {rank} exited with {code}"),
            Exit { signal, .. } => format!("rank {rank} was ended by signal {signal}"),
        };
        let (kind, text) = match bad.cause {
            ExitCause::Stopped if self.meta.level >= 3 => {
                (VerdictKind::Lost, format!("rank {rank} was stopped{on_node}: another rank or the lease was lost"))
            }
            ExitCause::Own | ExitCause::Stopped => (VerdictKind::Failed, text),
            ExitCause::TimeLimit if self.is_by_former_limit(lease) => {
                (VerdictKind::Lost, format!("rank {rank} was ended at the job's former time limit"))
            }
            ExitCause::TimeLimit => (VerdictKind::TimedOut, format!("rank {rank} reached the time limit")),
            ExitCause::LeaseEnd if self.meta.level < 2 => {
                (VerdictKind::Lost, format!("rank {rank} outlived its lease"))
            }
            ExitCause::LeaseEnd => {
                let why = "its lease ended, or its machine or the agent's service was stopped";
                (VerdictKind::Lost, format!("rank {rank} was cut off{on_node}: {why}"))
            }
            ExitCause::GpuFault => (VerdictKind::GpuFault, format!("{text} after a GPU fault{on_node}")),
        };
        Ruling::new(kind, text).caused_by(VerdictCause::Rank(rank)).on(node).with_exit(bad.exit)
    }

    /// Whether the first rank has exited, and the job ends with it.
    pub(super) fn is_over(&self, lease: &Lease) -> bool {
        let attached = self.body(lease.task.job).and_then(|body| body.attached.as_ref());
        let mut exits = lease.parts.iter().flat_map(|part| &part.exits);
        attached.is_some_and(|attached| attached.once) && exits.any(|exit| exit.rank == 0)
    }

    /// An agent of an earlier release does not learn of a longer limit and ends the job at the former one. That is
    /// assumed if the attempt's run time is nearer to the former limit than to the present one.
    pub(super) fn is_by_former_limit(&self, lease: &Lease) -> bool {
        let Some(job) = self.jobs.get(&lease.task.job) else { return false };
        let former_ms = job.value.changed().map_or(0, |changed| changed.former_limit_ms);
        let limit_ms = job.value.spec.limit_ms;
        let is_longer = former_ms > 0 && (limit_ms == 0 || limit_ms > former_ms);
        is_longer && (limit_ms == 0 || self.run_ms(lease) < former_ms.midpoint(limit_ms))
    }
}
