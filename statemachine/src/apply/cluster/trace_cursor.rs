//! Traced: records the revision up to which job traces were exported, so that the next leader resumes there.
//!
//! Refuses FUTURE_REVISION. Changes no key.

use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::id::Revision;
use crate::state::State;

pub(crate) fn apply(state: &mut State, rev: Revision) -> Result<Reply, Rejection> {
    if rev > state.meta.rev {
        return Err(Rejection::new(Code::FutureRevision, format!("rev is {rev}, the newest is {}", state.meta.rev)));
    }
    state.meta.traced_rev = state.meta.traced_rev.max(rev);
    DONE
}
