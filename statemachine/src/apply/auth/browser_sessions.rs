//! SignIn and SignOut: the dashboard's sessions. Each is stored in the access token that began it, so it has that token's
//! role and ends with it. Both commands may be repeated.
//!
//! SignIn refuses NOT_FOUND.

use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::state::State;

/// A browser that is closed never signs out, so one more session ends the oldest.
const MAX_SESSIONS_PER_TOKEN: usize = 32;

pub(crate) fn sign_in(state: &mut State, token: &[u8; 32], session: [u8; 32]) -> Result<Reply, Rejection> {
    let Some(name) = state.index.access.get(token).cloned() else {
        return Err(Rejection::new(Code::NotFound, "the token was revoked"));
    };
    state.access.update(&name, |token| {
        token.sessions.retain(|known| *known != session);
        if token.sessions.len() >= MAX_SESSIONS_PER_TOKEN {
            token.sessions.remove(0);
        }
        token.sessions.push(session);
    });
    DONE
}

pub(crate) fn sign_out(state: &mut State, token: &[u8; 32], session: [u8; 32]) -> Result<Reply, Rejection> {
    if let Some(name) = state.index.access.get(token).cloned() {
        state.access.update(&name, |token| token.sessions.retain(|known| *known != session));
    }
    DONE
}

pub(crate) fn sign_out_all(state: &mut State) {
    for (name, _) in state.access.clone().iter().filter(|(_, token)| !token.sessions.is_empty()) {
        state.access.update(name, |token| token.sessions.clear());
    }
}
