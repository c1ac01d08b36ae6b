//! Authenticates the users of a secure cluster by access token, pass or local account, and checks their roles.
//! `proto::rpc` lists the role that each call requires.

use std::time::{Duration, Instant};

use proto::client::PROVEN;
use proto::rpc::Caller;
use proto::{Failure, Rpc, Secret, error, reason};
use scheduling::explain::reason::span;
use statemachine::auth::rbac::{ACCOUNTS, ROOT};
use statemachine::auth::redaction::Reader;
use statemachine::command::Command;
use statemachine::record::Role;
use statemachine::{Cmd, JobId, MachineKey, Outcome, State, Token};
use tonic::codegen::http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use tonic::{Code, Status};
use trust::{ACCOUNT_PASS_TTL_MS, AccessToken, Account, Holder, Pass, PeerInfo, Via, socket_owner};

use crate::replica::Replica;

/// The person behind a call: the services find it in the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    pub name: String,
    /// The lower one of the person's and the token's.
    pub role: Role,
    pub by: AuthMethod,
}

impl Person {
    /// Whether the proof still holds, and the person still has a role.
    pub(crate) fn is_known(&self, state: &State, now_ms: u64) -> bool {
        let holds = match &self.by {
            AuthMethod::Account | AuthMethod::Key => true,
            AuthMethod::Job(_, attempt) => state.leases.contains(attempt),
            // By the secret, since a new token can take the name of a revoked one.
            AuthMethod::Login(_, secret) | AuthMethod::Token(_, secret) => {
                state.token_of(secret).is_some_and(|(_, token)| token.ends_ms > now_ms)
            }
        };
        holds && state.role_of(&self.name) > Role::None
    }

    pub(crate) fn reader(&self) -> Reader<'_> {
        Reader { name: &self.name, role: self.role }
    }
}

/// How the cluster knows a person.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    Account,
    /// An access token: its name, and the hash of its secret.
    Token(String, [u8; 32]),
    /// The pass of a job, for the attempt with this fencing token.
    Job(JobId, Token),
    /// The account on a machine where people log in, by the machine's name among the tokens and its key.
    Login(String, [u8; 32]),
    /// The join token, or a replica's certificate: both come with the CA's key.
    Key,
}

impl std::fmt::Display for Person {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.by {
            AuthMethod::Account => write!(f, "{} (by the account on a replica's machine)", self.name),
            AuthMethod::Token(token, _) => write!(f, "{} (by the token {token:?})", self.name),
            AuthMethod::Job(job, _) => write!(f, "{} (by the pass of job {job})", self.name),
            AuthMethod::Login(machine, _) => write!(f, "{} (by the account on {machine})", self.name),
            AuthMethod::Key => write!(f, "{} (by the cluster's join token or key)", self.name),
        }
    }
}

impl AuthMethod {
    /// Where persons have all of their rights that call with fewer.
    fn more(&self) -> &'static str {
        match self {
            AuthMethod::Job(..) => "as you are outside of your jobs",
            AuthMethod::Login(..) => "as you are with a token, which ares login gets",
            AuthMethod::Account | AuthMethod::Token(..) | AuthMethod::Key => "as you are without this token",
        }
    }
}

/// A refusal of the state machine, which knows the caller's name alone. If a right was missing, it also tells how the
/// name was proven.
pub(crate) fn explain_rejection(refusal: Status, person: Option<&Person>) -> Status {
    let Some(person) = person.filter(|_| refusal.code() == Code::PermissionDenied) else { return refusal };
    let failure = Failure::from(refusal.clone());
    match reason::find(&failure.reason) {
        Some(reason) => error::refusal(*reason, format!("{}; you are {person}", failure.message)),
        None => refusal,
    }
}

/// An admin whom people can ask.
fn an_admin(state: &State) -> &str {
    Some(state.an_admin()).filter(|name| *name != ROOT).unwrap_or("root on a replica's machine")
}

/// `a user`, `an operator`.
fn one(role: Role) -> String {
    let article = if role >= Role::Operator { "an" } else { "a" };
    format!("{article} {}", role.name())
}

/// What a call shows for its caller.
#[derive(Debug, Default)]
pub(crate) struct PresentedCredentials {
    pub(crate) machine: Option<trust::Role>,
    /// By what the cluster knows this machine.
    pub(crate) key: Option<[u8; 32]>,
    pub(crate) account: Option<Account>,
    /// The text behind `Bearer`.
    pub(crate) token: Option<Secret>,
    /// The same if it is a pass, or why it is none.
    pub(crate) pass: Option<Result<Pass, &'static str>>,
    /// The cluster's own join token, or another text in its place.
    pub(crate) join_token: Option<bool>,
}

impl PresentedCredentials {
    /// Without the join token. A replica that passes on a call says what its client showed.
    pub(crate) fn from_request(met: Option<&PeerInfo>, headers: &HeaderMap) -> Self {
        let machine = machine(met);
        let (machine, key, account) = match headers.get(PROVEN).filter(|_| machine == Some(trust::Role::Replica)) {
            Some(passed_on) => read(passed_on),
            None => (machine, met.and_then(|met| met.key), met.and_then(|met| met.account.clone())),
        };
        let token = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = token.and_then(|value| value.split_once(' ')).filter(|(way, _)| way.eq_ignore_ascii_case("bearer"));
        let shown = token.map(|(_, token)| Self::of_token(token.trim())).unwrap_or_default();
        Self { machine, key, account, ..shown }
    }

    /// Nothing but a token.
    pub(crate) fn of_token(token: &str) -> Self {
        // Here, and not while the state waits: it takes a tenth of a millisecond.
        Self { token: Some(token.into()), pass: Pass::read(token), ..Self::default() }
    }

    /// The person behind the call. A token goes before the account, so that a script can do with less than its owner's
    /// rights. The join token is shown only by calls that mean it.
    pub(crate) fn authenticate(&self, state: &State, now_ms: u64) -> Result<Person, Status> {
        if self.join_token == Some(true) || self.machine == Some(trust::Role::Replica) {
            return Ok(Person { name: ROOT.to_owned(), role: Role::Admin, by: AuthMethod::Key });
        }
        let login = |what: String| error::refusal(reason::LOGIN_NEEDED, what);
        if let Some(pass) = &self.pass {
            let person =
                pass.as_ref().map_err(|why| (*why).to_owned()).and_then(|pass| authenticate_pass(pass, state, now_ms));
            return person.map_err(login);
        }
        if let Some(text) = &self.token {
            let token: AccessToken = text.expose().parse().map_err(login)?;
            let found = state.token_of(&trust::hash(token.secret().as_bytes()));
            let (name, known) =
                found.ok_or_else(|| login("the token was revoked, or is another cluster's".to_owned()))?;
            if known.ends_ms <= now_ms {
                let (ago, user) = (span(now_ms - known.ends_ms), &known.user);
                return Err(login(format!("the token {name:?} ended {ago} ago; it stood for {user}")));
            }
            let role = known.role.min(state.role_of(&known.user));
            return Ok(Person { name: known.user.clone(), role, by: AuthMethod::Token(name.to_owned(), known.secret) });
        }
        let Some(Account { name, is_system }) = self.account.as_ref().filter(|_| self.machine.is_none()) else {
            return Err(login("the call has no token; accounts count only on a replica's machine, and not over HTTP with --public-url".to_owned()));
        };
        if *is_system && !state.people.contains(&name.to_string()) {
            let admin = an_admin(state);
            let what =
                format!("{name} is a system account, which has no role unless an admin, such as {admin}, gives it one");
            return Err(login(what));
        }
        Ok(Person { name: name.to_string(), role: state.role_of(name), by: AuthMethod::Account })
    }
}

/// Names the founder if its replica was killed before it did, or if the cluster was an open one: until then root is the only
/// admin.
pub(crate) async fn name_missing_founder(replica: Replica) {
    // A leader has applied all that was ever committed.
    if !replica.is_secure() || replica.leadership().wait_for(Option::is_some).await.is_err() {
        return;
    }
    if replica.with_state(|state| state.people.is_empty()) {
        if replica.level() < 2 {
            replica.begin_at_newest_level().await;
        }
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
                        "{name} is no admin yet: as root, type ares people set {name} admin on this machine"
                    );
                    return;
                }
            }
        }
    }
}

/// The role that a machine's certificate proved.
pub(crate) fn machine(met: Option<&PeerInfo>) -> Option<trust::Role> {
    match met?.via {
        Via::Tls(role) => role,
        Via::Plain | Via::Exposed => None,
    }
}

/// What a replica says of a client whose call it passes on. Tokens pass on by themselves.
pub(crate) fn passed_on(met: Option<&PeerInfo>) -> HeaderValue {
    if let Some(machine) = machine(met) {
        let key = met.and_then(|met| met.key).map(|key| trust::hex(&key)).unwrap_or_default();
        return HeaderValue::try_from(format!("{} {key}", machine.name())).expect("plain ASCII");
    }
    let account = met.and_then(|met| met.account.as_ref());
    let said = account.and_then(|Account { name, is_system }| {
        let kind = if *is_system { SYSTEM } else { ACCOUNT };
        // Names of accounts may have letters beyond ASCII.
        HeaderValue::from_bytes(format!("{kind}{name}").as_bytes()).ok()
    });
    said.unwrap_or(HeaderValue::from_static("none"))
}

const ACCOUNT: &str = "account ";
const SYSTEM: &str = "system ";

fn read(said: &HeaderValue) -> (Option<trust::Role>, Option<[u8; 32]>, Option<Account>) {
    let said = std::str::from_utf8(said.as_bytes()).unwrap_or_default();
    let (first, rest) = said.split_once(' ').unwrap_or((said, ""));
    if let Some(machine) = trust::Role::ALL.into_iter().find(|role| first == role.name()) {
        return (Some(machine), trust::from_hex(rest).and_then(|key| key.try_into().ok()), None);
    }
    let of = |kind: &str, is_system| Some(Account { name: said.strip_prefix(kind)?.into(), is_system });
    (None, None, of(ACCOUNT, false).or_else(|| of(SYSTEM, true)))
}

/// The person behind the call, if its rule asks for one; or the refusal.
pub(crate) fn authorize(
    rpc: Rpc,
    shown: &PresentedCredentials,
    state: &State,
    now_ms: u64,
) -> Result<Option<Person>, Status> {
    let needed = match rpc.rule().caller {
        Caller::Anyone => return Ok(None),
        // `api::jobs::checkpoints` decides, since it depends on the attempt.
        Caller::Attempt => return Ok(shown.authenticate(state, now_ms).ok()),
        // The output of a job in a partner cluster takes a permit, as at an agent.
        _ if matches!(rpc, Rpc::AgentLogsReadLog | Rpc::AgentFilesFetchFiles) => return Ok(None),
        Caller::Machine | Caller::Invited | Caller::Replica => {
            let is_agent = shown.machine == Some(trust::Role::Agent) && rpc.rule().caller == Caller::Machine;
            let is_admitted = is_agent || shown.machine == Some(trust::Role::Replica);
            return if is_admitted { Ok(None) } else { join_token(shown).map(|()| None) };
        }
        Caller::Viewer => Role::Viewer,
        Caller::User | Caller::Owner => Role::User,
        Caller::Operator => Role::Operator,
        Caller::Admin => Role::Admin,
    };
    // A replica with other keys than this one has another join token, too: its certificate counts.
    let is_replica = shown.machine == Some(trust::Role::Replica);
    if shown.join_token == Some(false) && !is_replica && rpc.rule().proof.is_token(state.meta.level) {
        join_token(shown)?;
    }
    let person = shown.authenticate(state, now_ms)?;
    if person.role >= needed {
        return Ok(Some(person));
    }
    let is = if person.role == Role::None { "without a role here".to_owned() } else { one(person.role) };
    let way = match state.role_of(&person.name) >= needed {
        true => person.by.more().to_owned(),
        false => format!("and {} can make you one", an_admin(state)),
    };
    Err(error::refusal(reason::ROLE_NEEDED, format!("you are {person}, {is}; this takes {}, {way}", one(needed))))
}

fn join_token(shown: &PresentedCredentials) -> Result<(), Status> {
    let what = match shown.join_token {
        Some(true) => return Ok(()),
        Some(false) => "the join token is not this cluster's",
        None => "no join token was sent",
    };
    Err(error::refusal(reason::JOIN_TOKEN_REFUSED, what))
}

/// The person behind a pass, or why there is none.
///
/// A node signs passes for the jobs that run on it, and a login machine for its accounts. A compromised machine can act
/// for these users, but never as an operator or admin.
fn authenticate_pass(pass: &Pass, state: &State, now_ms: u64) -> Result<Person, String> {
    let (name, by) = match &pass.holder {
        Holder::Attempt(token) => {
            let found = job_of(state, MachineKey(pass.key), Token(*token));
            let (job, user) = found.ok_or("the pass is of an attempt that is over, or runs on another machine")?;
            (user, AuthMethod::Job(job, Token(*token)))
        }
        Holder::Account { name, ends_unix_ms } => {
            let found = state.token_of(&pass.key).filter(|(_, machine)| machine.user == ACCOUNTS);
            let (machine, known) =
                found.ok_or("the machine that signed the pass was shut out, or is another cluster's")?;
            let wall_ms = state.meta.wall_ms.saturating_add_unsigned(now_ms.saturating_sub(state.meta.clock_ms));
            // The clock by which it was signed may have been ahead.
            if known.ends_ms <= now_ms || !(1..=2 * ACCOUNT_PASS_TTL_MS).contains(&ends_unix_ms.saturating_sub(wall_ms))
            {
                return Err(format!("the pass of {name} on {machine} has ended"));
            }
            if name == ROOT {
                return Err(format!("root on {machine} is none of the cluster's people"));
            }
            (name.as_str(), AuthMethod::Login(machine.to_owned(), pass.key))
        }
    };
    Ok(Person { name: name.to_owned(), role: state.role_of(name).min(Role::User), by })
}

/// The job of an attempt that runs on this machine, and the job's user.
fn job_of(state: &State, machine: MachineKey, attempt: Token) -> Option<(JobId, &str)> {
    let alloc = state.allocs.get(state.index.node_by_key.get(&machine)?)?;
    let lease = state.leases.get(&attempt).filter(|_| alloc.leases.contains(&attempt))?;
    let job = lease.value.task.job;
    Some((job, state.user_name(state.jobs.get(&job)?.value.user)))
}

#[cfg(test)]
mod tests {
    use statemachine::auth::rbac::CreateToken;
    use statemachine::settings::Settings;
    use statemachine::{Entry, LEVEL};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// A cluster that root founded, with an operator and a token of alice for viewing.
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
    fn each_caller_gets_what_its_role_allows() {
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
        for (shown, refused) in [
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
            (secret(false), ["", login, login, login, join, join]),
        ] {
            let judged = calls.map(|rpc| authorize(rpc, &shown, &state, 2).map_err(|no| Failure::from(no).reason));
            assert_eq!(judged.map(|judged| judged.err().unwrap_or_default()), refused, "{shown:?}");
        }
        let late = authorize(Rpc::JobsGetJob, &by_token(), &state, 3 * HOUR_MS).expect_err("it ended");
        assert!(late.message().contains("\"grafana\" ended"), "{late}");
        let said = |rpc| authorize(rpc, &by_token(), &state, 2).expect_err("a viewer's").message().to_owned();
        let alice = "you are alice (by the token \"grafana\"), a viewer; this takes";
        assert_eq!(
            said(Rpc::ClusterSetNodeAdmin),
            format!("{alice} an operator, and root on a replica's machine can make you one")
        );
        assert_eq!(said(Rpc::JobsSubmitJob), format!("{alice} a user, as you are without this token"));
    }

    #[test]
    fn a_replica_passes_on_who_called_it() {
        let met = |via, account| PeerInfo { from: None, via, key: None, account };
        let alice = Some(Account { name: "alice".into(), is_system: false });
        let ares = Some(Account { name: "ares-müller".into(), is_system: true });
        let replica = met(Via::Tls(Some(trust::Role::Replica)), None);
        for (client, machine, account) in [
            (met(Via::Plain, alice.clone()), None, alice),
            (met(Via::Tls(None), ares.clone()), None, ares),
            (
                PeerInfo { key: Some([7; 32]), ..met(Via::Tls(Some(trust::Role::Agent)), None) },
                Some(trust::Role::Agent),
                None,
            ),
            (met(Via::Tls(None), None), None, None),
        ] {
            let headers: HeaderMap =
                [(PROVEN.parse().expect("a name"), passed_on(Some(&client)))].into_iter().collect();
            let shown = PresentedCredentials::from_request(Some(&replica), &headers);
            assert_eq!((shown.machine, shown.key, &shown.account), (machine, client.key, &account), "{client:?}");
            // Only replicas are believed.
            let shown = PresentedCredentials::from_request(Some(&met(Via::Tls(None), None)), &headers);
            assert_eq!((shown.machine, shown.account), (None, None), "{client:?}");
        }
    }
}
