//! Who may call a service, according to this replica's state.

use std::time::Duration;

use proto::{error, reason};
use statemachine::State;
use tonic::Status;
use tonic::codegen::http::HeaderMap;

use crate::auth::authenticate::{Person, PresentedCredentials};
use crate::auth::{grants, restore_hold};
use crate::replica::Replica;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub enum Caller {
    /// Admitted only by an open cluster.
    Anonymous,
    User(Person),
    /// The hash of a service token.
    Token([u8; 32]),
}

/// The owner of the service when a forward began. Another user may have taken the name since.
#[derive(Clone)]
pub struct ExpectedOwner(pub String);

impl Caller {
    /// Identifies a caller by its bearer token alone: a browser or a reverse proxy would lend anyone its local account.
    pub fn identify(replica: &Replica, headers: &HeaderMap) -> Result<Self, Status> {
        let credentials = PresentedCredentials::from_request(None, headers);
        match credentials.token.as_ref().map(|token| token.expose()) {
            None => Ok(Self::Anonymous),
            Some(token) if token.starts_with(trust::SERVICE_TOKEN_PREFIX) => {
                Ok(Self::Token(trust::hash(token.as_bytes())))
            }
            Some(_) => replica.look_now(|state, now_ms| credentials.authenticate(state, now_ms)).map(Self::User),
        }
    }

    /// Returns the service's owner if the caller may call it now.
    pub fn check(&self, replica: &Replica, service: &str) -> Result<String, Status> {
        if matches!(self, Self::Anonymous) && replica.is_secure() {
            return Err(error::refusal(reason::LOGIN_NEEDED, "the request has no bearer token"));
        }
        replica.look_now(|state, now_ms| self.check_in(state, now_ms, service))
    }

    fn check_in(&self, state: &State, now_ms: u64, name: &str) -> Result<String, Status> {
        let (reason, message) = match (self, state.service(name)) {
            (Self::Token(hash), found) if !found.is_some_and(|it| state.accepts_service_token(it, hash, now_ms)) => {
                (reason::LOGIN_NEEDED, "the token has expired, was revoked, or is for another service".to_owned())
            }
            (Self::Token(_), _) if state.is_restore_unconfirmed() && state.is_secure() => {
                return Err(restore_hold::refusal("service tokens"));
            }
            (Self::User(person), _) if grants::is_revoked(&person.grant(person.role), state, now_ms) => {
                (reason::LOGIN_NEEDED, format!("the credential or role of {} has changed", person.name))
            }
            (_, None) => (reason::NOT_FOUND, format!("there is no service \"{name:.64}\"; URLs begin with /SERVICE/")),
            (Self::User(person), Some(service)) if !state.may_call(service, person.reader()) => {
                (reason::NOT_OWNER, format!("{person} may not call {name}: ask {} for a service token", service.owner))
            }
            (_, Some(service)) => return Ok(service.owner.clone()),
        };
        Err(error::refusal(reason, message))
    }
}

/// A follower may not have applied a new service, token or attempt yet.
pub async fn catch_up(replica: &Replica) {
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, replica.read_index()).await;
}
