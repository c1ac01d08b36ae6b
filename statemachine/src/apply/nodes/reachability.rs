//! RecordReachability: the leader reports nodes that stopped or resumed sending heartbeats, so that the efficiency
//! report does not count a dead node's GPUs as free, and jobs are not blamed for the outage. It changes no key, and
//! skips unknown nodes.
//!
//! From level 6 on, a second report during an outage confirms it. Only confirmed outages enter the node's history.

use crate::command::context::DONE;
use crate::command::{Rejection, Reply};
use crate::id::NodeId;
use crate::record::{LastSign, Outage};
use crate::state::State;

pub(crate) fn apply(state: &mut State, unreachable: &[NodeId], reachable: &[NodeId]) -> Result<Reply, Rejection> {
    unreachable.iter().for_each(|node| record(state, *node, true));
    reachable.iter().for_each(|node| record(state, *node, false));
    DONE
}

fn record(state: &mut State, id: NodeId, is_unreachable: bool) {
    state.recount_capacity(id, is_unreachable);
    if state.meta.level < 4 {
        return;
    }
    let (now_ms, wall_ms, level) = (state.meta.clock_ms, state.meta.wall_ms, state.meta.level);
    state.nodes.update(&id, |node| {
        let node = &mut node.value;
        if let Some(outage) = node.current_outage().filter(|_| level >= 6 && node.history.is_silent != is_unreachable) {
            let ago_ms = if is_unreachable { now_ms.saturating_sub(outage.from_ms) } else { 0 };
            node.history.is_silent = is_unreachable;
            node.history.contact_wall_ms = wall_ms.saturating_sub_unsigned(ago_ms);
        }
        let new_outage = Outage { from_ms: now_ms, until_ms: None, epoch: node.epoch, last_sign: LastSign::None };
        match (node.last_outage.as_mut().filter(|outage| outage.until_ms.is_none()), is_unreachable) {
            (None, true) => node.last_outage = Some(new_outage),
            // It has registered since, and leaders changed too often to record its return.
            (Some(outage), true) if outage.epoch != node.epoch => *outage = new_outage,
            (Some(outage), false) => outage.until_ms = Some(now_ms),
            _ => {}
        }
    });
    state.recheck_clients_of_node(id);
}
