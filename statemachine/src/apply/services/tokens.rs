//! CreateServiceToken and RevokeServiceToken. Refuses NOT_FOUND, NOT_OWNER, INVALID_SPEC, CONFLICT, LIMIT.

use super::{managed, owned};
use crate::apply::auth::roles_and_tokens::check_name;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::record::{Role, ServiceToken};
use crate::state::State;
use crate::text::clip;

const MAX_TOKENS: usize = 32;

/// Also deletes the service's expired tokens.
pub(crate) fn create(
    state: &mut State,
    actor: &str,
    service: String,
    name: String,
    secret: [u8; 32],
    lasts_ms: u64,
) -> Result<Reply, Rejection> {
    let mut tokens = owned(state, &service, actor)?.tokens.clone();
    check_name("name", &name, false)?;
    tokens.retain(|_, token| token.ends_ms > state.meta.clock_ms);
    if tokens.contains_key(&name) {
        let detail = format!("service {service} has a token named {name:?}: revoke it, or choose another --name");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    if tokens.len() >= MAX_TOKENS {
        return Err(Rejection::new(Code::Limit, format!("service {service} has {MAX_TOKENS} tokens, the limit")));
    }
    tokens.insert(name, ServiceToken { secret, ends_ms: state.meta.clock_ms.saturating_add(lasts_ms) });
    state.services.update(&service, |service| service.tokens = tokens);
    DONE
}

pub(crate) fn revoke(state: &mut State, actor: &str, service: String, name: &str) -> Result<Reply, Rejection> {
    if !managed(state, &service, actor, Role::Admin)?.tokens.contains_key(name) {
        return Err(Rejection::new(Code::NotFound, format!("service {service} has no token {:?}", clip(name))));
    }
    state.services.update(&service, |service| service.tokens.remove(name));
    DONE
}
