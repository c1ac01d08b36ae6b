//! Member: a replica states the feature level of its binary. Refuses LEVEL_TOO_OLD (below the log's), LIMIT.

use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::state::State;

/// Replicas that ever stated their level; a group has a handful.
const MAX_MEMBERS: usize = 1_024;

pub(crate) fn apply(state: &mut State, replica: u64, level: u16) -> Result<Reply, Rejection> {
    if level < state.meta.level {
        let detail = format!("level is {level}, the cluster is at {}: install a newer binary", state.meta.level);
        return Err(Rejection::new(Code::LevelTooOld, detail));
    }
    if !state.meta.members.contains_key(&replica) && state.meta.members.len() >= MAX_MEMBERS {
        return Err(Rejection::new(Code::Limit, format!("{MAX_MEMBERS} replicas are known, which is the limit")));
    }
    state.meta.members.insert(replica, level);
    DONE
}
