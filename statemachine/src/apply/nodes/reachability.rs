//! RecordReachability: the leader reports nodes that stopped or resumed sending heartbeats, so that the efficiency
//! report does not count a dead node's GPUs as free, and jobs are not blamed for the outage. It changes no key, and
//! skips unknown nodes.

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
    let now_ms = state.meta.clock_ms;
    state.nodes.update(&id, |node| {
        let node = &mut node.value;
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
