//! Hands the recorded removals to the agents.
//!
//! Every agent gets every removal, in the order of their tokens, and asks for those after the last that it has. It also
//! says how far it has carried them out, which the leader keeps only in memory.

use std::ops::Bound;

use proto::{Message, v1};
use statemachine::record::Removal;
use statemachine::{JobId, State, Token};

/// A reply has no further removals once they have this size.
const MAX_REPLY_BYTES: usize = 256 << 10;

/// As a job's user sees it.
pub fn shown((token, removal): (Token, &Removal)) -> v1::FileRemoval {
    let (paths, user) = (removal.paths.clone(), removal.by.clone());
    v1::FileRemoval { token: token.0, jobs: Vec::new(), paths, user, unix_ms: removal.wall_ms }
}

/// The next removals for an agent that has received those up to `last`.
pub(super) fn after(state: &State, last: Token) -> Vec<v1::FileRemoval> {
    let range = |(first, last): &(JobId, JobId)| v1::RemovedJobs { first: first.0, last: last.0 };
    let (mut removals, mut bytes) = (Vec::new(), 0);
    for (token, removal) in state.removals.range((Bound::Excluded(last), Bound::Unbounded)) {
        if bytes >= MAX_REPLY_BYTES {
            break;
        }
        let order = v1::FileRemoval { jobs: removal.jobs.iter().map(range).collect(), ..shown((*token, removal)) };
        bytes += order.encoded_len();
        removals.push(order);
    }
    removals
}
