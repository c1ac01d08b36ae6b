//! RecordReachability: the leader reports nodes that stopped or resumed sending heartbeats, so that the efficiency
//! report does not count a dead node's GPUs as free. It changes no key, and skips unknown nodes.

use crate::command::context::DONE;
use crate::command::{Rejection, Reply};
use crate::id::NodeId;
use crate::state::State;

pub(crate) fn apply(state: &mut State, unreachable: &[NodeId], reachable: &[NodeId]) -> Result<Reply, Rejection> {
    unreachable.iter().for_each(|node| state.recount_capacity(*node, true));
    reachable.iter().for_each(|node| state.recount_capacity(*node, false));
    DONE
}
