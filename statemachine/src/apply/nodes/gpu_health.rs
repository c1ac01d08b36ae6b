//! GpuHealth: facts about one GPU, and the action that the server decided on.
//!
//! Refuses NOT_FOUND (node, slot), EPOCH_STALE. `end_lease` gives each lease on the GPU the verdict GPU_FAULT. Emits
//! the node.

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, GpuHealthChange, Rejection, Reply};
use crate::id::Token;
use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::state::State;
use crate::text::clip;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, change: &GpuHealthChange) -> Result<Reply, Rejection> {
    let node = state.node_of_epoch(change.node, change.epoch)?;
    let slot = usize::from(change.slot);
    let Some(gpu) = node.gpus.get(slot) else {
        let detail = format!("slot is {}, node {} has {}", change.slot, node.name, node.gpus.len());
        return Err(Rejection::new(Code::NotFound, detail));
    };
    let (uuid, was_gone) = (gpu.uuid, gpu.health == GpuHealth::Gone);
    if was_gone && state.index.gpus.get(&uuid).is_some_and(|other| *other != change.node) {
        let detail = format!("slot is {}, its GPU is registered by another node now", change.slot);
        return Err(Rejection::new(Code::NotFound, detail));
    }

    state.nodes.update(&change.node, |node| {
        if let Some(gpu) = node.value.gpus.get_mut(slot) {
            gpu.health = change.health;
            gpu.xid = change.xid;
            gpu.reason = clip(&change.reason);
            gpu.recorded_cause = change.cause;
        }
        node.value.withhold();
    });
    if change.health == GpuHealth::Gone {
        state.index.gpus.remove(&uuid);
    } else {
        state.index.gpus.insert(uuid, change.node);
    }
    if change.end_lease {
        state.note_node_fault(change.node);
        let holders: Vec<Token> = state.gpu_holders(change.node, change.slot).map(|(token, _)| token).collect();
        holders.into_iter().for_each(|token| end_lease(state, ctx, change, token));
    }
    state.show_node(ctx, change.node);
    DONE
}

fn end_lease(state: &mut State, ctx: &mut Ctx<'_>, change: &GpuHealthChange, token: Token) {
    let Some(job) = state.leases.get(&token).map(|lease| lease.value.task.job) else { return };
    let text = format!("GPU slot {}{}: {}", change.slot, state.on_node(change.node), change.reason);
    let ruling = Ruling::new(VerdictKind::GpuFault, text);
    state.change_job(ctx, job, |state, ctx| {
        // An earlier verdict stands, unless it is FAILED.
        let _ = state.decide(ctx, token, ruling.on(change.node));
    });
}
