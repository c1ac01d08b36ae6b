//! OpenSession and EndSession: a client holds its locks as long as its session lives. The leader handles keep-alives
//! outside the log.
//!
//! Refuse INVALID_SPEC, LIMIT; SESSION_UNKNOWN. When a session ends, its locks go to the next waiters, and its keys go.

use super::lock;
use crate::command::context::{Ctx, DONE, unknown_session};
use crate::command::{Code, Rejection, Reply};
use crate::id::SessionId;
use crate::record::{Session, StoredReply};
use crate::state::State;

const MIN_TTL_MS: u64 = 1_000;

pub(crate) fn open(state: &mut State, owner: &str, ttl_ms: u64) -> Result<Reply, Rejection> {
    let settings = &state.meta.settings;
    let (least, most) = (MIN_TTL_MS, settings.lease_ttl_max_ms);
    if !(least..=most).contains(&ttl_ms) {
        return Err(Rejection::new(Code::InvalidSpec, format!("ttl_ms is {ttl_ms}, must be {least} to {most}")));
    }
    if owner.len() > settings.name_bytes as usize {
        let detail = format!("owner has {} bytes, the limit is {}", owner.len(), settings.name_bytes);
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    if state.sessions.len() >= settings.sessions as usize {
        let detail = format!("{} sessions are open, the limit is {}", state.sessions.len(), settings.sessions);
        return Err(Rejection::new(Code::Limit, detail));
    }
    let id = SessionId(state.meta.next_session);
    state.meta.next_session = id.0.saturating_add(1);
    let opened_clock_ms = state.meta.clock_ms;
    state.sessions.insert(id, Session { owner: owner.into(), ttl_ms, opened_clock_ms, locks: Vec::new() });
    Ok(Reply::Stored(StoredReply::Session(id)))
}

pub(crate) fn end(state: &mut State, ctx: &mut Ctx<'_>, id: SessionId) -> Result<Reply, Rejection> {
    let Some(session) = state.sessions.remove(&id) else {
        return Err(unknown_session(id));
    };
    for name in &session.locks {
        lock::leave(state, ctx, id, name);
    }
    for key in state.keys_of_session(id) {
        state.set_user_key(ctx, &key, None);
    }
    DONE
}
