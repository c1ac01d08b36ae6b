//! Stall: flags a silent attempt, clears the flag, or fails the attempt. Only the leader knows the silence; this command
//! checks it against the job's current limits.
//!
//! Refuses TOKEN_STALE, ALREADY_DECIDED, NOT_DUE. The flag changes no key.

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply, StallChange, decided, stale};
use crate::id::Token;
use crate::jobs::lease::Ruling;
use crate::record::{Consumption, Evidence, Finding, VerdictKind};
use crate::state::State;
use crate::text::span;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    token: Token,
    change: StallChange,
) -> Result<Reply, Rejection> {
    let lease = &state.leases.get(&token).ok_or_else(|| stale(token))?.value;
    if let Some(verdict) = &lease.verdict {
        return Err(decided(token, verdict.kind));
    }
    let not_due = || Rejection::new(Code::NotDue, format!("lease {token} has not stalled"));
    let run_ms = state.meta.clock_ms.saturating_sub(lease.started_ms.ok_or_else(not_due)?);
    let since_wall_ms = match change {
        StallChange::Flag { silent_ms } => state.meta.wall_ms.saturating_sub_unsigned(silent_ms),
        StallChange::Clear => 0,
        StallChange::End { silent_ms } | StallChange::EndInOutage { silent_ms } => {
            let job = lease.task.job;
            let limits = state.stall_limits(job).filter(|it| it.is_exceeded(silent_ms, run_ms)).ok_or_else(not_due)?;
            let (silence, timeout) = (span(silent_ms), span(limits.timeout_ms));
            let text = match state.meta.level {
                ..4 => format!("no output or checkpoint for {silence} (--stall-timeout is {timeout})"),
                _ => format!(
                    "no progress for {silence} (--stall-timeout is {timeout}); any Python stacks are in `ares logs {job} \
                     --attempt {}`; --stall-pattern and --stall-file define progress",
                    lease.attempt
                ),
            };
            state.change_job(ctx, job, |state, ctx| {
                state.leases.update(&token, |lease| lease.value.consumed.stalled = true);
                if matches!(change, StallChange::EndInOutage { .. }) {
                    let evidence = Some(Evidence { finding: Finding::SharedStall, rank: 0 });
                    let more = Consumption { evidence, ..Consumption::default() };
                    state.leases.update(&token, |lease| lease.value.consumed.add(more));
                }
                state.decide(ctx, token, Ruling::new(VerdictKind::Failed, text))
            })?;
            0
        }
    };
    state.leases.update(&token, |lease| lease.value.stalled_since_wall_ms = since_wall_ms);
    DONE
}
