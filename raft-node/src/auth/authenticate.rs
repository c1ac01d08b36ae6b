//! Checks access tokens, passes and local accounts, to find out who is calling a secure cluster.

use std::time::Duration;

use proto::client::PROVEN;
use proto::{Secret, error, reason};
use scheduling::explain::reason::span;
use statemachine::auth::rbac::{ACCOUNTS, ROOT};
use statemachine::auth::redaction::Reader;
use statemachine::record::Role;
use statemachine::{JobId, MachineKey, State, Token};
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use trust::{ACCOUNT_PASS_TTL_MS, AccessToken, Account, BrowserSession, Holder, Pass, PeerInfo, Via};

/// The authenticated user. Services read it from the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    pub name: String,
    /// The effective role: the lower of the user's role and the credential's.
    pub role: Role,
    pub by: AuthMethod,
    /// The call comes from a job: it has the job's pass, or the job runs on the replica's host.
    pub in_job: bool,
}

impl Person {
    pub(crate) fn reader(&self) -> Reader<'_> {
        match self.by {
            // No job or service belongs to this name.
            AuthMethod::Guest(..) => Reader { name: ACCOUNTS, role: self.role.min(Role::Viewer) },
            _ => Reader { name: &self.name, role: self.role },
        }
    }

    /// Like [`Self::reader`], but a guest sees its own job.
    pub(crate) fn reader_of(&self, job: JobId) -> Reader<'_> {
        if self.covers(job) { Reader { name: &self.name, role: self.role } } else { self.reader() }
    }

    /// Whether the credential carries the user's rights over this job.
    pub(crate) fn covers(&self, job: JobId) -> bool {
        !matches!(self.by, AuthMethod::Guest(own, _) if own != job)
    }
}

/// How a user was authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    Account,
    /// An access token: its name, and the hash of its secret.
    Token(String, [u8; 32]),
    /// A dashboard session: the name and hash of its access token, and the hash of its own secret.
    Browser(String, [u8; 32], [u8; 32]),
    /// The pass of a job, for the attempt with this fencing token.
    Job(JobId, Token),
    /// The pass of a partner's job. It covers only that job, since the partner's users share one account.
    Guest(JobId, Token),
    /// An account on a login node: the node's name in the token table, and the hash of its key.
    Login(String, [u8; 32]),
    /// The join token or a replica's certificate. Either gives access to the CA key.
    Key,
}

impl std::fmt::Display for Person {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.by {
            AuthMethod::Account => write!(f, "{} (by the account on a replica's machine)", self.name),
            AuthMethod::Token(token, _) => write!(f, "{} (by the token {token:?})", self.name),
            AuthMethod::Browser(token, ..) => write!(f, "{} (signed in with the token {token:?})", self.name),
            AuthMethod::Job(job, _) => write!(f, "{} (by the pass of job {job})", self.name),
            AuthMethod::Guest(job, _) => write!(f, "the guest job {job}"),
            AuthMethod::Login(machine, _) => write!(f, "{} (by the account on {machine})", self.name),
            AuthMethod::Key => write!(f, "{} (by the cluster's join token or key)", self.name),
        }
    }
}

/// Names an admin to contact, for error messages.
pub(super) fn an_admin(state: &State) -> &str {
    Some(state.an_admin()).filter(|name| *name != ROOT).unwrap_or("root on a replica's machine")
}

/// The credentials that came with a request.
#[derive(Debug, Default)]
pub(crate) struct PresentedCredentials {
    pub(crate) machine: Option<trust::Role>,
    /// The hash that identifies the machine whose certificate was presented.
    pub(crate) key: Option<[u8; 32]>,
    pub(crate) account: Option<Account>,
    /// The bearer token in the `Authorization` header.
    pub(crate) token: Option<Secret>,
    /// The result of verifying `token`, if it has the form of a pass.
    pub(crate) pass: Option<Result<Pass, &'static str>>,
    /// Whether the presented join token is correct; `None` if none was sent.
    pub(crate) join_token: Option<bool>,
    /// Whether a job on the replica's host opened the connection.
    pub(crate) in_job: bool,
}

impl PresentedCredentials {
    /// Extracts all credentials except the join token. For a request that a replica forwarded, they are those of the
    /// original client.
    pub(crate) fn from_request(peer: Option<&PeerInfo>, headers: &HeaderMap) -> Self {
        let machine = machine(peer);
        let connection = match headers.get(PROVEN) {
            Some(header) if machine == Some(trust::Role::Replica) => parse_forwarded_identity(header),
            _ => Self {
                machine,
                key: peer.and_then(|peer| peer.key),
                account: peer.and_then(|peer| peer.account.clone()),
                in_job: peer.is_some_and(|peer| peer.in_job),
                ..Self::default()
            },
        };
        let token = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = token.and_then(|value| value.split_once(' ')).filter(|(way, _)| way.eq_ignore_ascii_case("bearer"));
        let bearer = token.map(|(_, token)| Self::of_token(token.trim())).unwrap_or_default();
        Self { token: bearer.token, pass: bearer.pass, ..connection }
    }

    /// Credentials that consist only of a bearer token.
    pub(crate) fn of_token(token: &str) -> Self {
        // Verifying a pass takes 0.1 ms, so do it before the state is locked.
        Self { token: Some(token.into()), pass: Pass::read(token), ..Self::default() }
    }

    /// The user, unless a restore keeps them out. A job has at most the user role, whichever credential it presents.
    pub(crate) fn authenticate(&self, state: &State, now_ms: u64) -> Result<Person, Status> {
        let person = self.identify_user(state, now_ms)?;
        super::restore_hold::check_admitted(&person, state)?;
        if self.in_job {
            return Ok(Person { role: person.role.min(Role::User), in_job: true, ..person });
        }
        Ok(person)
    }

    /// A token takes precedence over the local account, so that a script can run with fewer rights
    /// than its owner. The join token overrides both: clients send it only with requests that need it.
    fn identify_user(&self, state: &State, now_ms: u64) -> Result<Person, Status> {
        if self.join_token == Some(true) || self.machine == Some(trust::Role::Replica) {
            return Ok(Person { name: ROOT.to_owned(), role: Role::Admin, by: AuthMethod::Key, in_job: false });
        }
        let login = |what: String| error::refusal(reason::LOGIN_NEEDED, what);
        if let Some(pass) = &self.pass {
            if let Ok(Pass { holder: Holder::Attempt(token), .. }) = pass
                && state.awaits_adoption(Token(*token))
            {
                return Err(adoption_pending());
            }
            let person =
                pass.as_ref().map_err(|why| (*why).to_owned()).and_then(|pass| authenticate_pass(pass, state, now_ms));
            return person.map_err(login);
        }
        if let Some(text) = &self.token {
            return authenticate_token(text.expose(), state, now_ms).map_err(login);
        }
        let Some(Account { name, is_system }) = self.account.as_ref().filter(|_| self.machine.is_none()) else {
            return Err(login(
                "the request has no token; local accounts are accepted only on a replica's host, and not \
                 through a proxy or over HTTP with --public-url"
                    .to_owned(),
            ));
        };
        if *is_system && !state.people.contains(&name.to_string()) {
            let admin = an_admin(state);
            let what =
                format!("{name} is a system account, which has no role unless an admin, such as {admin}, gives it one");
            return Err(login(what));
        }
        Ok(Person { name: name.to_string(), role: state.role_of(name), by: AuthMethod::Account, in_job: false })
    }
}

/// The role that a machine's certificate proved.
pub(crate) fn machine(peer: Option<&PeerInfo>) -> Option<trust::Role> {
    match peer?.via {
        Via::Tls(role) => role,
        Via::Plain | Via::Exposed => None,
    }
}

/// Encodes what a client's connection proved as a header for a forwarded request. Tokens have their own headers.
pub(crate) fn forwarded_identity(peer: Option<&PeerInfo>) -> HeaderValue {
    let job = if peer.is_some_and(|peer| peer.in_job) { JOB } else { "" };
    if let Some(machine) = machine(peer) {
        let key = peer.and_then(|peer| peer.key).map(hex::encode).unwrap_or_default();
        return HeaderValue::try_from(format!("{job}{} {key}", machine.name())).expect("plain ASCII");
    }
    let account = peer.and_then(|peer| peer.account.as_ref());
    let header = account.and_then(|Account { name, is_system }| {
        let kind = if *is_system { SYSTEM } else { ACCOUNT };
        // Account names may contain non-ASCII characters.
        HeaderValue::from_bytes(format!("{job}{kind}{name}").as_bytes()).ok()
    });
    header.unwrap_or_else(|| HeaderValue::try_from(format!("{job}none")).expect("plain ASCII"))
}

/// It comes first, so that a leader that does not know it finds no account.
const JOB: &str = "job ";
const ACCOUNT: &str = "account ";
const SYSTEM: &str = "system ";

fn parse_forwarded_identity(header: &HeaderValue) -> PresentedCredentials {
    let header = std::str::from_utf8(header.as_bytes()).unwrap_or_default();
    let origin = PresentedCredentials { in_job: header.starts_with(JOB), ..PresentedCredentials::default() };
    let header = header.strip_prefix(JOB).unwrap_or(header);
    let (first, rest) = header.split_once(' ').unwrap_or((header, ""));
    if let Some(machine) = trust::Role::ALL.into_iter().find(|role| first == role.name()) {
        return PresentedCredentials { machine: Some(machine), key: hex::FromHex::from_hex(rest).ok(), ..origin };
    }
    let of = |kind: &str, is_system| Some(Account { name: header.strip_prefix(kind)?.into(), is_system });
    PresentedCredentials { account: of(ACCOUNT, false).or_else(|| of(SYSTEM, true)), ..origin }
}

/// Identifies the user of an access token, or of a dashboard session that began with one.
fn authenticate_token(text: &str, state: &State, now_ms: u64) -> Result<Person, String> {
    let session = BrowserSession::parse(text);
    let hash = match &session {
        Some(session) => session.token_hash,
        None => trust::hash(text.parse::<AccessToken>()?.secret().as_bytes()),
    };
    let found = state.token_of(&hash);
    let (name, known) = found.ok_or("the token was revoked, was lost in a restore, or is another cluster's")?;
    let by = match session.map(|session| session.secret_hash()) {
        Some(session) if !known.sessions.contains(&session) => return Err("the session has ended".to_owned()),
        Some(session) => AuthMethod::Browser(name.to_owned(), hash, session),
        None => AuthMethod::Token(name.to_owned(), hash),
    };
    if known.ends_ms <= now_ms {
        let ago = span(now_ms - known.ends_ms);
        return Err(format!("the token {name:?} expired {ago} ago; it belonged to {}", known.user));
    }
    Ok(Person { name: known.user.clone(), role: known.role.min(state.role_of(&known.user)), by, in_job: false })
}

/// Identifies the user that a pass represents.
///
/// A node signs passes for the jobs that run on it, and a login machine for its accounts. A compromised machine can act
/// for these users, but never as an operator or admin.
fn authenticate_pass(pass: &Pass, state: &State, now_ms: u64) -> Result<Person, String> {
    let (name, by) = match &pass.holder {
        Holder::Attempt(token) => {
            let found = job_of(state, MachineKey(pass.key), Token(*token));
            let (job, user) =
                found.ok_or("the job credential belongs to an attempt that has ended or runs on another node")?;
            let is_guest = state.jobs.get(&job).is_some_and(|job| job.value.origin().is_some());
            let method = if is_guest { AuthMethod::Guest } else { AuthMethod::Job };
            (user, method(job, Token(*token)))
        }
        Holder::Account { name, ends_unix_ms } => {
            let found = state.token_of(&pass.key).filter(|(_, machine)| machine.user == ACCOUNTS);
            let (machine, known) =
                found.ok_or("the node that signed the credential was revoked, or belongs to another cluster")?;
            let wall_ms = state.meta.wall_ms.saturating_add_unsigned(now_ms.saturating_sub(state.meta.clock_ms));
            // Allow twice the TTL, since the signer's clock may be ahead.
            if known.ends_ms <= now_ms || !(1..=2 * ACCOUNT_PASS_TTL_MS).contains(&ends_unix_ms.saturating_sub(wall_ms))
            {
                return Err(format!("the credential of {name} on {machine} has expired"));
            }
            if name == ROOT {
                return Err(format!("root on {machine} is not a user of this cluster"));
            }
            (name.as_str(), AuthMethod::Login(machine.to_owned(), pass.key))
        }
    };
    let in_job = matches!(pass.holder, Holder::Attempt(_));
    Ok(Person { name: name.to_owned(), role: state.role_of(name).min(Role::User), by, in_job })
}

/// The job of an attempt that runs on this machine, and the job's user.
fn job_of(state: &State, machine: MachineKey, attempt: Token) -> Option<(JobId, &str)> {
    let alloc = state.allocs.get(state.index.node_by_key.get(&machine)?)?;
    let lease = state.leases.get(&attempt).filter(|_| alloc.leases.contains(&attempt))?;
    let job = lease.value.task.job;
    Some((job, state.user_name(state.jobs.get(&job)?.value.user)))
}

/// Makes the caller retry until a restored cluster knows whether its job is running.
pub(crate) fn adoption_pending() -> Status {
    let message = "the restored cluster does not know yet whether this job is running";
    proto::error::retry_later(proto::reason::BUSY, message, Duration::from_secs(1))
}
