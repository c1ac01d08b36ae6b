//! WarnIdle: sets or clears idle warnings. Skips ineligible attempts, and emits events for the rest.
//!
//! ReclaimIdle is a Preempt with its own rights, which are checked here. Its victims are put on hold.

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Preempt, Rejection, Reply, stale};
use crate::id::Token;
use crate::jobs::preemption::Ground;
use crate::nodes::ownership::Tenure;
use crate::record::{Amounts, IdleMode, IdleWarning, Lease};
use crate::state::State;

pub(crate) fn warn(state: &mut State, ctx: &mut Ctx<'_>, tokens: &[Token], is_idle: bool) -> Result<Reply, Rejection> {
    for token in tokens {
        let Some(lease) = state.leases.get(token).map(|lease| &lease.value) else { continue };
        let warning = new_warning(state, lease).filter(|_| is_idle);
        if lease.verdict.is_some() || lease.idle_warning.is_some() == is_idle || warning.is_some() != is_idle {
            continue;
        }
        state.change_job(ctx, lease.task.job, |state, _| {
            state.leases.update(token, |lease| lease.value.idle_warning = warning.map(Box::new));
        });
    }
    DONE
}

fn new_warning(state: &State, lease: &Lease) -> Option<IdleWarning> {
    let (rule, clock_ms, wall_ms) = (state.idle_rule(lease)?, state.meta.clock_ms, state.meta.wall_ms);
    (lease.started_ms?.saturating_add(rule.window_ms) <= clock_ms).then_some(IdleWarning { clock_ms, wall_ms, rule })
}

pub(crate) fn check_rights(state: &State, preempt: &Preempt, _: &Amounts) -> Result<Vec<Ground>, Rejection> {
    let tenant = state.jobs.get(&preempt.task.job).map(|job| job.value.tenant).unwrap_or_default();
    let check = |token: &Token| {
        let lease = &state.leases.get(token).ok_or_else(|| stale(*token))?.value;
        let reject = |why: &str| Err(Rejection::new(Code::VictimProtected, format!("job {} {why}", lease.task.job)));
        if !state.is_idle_overdue(lease, IdleMode::Preempt) {
            return reject("has no overdue idle warning");
        }
        if !lease.holds_gpu_of(&preempt.parts) {
            return reject("holds no GPU that the waiting job would use");
        }
        if state.meta.level >= 4 && state.body_id(lease.task.job) == state.body_id(preempt.task.job) {
            return reject("belongs to the same array as the waiting task");
        }
        if state.is_server_of(*token, preempt.task) {
            return reject("is a server that the waiting job needs");
        }
        if lease.parts.iter().all(|part| state.tenure(tenant, part.node) == Tenure::Guest) {
            return reject("runs on a node that another tenant owns");
        }
        Ok(Ground::Idle)
    };
    preempt.victims.iter().map(check).collect()
}
