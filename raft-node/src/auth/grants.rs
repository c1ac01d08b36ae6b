//! A grant records why a call or a permit was authorised, so that it can be checked again while its streams are open.

use bytes::Bytes;
use proto::v1::Grant;
use statemachine::auth::redaction::Reader;
use statemachine::record::Role;
use statemachine::{State, Token};

use super::authenticate::{AuthMethod, Person};

impl Person {
    /// A grant that lasts while the credential is valid and the user has at least `role`.
    pub(crate) fn grant(&self, role: Role) -> Grant {
        let (credential, attempt) = match &self.by {
            AuthMethod::Account | AuthMethod::Key => (Bytes::new(), 0),
            AuthMethod::Job(_, attempt) | AuthMethod::Guest(_, attempt) => (Bytes::new(), attempt.0),
            // Record the hash, since a new token can reuse the name of a revoked one.
            AuthMethod::Login(_, hash) | AuthMethod::Token(_, hash) => (Bytes::copy_from_slice(hash), 0),
            AuthMethod::Browser(_, token, session) => ([*token, *session].concat().into(), 0),
        };
        Grant { user: self.name.clone(), role: role.name().to_owned(), credential, attempt, tenant: String::new() }
    }
}

pub(crate) fn is_revoked(grant: &Grant, state: &State, now_ms: u64) -> bool {
    let has_role = Role::parse(&grant.role).is_some_and(|role| state.role_of(&grant.user) >= role);
    let has_credential = grant.credential.is_empty() || is_valid(&grant.credential, state, now_ms);
    // A restored cluster may not have adopted the attempt yet.
    let has_attempt = grant.attempt == 0 || state.leases.contains(&Token(grant.attempt)) || state.wants_history();
    let tenant = state.index.tenant_by_name.get(&grant.tenant);
    let reader = Reader { name: &grant.user, role: Role::User };
    let reads_tenant =
        grant.tenant.is_empty() || tenant.is_some_and(|id| state.read_right(reader, *id, None).is_some());
    !(has_role && has_credential && has_attempt && reads_tenant)
}

/// `credential`: the hash of a token, followed by that of a session if the user is signed in with one.
fn is_valid(credential: &[u8], state: &State, now_ms: u64) -> bool {
    let Some((hash, session)) = credential.split_first_chunk() else { return false };
    let Some((_, token)) = state.token_of(hash) else { return false };
    token.ends_ms > now_ms && (session.is_empty() || token.sessions.iter().any(|known| known == session))
}

#[cfg(test)]
mod tests {
    use statemachine::auth::rbac::CreateToken;
    use statemachine::settings::Settings;
    use statemachine::{Cmd, Command, Entry, JobId, LEVEL};

    use super::*;

    #[test]
    fn a_grant_is_revoked_when_any_of_its_conditions_fails() {
        let mut state = State::new([7; 16], Settings::default());
        let token =
            CreateToken { name: "t".into(), user: "alice".into(), secret: [1; 32], role: Role::User, lasts_ms: 100 };
        let bodies = [
            Command::SetPerson { name: "alice".into(), role: Role::User },
            Command::CreateToken(token),
            Command::SignIn { token: [1; 32], session: [3; 32] },
        ];
        let cmds = bodies.map(|body| Cmd { request: None, actor: "root".into(), body }).into();
        state.apply(&Entry { level: LEVEL, clock_ms: 1, wall_ms: 1, salt: 9, cmds }).expect("a known level");
        let grant = |by, role| Person { name: "alice".into(), role, by, in_job: false }.grant(role);
        let by_token = |hash| grant(AuthMethod::Token("t".into(), [hash; 32]), Role::User);
        let by_session = |hash| grant(AuthMethod::Browser("t".into(), [1; 32], [hash; 32]), Role::User);
        for (grant, now_ms, expected) in [
            (by_session(3), 2, false),
            (by_session(3), 200, true),
            (by_session(4), 2, true),
            (grant(AuthMethod::Account, Role::User), 2, false),
            (grant(AuthMethod::Account, Role::Operator), 2, true),
            (grant(AuthMethod::Job(JobId(1), Token(1)), Role::User), 2, true),
            (by_token(1), 2, false),
            (by_token(1), 200, true),
            (by_token(2), 2, true),
            (Grant { tenant: "lab".into(), ..by_token(1) }, 2, true),
        ] {
            assert_eq!(is_revoked(&grant, &state, now_ms), expected, "{grant:?} at {now_ms}");
        }
    }
}
