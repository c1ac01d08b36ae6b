//! NodeSilent: expires parts that were not renewed within their TTL plus margins, by which time their processes have
//! been killed at the local deadline. An operator can skip the wait by confirming that nothing runs on the node.
//!
//! The leases are LOST. The parts are released, or become Stuck where the kernel does not guarantee the kill: only a
//! PID namespace ends together with its init process.
//!
//! Refuses NOT_FOUND (node), EPOCH_STALE (the node has registered since the silence was measured, so it is not silent),
//! LIMIT, TOKEN_STALE if none of the tokens has a live part there.

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply, stale};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::nodes::status::FENCING_ACTOR;
use crate::record::*;
use crate::state::State;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    node: NodeId,
    epoch: u64,
    tokens: &[Token],
) -> Result<Reply, Rejection> {
    let stuck = match state.node_of_epoch(node, epoch)?.kill {
        KillStrength::PidNamespace => false,
        KillStrength::Cgroup => state.meta.level >= 2,
        KillStrength::Weak => true,
    };
    let limit = state.meta.settings.leases_per_node as usize;
    if tokens.len() > limit {
        return Err(Rejection::new(Code::Limit, format!("tokens has {} entries, the limit is {limit}", tokens.len())));
    }
    let silent: Vec<(Token, JobId)> =
        tokens.iter().filter_map(|token| Some((*token, job_of_part(state, *token, node)?))).collect();
    if let (Some(first), true) = (tokens.first(), silent.is_empty()) {
        return Err(stale(*first));
    }
    if !silent.is_empty() {
        state.note_node_fault(node);
    }
    for (token, job) in silent {
        state.change_job(ctx, job, |state, ctx| lose(state, ctx, token, node, stuck));
    }
    DONE
}

fn job_of_part(state: &State, token: Token, node: NodeId) -> Option<JobId> {
    let lease = &state.leases.get(&token)?.value;
    let live = lease.parts.iter().any(|part| part.node == node && part.state != PartState::Released);
    live.then_some(lease.task.job)
}

fn lose(state: &mut State, ctx: &mut Ctx<'_>, token: Token, node: NodeId, stuck: bool) {
    let Some(lease) = state.leases.get(&token) else { return };
    let exited = lease.value.parts.iter().any(|part| part.node == node && part.all_exited());
    if !exited {
        let name = state.node_name(node);
        let text = match ctx.actor {
            FENCING_ACTOR if state.meta.level >= 3 => format!("{name} stopped responding and was fenced"),
            "operator" if state.meta.level >= 2 => format!("an operator said that nothing runs on {name} any more"),
            _ => format!("{name} was silent for longer than the lease"),
        };
        // An earlier verdict stands, unless it is FAILED.
        let _ = state.decide(ctx, token, Ruling::new(VerdictKind::Lost, text).on(node));
    }
    state.note_silence(token, node);
    if !stuck {
        return state.release_part(ctx, token, node);
    }
    state.leases.update(&token, |lease| {
        for part in lease.value.parts.iter_mut().filter(|part| part.node == node) {
            part.state = PartState::Stuck;
        }
    });
}
