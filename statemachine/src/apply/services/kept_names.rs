//! In a secure cluster, a removed service's name stays its user's, because callers may still send requests to its URL.

use crate::command::{Code, Rejection};
use crate::record::Role;
use crate::state::State;

const MAX_KEPT_NAMES_PER_USER: usize = 5_000;

/// Refuses a new service whose name is kept for another user, or whose user keeps too many.
pub(super) fn check_available(state: &State, name: &String, user: &str) -> Result<(), Rejection> {
    match state.kept_service_names.get(name) {
        Some(owner) if owner == user => Ok(()),
        Some(owner) => Err(kept_for(name, owner)),
        None => {
            let own = state.kept_service_names.iter().filter(|(_, owner)| *owner == user).count();
            if own < MAX_KEPT_NAMES_PER_USER {
                return Ok(());
            }
            let detail =
                format!("{user} has removed {own} services of different names, the limit: use one of those names");
            Err(Rejection::new(Code::Limit, detail))
        }
    }
}

pub(super) fn keep(state: &mut State, name: &str, owner: &str) {
    if state.is_closed_by_default() {
        state.kept_service_names.insert(name.to_owned(), owner.to_owned());
    }
}

/// Returns whether the name was kept, and the actor is an operator.
pub(super) fn try_to_free(state: &mut State, name: &str, actor: &str) -> bool {
    state.is_at_least(Role::Operator, actor) && state.kept_service_names.remove(&name.to_owned()).is_some()
}

fn kept_for(name: &str, owner: &str) -> Rejection {
    let detail = format!(
        "the name {name} is still {owner}'s, whose callers may use it: choose another, or have an operator free it with \
         ares service remove {name}"
    );
    Rejection::new(Code::NotOwner, detail)
}
