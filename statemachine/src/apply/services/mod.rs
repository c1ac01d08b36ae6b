//! Commands for services. A service has no key in the keyspace, so only its instances emit events.

pub(super) mod deploy;
mod kept_names;
pub(super) mod scale;
pub(super) mod tokens;

use crate::auth::redaction::Reader;
use crate::command::{Code, Rejection};
use crate::record::{Role, Service};
use crate::state::State;
use crate::text::clip;

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Service, Rejection> {
    state.service(name).ok_or_else(|| Rejection::new(Code::NotFound, format!("there is no service {:?}", clip(name))))
}

/// The service, if the actor manages it with a role of at most `role`.
pub(super) fn managed<'a>(state: &'a State, name: &str, actor: &str, role: Role) -> Result<&'a Service, Rejection> {
    let service = find(state, name)?;
    if state.manages_service(service, Reader { name: actor, role }) { Ok(service) } else { owned(state, name, actor) }
}

fn owned<'a>(state: &'a State, name: &str, actor: &str) -> Result<&'a Service, Rejection> {
    let service = find(state, name)?;
    if service.owner != actor {
        return Err(Rejection::new(Code::NotOwner, format!("service {name} is {}'s, not {actor}'s", service.owner)));
    }
    Ok(service)
}
