//! Checks a caller's role against the one that `proto::rpc` requires, and names a cluster's first admin.

use std::time::{Duration, Instant};

use proto::rpc::Caller;
use proto::{Failure, Rpc, error, reason};
use statemachine::auth::rbac::ROOT;
use statemachine::command::Command;
use statemachine::record::Role;
use statemachine::{Cmd, Outcome, State};
use tonic::{Code, Status};
use trust::socket_owner;

use super::authenticate::{AuthMethod, Person, PresentedCredentials, an_admin};
use crate::replica::Replica;

/// Checks the credentials against the RPC's rule. Returns the user if the rule requires one.
pub(crate) fn authorize(
    rpc: Rpc,
    credentials: &PresentedCredentials,
    state: &State,
    now_ms: u64,
) -> Result<Option<Person>, Status> {
    let needed = match rpc.rule().caller {
        // A machine's certificate has more rights than a user.
        _ if credentials.in_job && matches!(rpc, Rpc::InvitationsAccept | Rpc::InvitationsAcceptLogin) => {
            return Err(error::refusal(reason::ROLE_NEEDED, "a job cannot add a machine to the cluster"));
        }
        Caller::Anyone => return Ok(None),
        // `api::jobs::checkpoints` decides, since it depends on the attempt.
        Caller::Attempt => return Ok(credentials.authenticate(state, now_ms).ok()),
        // `api::nodes::relay` checks the permit, as an agent does.
        _ if rpc.takes_permit() => return Ok(None),
        Caller::Machine | Caller::Invited | Caller::Replica => {
            let is_agent = credentials.machine == Some(trust::Role::Agent) && rpc.rule().caller == Caller::Machine;
            let is_admitted = is_agent || credentials.machine == Some(trust::Role::Replica);
            return if is_admitted { Ok(None) } else { join_token(credentials).map(|()| None) };
        }
        Caller::Viewer => Role::Viewer,
        Caller::User | Caller::Owner => Role::User,
        Caller::Operator => Role::Operator,
        Caller::Admin => Role::Admin,
    };
    // During key rotation a peer may have a different join token, so its certificate is enough.
    let is_replica = credentials.machine == Some(trust::Role::Replica);
    if credentials.join_token == Some(false) && !is_replica && rpc.rule().proof == proto::rpc::Proof::Token {
        join_token(credentials)?;
    }
    let person = credentials.authenticate(state, now_ms)?;
    if matches!(person.by, AuthMethod::Guest(..)) && needed > Role::Viewer && !is_open_to_guests(rpc) {
        return Err(error::refusal(reason::NOT_OWNER, format!("you are {person}: a guest can control only itself")));
    }
    if person.role >= needed {
        return Ok(Some(person));
    }
    let is = if person.role == Role::None { "without a role here".to_owned() } else { with_article(person.role) };
    let hint = if state.role_of(&person.name) >= needed {
        person.full_role_hint().to_owned()
    } else {
        format!("and {} can make you one", an_admin(state))
    };
    Err(error::refusal(
        reason::ROLE_NEEDED,
        format!("you are {person}, {is}; this requires {}, {hint}", with_article(needed)),
    ))
}

/// Locks and keys, and the RPCs that act on one existing job, whose handlers check [`Person::covers`].
fn is_open_to_guests(rpc: Rpc) -> bool {
    let is_in = |service: &str| rpc.path().starts_with(service);
    match rpc.rule().caller {
        Caller::User => rpc == Rpc::JobsPermitSteps || is_in("/ares.v1.Locks/") || is_in("/etcdserverpb."),
        Caller::Owner => is_in("/ares.v1.Jobs/"),
        _ => false,
    }
}

fn join_token(credentials: &PresentedCredentials) -> Result<(), Status> {
    let what = match credentials.join_token {
        Some(true) if credentials.in_job => "a job cannot use the join token",
        Some(true) => return Ok(()),
        Some(false) => "the join token is not this cluster's",
        None => "no join token was sent",
    };
    Err(error::refusal(reason::JOIN_TOKEN_REFUSED, what))
}

impl Person {
    /// Explains how a user whose credential limits their role can get the full role.
    fn full_role_hint(&self) -> &'static str {
        if self.in_job {
            "which you are outside of your jobs"
        } else if matches!(self.by, AuthMethod::Login(..)) {
            "which you are with a token from ares login"
        } else if matches!(self.by, AuthMethod::Browser(..)) {
            "which you are if you sign in with another token"
        } else {
            "which you are without this token"
        }
    }
}

/// Adds the authentication method to a permission error from the state machine, which knows only the user's name.
pub(crate) fn explain_rejection(refusal: Status, person: Option<&Person>) -> Status {
    let Some(person) = person.filter(|_| refusal.code() == Code::PermissionDenied) else { return refusal };
    let failure = Failure::from(refusal.clone());
    match reason::find(&failure.reason) {
        Some(reason) => error::refusal(*reason, format!("{}; you are {person}", failure.message)),
        None => refusal,
    }
}

/// Formats a role as `a user` or `an operator`.
fn with_article(role: Role) -> String {
    let article = if role >= Role::Operator { "an" } else { "a" };
    format!("{article} {}", role.name())
}

/// Appoints the first admin if the founding replica crashed before doing so, or if the cluster was founded open. Until
/// then root is the only admin.
pub(crate) async fn name_missing_founder(replica: Replica) {
    // Wait for leadership, since only a leader is sure to have applied every committed entry.
    if !replica.is_secure() || replica.leadership().wait_for(Option::is_some).await.is_err() {
        return;
    }
    if replica.with_state(|state| state.people.is_empty()) {
        replica.name_founder().await;
    }
}

impl Replica {
    /// Makes the account that founds a secure cluster its first admin.
    pub(crate) async fn name_founder(&self) {
        if !self.is_secure() {
            return;
        }
        const FIRST_ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
        let name = socket_owner::current_account().unwrap_or_else(|| ROOT.to_owned());
        let body = Command::SetPerson { name: name.clone(), role: Role::Admin };
        let began = Instant::now();
        loop {
            let named = self.propose(Cmd { request: None, actor: ROOT.to_owned(), body: body.clone() }).await;
            match named {
                Ok((Outcome::Done(_), _)) => return,
                // On a busy machine a vote or a write can take seconds.
                Err(_) if began.elapsed() < FIRST_ADMIN_TIMEOUT => tokio::time::sleep(Duration::from_millis(100)).await,
                refused => {
                    tracing::warn!(
                        ?refused,
                        "{name} is not an admin yet: as root, run ares people set {name} admin on this host"
                    );
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::client::PROVEN;
    use statemachine::auth::rbac::CreateToken;
    use statemachine::settings::Settings;
    use statemachine::{Entry, LEVEL};
    use tonic::codegen::http::HeaderMap;
    use trust::{AccessToken, Account, PeerInfo, Via};

    use super::*;
    use crate::auth::authenticate::forwarded_identity;

    const HOUR_MS: u64 = 3_600_000;

    /// A cluster founded by root, with an operator and a viewer token for alice.
    fn state(token: &AccessToken) -> State {
        let mut state = State::new([7; 16], Settings::default());
        let set = |name: &str, role| Command::SetPerson { name: name.into(), role };
        let create = Command::CreateToken(CreateToken {
            name: "grafana".into(),
            user: "alice".into(),
            secret: trust::hash(token.secret().as_bytes()),
            role: Role::Viewer,
            lasts_ms: HOUR_MS,
        });
        let bodies = [
            set("root", Role::Admin),
            set("ares", Role::Admin),
            set("oscar", Role::Operator),
            set("mallory", Role::None),
            create,
        ];
        let cmds = bodies.map(|body| Cmd { request: None, actor: "root".into(), body }).into();
        let entry = Entry { level: LEVEL, clock_ms: 1, wall_ms: 1_700_000_000_000, salt: 9, cmds };
        let outcomes = state.apply(&entry).expect("a known level");
        assert!(outcomes.iter().all(|outcome| matches!(outcome, Outcome::Done(_))), "{outcomes:?}");
        state
    }

    fn account(name: &str) -> PresentedCredentials {
        let account = Account { name: name.into(), is_system: name == "www-data" };
        PresentedCredentials { account: Some(account), ..PresentedCredentials::default() }
    }

    #[test]
    fn each_caller_is_authorized_according_to_its_role() {
        let token = AccessToken::new("0".repeat(32).parse().expect("a fingerprint"), "1".repeat(32));
        let state = state(&token);
        let by_token = || PresentedCredentials { token: Some(token.expose().into()), ..account("root") };
        let stranger = || PresentedCredentials {
            token: Some(token.expose().replace('1', "2").into()),
            ..PresentedCredentials::default()
        };
        let machine = |role| PresentedCredentials { machine: Some(role), ..account("root") };
        let secret = |is_right| PresentedCredentials { join_token: Some(is_right), ..PresentedCredentials::default() };
        let (login, role, join) = ("LOGIN_NEEDED", "ROLE_NEEDED", "JOIN_TOKEN_REFUSED");
        let calls = [
            Rpc::ClusterStatus,
            Rpc::JobsGetJob,
            Rpc::JobsSubmitJob,
            Rpc::ClusterSetNodeAdmin,
            Rpc::AuditSaveSnapshot,
            Rpc::AgentsRegister,
        ];
        for (credentials, refused) in [
            (PresentedCredentials::default(), ["", login, login, login, login, join]),
            (account("www-data"), ["", login, login, login, login, join]),
            (account("mallory"), ["", role, role, role, role, join]),
            (account("alice"), ["", "", "", role, role, join]),
            (account("oscar"), ["", "", "", "", role, join]),
            (account("root"), ["", "", "", "", "", join]),
            (by_token(), ["", "", role, role, role, join]),
            (stranger(), ["", login, login, login, login, join]),
            (machine(trust::Role::Agent), ["", login, login, login, login, ""]),
            (machine(trust::Role::Replica), ["", "", "", "", "", ""]),
            (secret(true), ["", "", "", "", "", ""]),
            (PresentedCredentials { join_token: Some(true), ..stranger() }, ["", "", "", "", "", ""]),
            (PresentedCredentials { in_job: true, ..account("root") }, ["", "", "", role, role, join]),
            (PresentedCredentials { in_job: true, ..by_token() }, ["", "", role, role, role, join]),
            (PresentedCredentials { in_job: true, ..secret(true) }, ["", "", "", role, role, join]),
            (secret(false), ["", login, login, login, join, join]),
        ] {
            let judged =
                calls.map(|rpc| authorize(rpc, &credentials, &state, 2).map_err(|no| Failure::from(no).reason));
            assert_eq!(judged.map(|judged| judged.err().unwrap_or_default()), refused, "{credentials:?}");
        }
        let late = authorize(Rpc::JobsGetJob, &by_token(), &state, 3 * HOUR_MS).expect_err("it ended");
        assert!(late.message().contains("\"grafana\" expired"), "{late}");
        let rejection = |rpc| authorize(rpc, &by_token(), &state, 2).expect_err("a viewer's").message().to_owned();
        let alice = "you are alice (by the token \"grafana\"), a viewer; this requires";
        assert_eq!(
            rejection(Rpc::ClusterSetNodeAdmin),
            format!("{alice} an operator, and root on a replica's machine can make you one")
        );
        assert_eq!(rejection(Rpc::JobsSubmitJob), format!("{alice} a user, which you are without this token"));
    }

    #[test]
    fn an_unconfirmed_restore_admits_only_those_who_have_the_key() {
        let token = AccessToken::new("0".repeat(32).parse().expect("a fingerprint"), "1".repeat(32));
        let mut state = state(&token);
        let mut run = |bodies: Vec<Command>| {
            let cmds = bodies.into_iter().map(|body| Cmd { request: None, actor: "root".into(), body }).collect();
            let entry = Entry { level: LEVEL, clock_ms: 1, wall_ms: 1_700_000_000_000, salt: 9, cmds };
            state.apply(&entry).expect("a known level");
            let holder = trust::Holder::Account { name: "alice".into(), ends_unix_ms: 1_700_000_060_000 };
            let pass = Some(Ok(trust::Pass { key: [5; 32], holder }));
            [
                account("root"),
                PresentedCredentials { join_token: Some(true), ..PresentedCredentials::default() },
                account("oscar"),
                PresentedCredentials::of_token(&token.expose()),
                PresentedCredentials { pass, ..PresentedCredentials::default() },
            ]
            .map(|credentials| authorize(Rpc::JobsGetJob, &credentials, &state, 2))
            .map(|judged| judged.err().map(|status| Failure::from(status).reason).unwrap_or_default())
        };
        let login_node = CreateToken {
            name: "login1".into(),
            user: "*".into(),
            secret: [5; 32],
            role: Role::User,
            lasts_ms: HOUR_MS,
        };
        assert_eq!(run(vec![Command::CreateToken(login_node)]), [""; 5]);
        let held = reason::RESTORE_UNCONFIRMED.name;
        let restore = vec![Command::Restore { generation: 1, within_ms: 0 }, Command::HoldRestore];
        assert_eq!(run(restore), ["", "", held, held, held]);
        assert_eq!(run(vec![Command::ConfirmRestore]), [""; 5]);
    }

    #[test]
    fn a_forwarded_caller_identity_is_trusted_only_from_replicas() {
        let peer = |via, account| PeerInfo { from: None, via, key: None, account, in_job: false };
        let alice = Some(Account { name: "alice".into(), is_system: false });
        let ares = Some(Account { name: "ares-müller".into(), is_system: true });
        let replica = peer(Via::Tls(Some(trust::Role::Replica)), None);
        for (client, machine, account) in [
            (PeerInfo { in_job: true, ..peer(Via::Plain, alice.clone()) }, None, alice.clone()),
            (PeerInfo { in_job: true, ..peer(Via::Plain, None) }, None, None),
            (peer(Via::Plain, alice.clone()), None, alice),
            (peer(Via::Tls(None), ares.clone()), None, ares),
            (
                PeerInfo { key: Some([7; 32]), ..peer(Via::Tls(Some(trust::Role::Agent)), None) },
                Some(trust::Role::Agent),
                None,
            ),
            (peer(Via::Tls(None), None), None, None),
        ] {
            let headers: HeaderMap =
                [(PROVEN.parse().expect("a name"), forwarded_identity(Some(&client)))].into_iter().collect();
            let credentials = PresentedCredentials::from_request(Some(&replica), &headers);
            assert_eq!(
                (credentials.machine, credentials.key, &credentials.account, credentials.in_job),
                (machine, client.key, &account, client.in_job),
                "{client:?}"
            );
            // The header is trusted only from replicas.
            let credentials = PresentedCredentials::from_request(Some(&peer(Via::Tls(None), None)), &headers);
            assert_eq!((credentials.machine, credentials.account), (None, None), "{client:?}");
        }
    }
}
