//! ConfirmDead: an operator confirms that no process of a part is alive on a node, for one token or all of them.
//!
//! Releases parts that are Stuck or Held, and removes orphans, which keep their jobs on hold. Refuses NOT_FOUND (node),
//! NOT_STUCK if there is neither. Without a token, it also ends the waits for the node itself: for its history after a
//! restore, and from level 6 on for its files.

use crate::command::context::{Ctx, DONE, unknown_node};
use crate::command::{Code, Rejection, Reply};
use crate::id::*;
use crate::record::{Orphan, PartState};
use crate::state::State;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    node: NodeId,
    token: Option<Token>,
) -> Result<Reply, Rejection> {
    let alloc = state.allocs.get(&node).ok_or_else(|| unknown_node(node))?;
    let named = alloc.leases.iter().copied().filter(|held| token.is_none_or(|token| token == *held));
    let stuck: Vec<(Token, JobId)> = named
        .filter_map(|token| {
            let lease = &state.leases.get(&token)?.value;
            let part = lease.parts.iter().find(|part| part.node == node)?;
            matches!(part.state, PartState::Stuck | PartState::Held).then_some((token, lease.task.job))
        })
        .collect();
    let named = |orphan: &Orphan| state.meta.level >= 2 && token.is_none_or(|token| token == orphan.token);
    let (gone, left): (Vec<Orphan>, Vec<Orphan>) = alloc.orphans.iter().cloned().partition(named);
    let was_awaited = token.is_none() && state.stop_awaiting(node);
    let has_died = token.is_none() && state.note_death(node);
    if stuck.is_empty() && gone.is_empty() && !was_awaited && !has_died {
        let detail = format!("node {} has no such stuck attempt", state.node_name(node));
        return Err(Rejection::new(Code::NotStuck, detail));
    }
    for (token, job) in stuck {
        state.change_job(ctx, job, |state, ctx| state.release_part(ctx, token, node));
    }
    if !gone.is_empty() {
        state.set_orphans(ctx, node, left);
    }
    DONE
}
