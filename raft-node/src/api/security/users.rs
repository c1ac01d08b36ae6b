//! Manages the users, roles and access tokens of a secure cluster, and applies the caller's role to commands.

use std::pin::Pin;

use futures::Stream;
use proto::error::invalid_fields;
use proto::{error, reason, v1};
use statemachine::auth::rbac::{ACCOUNTS, CreateToken, DEFAULT_ROLE_KEY, abbreviate_names};
use statemachine::command::Command;
use statemachine::record::{AccessToken, Role};
use statemachine::{Cmd, JobId, RequestId, SessionId, State, TenantId, UserId};
use tonic::{Request, Response, Status};
use trust::BrowserSession;

use crate::api::admin::change_log::Author;
use crate::api::requests::request_id;
use crate::api::{Api, Committed, errors};
use crate::auth::authenticate::{AuthMethod, Person};
use crate::auth::rbac::explain_rejection;

/// Longest life of a token, in ms: ten years.
pub(in crate::api) const MAX_TOKEN_TTL_MS: u64 = 3_650 * 24 * 3_600_000;

/// The user that `AuthLayer` authenticated. Fails in an open cluster.
fn person<T>(request: &Request<T>) -> Result<Person, Status> {
    let open =
        || error::refusal(reason::CONFLICT, "this cluster is open: it does not authenticate users, and has no roles");
    request.extensions().get::<Person>().cloned().ok_or_else(open)
}

/// Keeps jobs, passes and non-admin tokens from managing tokens, so that a leaked one cannot create its own successors.
fn check_tokens_maker(person: &Person) -> Result<(), Status> {
    if person.in_job {
        return Err(error::refusal(reason::ROLE_NEEDED, format!("you are {person}: a job cannot manage tokens")));
    }
    if matches!(person.by, AuthMethod::Browser(..)) {
        return Err(error::refusal(reason::ROLE_NEEDED, format!("you are {person}: a session cannot manage tokens")));
    }
    if !matches!(person.by, AuthMethod::Account | AuthMethod::Key) && person.role < Role::Admin {
        let what = format!(
            "you are {person}: only an admin's token can manage tokens. To use your local account instead, run \
             the command on a replica's host with ARES_TOKEN= before it"
        );
        return Err(error::refusal(reason::ROLE_NEEDED, what));
    }
    Ok(())
}

pub(in crate::api) fn role(name: &str) -> Result<Role, Status> {
    let unknown = || {
        let all = Role::ALL.map(Role::name).join(", ");
        invalid_fields(&[("role".to_owned(), format!("{name:?} is not one of {all}"))])
    };
    Role::parse(name).ok_or_else(unknown)
}

/// Converts a token record for the API, with its expiry in wall time.
fn shown(state: &State, name: &str, token: &AccessToken) -> v1::AccessToken {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    let left_ms = signed(token.ends_ms).saturating_sub(signed(state.meta.clock_ms));
    v1::AccessToken {
        name: name.to_owned(),
        user: token.user.clone(),
        role: token.role.name().to_owned(),
        ends_unix_ms: state.meta.wall_ms.saturating_add(left_ms),
    }
}

/// Rejects a user who owns neither the job nor its tenant, or is only a viewer. `what` names the request in the error.
pub(in crate::api) fn check_rights(
    state: &State,
    person: &Person,
    job: JobId,
    (user, tenant): (UserId, TenantId),
    what: &str,
) -> Result<(), Status> {
    let is_owner = state.owners_of_job(user, tenant).any(|name| name == person.name);
    if is_owner && person.role >= Role::User && person.covers(job) {
        return Ok(());
    }
    Err(not_owner(state, person, job, (user, tenant), what))
}

pub(super) fn not_owner(
    state: &State,
    person: &Person,
    job: JobId,
    (user, tenant): (UserId, TenantId),
    what: &str,
) -> Status {
    let viewer = if person.role < Role::User { ", with a viewer's rights alone" } else { "" };
    let (owner, authorized) = (state.user_name(user), abbreviate_names(state.owners_of_job(user, tenant)));
    let text =
        format!("job {job} is {owner}'s, and you are {person}{viewer}: {what} requires {authorized} or an operator");
    error::refusal(reason::NOT_OWNER, text)
}

/// A stream of answers.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Api {
    async fn commit_by(&self, person: &Person, id: RequestId, body: Command) -> Result<Committed, Status> {
        let done = self.commit(Some(id), person.name.clone(), body).await;
        done.map_err(|refusal| explain_rejection(refusal, Some(person)))
    }

    /// The command, limited to the role of the caller's credential.
    pub(crate) fn restricted(&self, person: Option<&Person>, mut cmd: Cmd) -> Result<Cmd, Status> {
        let Some(Person { role, .. }) = person else { return Ok(cmd) };
        if let Err(rejection) = self.replica.with_state(|state| state.restrict_to(*role, &mut cmd)) {
            // A follower's state may be stale.
            self.context()?;
            return Err(explain_rejection(errors::rejected(&rejection), person));
        }
        Ok(cmd)
    }

    /// Rejects callers without rights over the job, naming their authentication method. `apply` checks again, since
    /// roles and tenant owners may change in between. A token's role and a job's owner never do.
    pub(crate) fn check_owner(&self, person: Option<&Person>, job: JobId) -> Result<(), Status> {
        let Some(person) = person.filter(|person| person.role < Role::Operator) else { return Ok(()) };
        self.context()?;
        self.replica.with_state(|state| {
            let of_array = state.unstarted_task(job).map_or(job, |(array, _)| array);
            let Some(found) = state.jobs.get(&of_array) else {
                let is_to_come = job.0 >= state.meta.next_job;
                let unknown = || error::refusal(reason::NOT_FOUND, format!("there is no job {job}"));
                return if is_to_come { Err(unknown()) } else { Ok(()) };
            };
            if found.value.ended.is_some() {
                return Ok(());
            }
            check_rights(state, person, job, (found.value.user, found.value.tenant), "it")
        })
    }

    /// Like `check_owner`, for a session, whose owner never changes either.
    pub(crate) fn check_session(&self, person: Option<&Person>, session: SessionId) -> Result<(), Status> {
        // A stream of keep-alives can outlive the role that it began with.
        let role = |person: &Person| person.role.min(self.replica.with_state(|state| state.role_of(&person.name)));
        let Some(person) = person.filter(|person| role(person) < Role::Operator) else { return Ok(()) };
        self.context()?;
        self.replica.with_state(|state| match state.sessions.get(&session) {
            None if session.0 >= state.meta.next_session => {
                Err(error::refusal(reason::SESSION_UNKNOWN, format!("there is no session {session}")))
            }
            Some(found) if found.owner != person.name => {
                let owner = &found.owner;
                let what = format!(
                    "session {session} is {owner}'s, and you are {person}: this requires {owner} or an \
                         operator"
                );
                Err(error::refusal(reason::NOT_OWNER, what))
            }
            _ => Ok(()),
        })
    }
}

#[tonic::async_trait]
impl v1::people_server::People for Api {
    async fn list_people(
        &self,
        request: Request<v1::ListPeopleRequest>,
    ) -> Result<Response<v1::ListPeopleReply>, Status> {
        let person = person(&request)?;
        let state = self.read(request.into_inner().read).await?;
        let shown = |name: &str, role: Role| v1::Person { name: name.to_owned(), role: role.name().to_owned() };
        let named = state.people.iter().filter(|(name, _)| *name != DEFAULT_ROLE_KEY);
        Ok(Response::new(v1::ListPeopleReply {
            people: named.map(|(name, known)| shown(name, known.role)).collect(),
            newcomers: state.role_of(DEFAULT_ROLE_KEY).name().to_owned(),
            you: Some(shown(&person.name, person.role)),
        }))
    }

    async fn set_person(&self, request: Request<v1::SetPersonRequest>) -> Result<Response<v1::SetPersonReply>, Status> {
        let (person, author) = (person(&request)?, Author::from_request(&request));
        let v1::SetPersonRequest { request_id: id, name, role: wanted } = request.into_inner();
        let (id, role) = (request_id(&id)?, role(&wanted)?);
        let subject = if name == DEFAULT_ROLE_KEY { "newcomers".to_owned() } else { format!("person {name}") };
        let done = self.commit_by(&person, id, Command::SetPerson { name, role }).await?;
        if !done.replayed {
            author.log(&format!("{subject}: role {}", role.name()));
        }
        Ok(Response::new(v1::SetPersonReply {}))
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let person = person(&request)?;
        let state = self.read(request.into_inner().read).await?;
        let seen = state.access.iter().filter(|(_, token)| token.user == person.name || person.role == Role::Admin);
        Ok(Response::new(v1::ListTokensReply {
            tokens: seen.map(|(name, token)| shown(&state, name, token)).collect(),
        }))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let (person, author) = (person(&request)?, Author::from_request(&request));
        check_tokens_maker(&person)?;
        let authority = self.authority()?;
        let (ca, ca_certificate) = (authority.ca().to_string(), authority.pem());
        let v1::CreateTokenRequest { request_id: id, name, user, secret_hash, role: wanted, lasts_ms } =
            request.into_inner();
        let id = request_id(&id)?;
        let wrong = |field: &str, what: &str| invalid_fields(&[(field.to_owned(), what.to_owned())]);
        let secret: [u8; 32] = secret_hash.as_ref().try_into().map_err(|_| wrong("secret_hash", "it has 32 bytes"))?;
        if !(1..=MAX_TOKEN_TTL_MS).contains(&lasts_ms) {
            return Err(wrong("lasts_ms", "must be above zero and at most ten years"));
        }
        if user == ACCOUNTS {
            return Err(wrong("user", "use ares invite --login to create this for a login node"));
        }
        let user = if user.is_empty() { person.name.clone() } else { user };
        let name = if name.is_empty() { format!("{user}-{}", &hex::encode(secret)[..8]) } else { name };
        let own = || self.replica.with_state(|state| state.role_of(&user));
        let role = if wanted.is_empty() { own() } else { role(&wanted)? };
        let create = CreateToken { name: name.clone(), user: user.clone(), secret, role, lasts_ms };
        let done = self.commit_by(&person, id, Command::CreateToken(create)).await?;
        if !done.replayed {
            author.log(&format!("token {name}: created for {user} as {}", role.name()));
        }
        let state = self.state_now();
        let token = state.access.get(&name).map(|token| shown(&state, &name, token));
        Ok(Response::new(v1::CreateTokenReply { token, ca, ca_certificate }))
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenReply>, Status> {
        let (person, author) = (person(&request)?, Author::from_request(&request));
        let v1::RevokeTokenRequest { request_id: id, name } = request.into_inner();
        if !matches!(&person.by, AuthMethod::Token(own, _) if *own == name) {
            check_tokens_maker(&person)?;
        }
        let done = self.commit_by(&person, request_id(&id)?, Command::RevokeToken { name: name.clone() }).await?;
        if !done.replayed {
            author.log(&format!("token {name}: revoked"));
        }
        Ok(Response::new(v1::RevokeTokenReply {}))
    }

    async fn sign_in(&self, request: Request<v1::SignInRequest>) -> Result<Response<v1::SignInReply>, Status> {
        let person = person(&request)?;
        let AuthMethod::Token(_, token) = person.by else {
            return Err(error::refusal(reason::INVALID_ARGUMENT, "only an access token can sign in"));
        };
        let session = request.get_ref().secret_hash.as_ref().try_into();
        let session =
            session.map_err(|_| error::refusal(reason::INVALID_ARGUMENT, "secret_hash must have 32 bytes"))?;
        self.commit(None, person.name, Command::SignIn { token, session }).await?;
        Ok(Response::new(v1::SignInReply {}))
    }

    async fn sign_out(&self, request: Request<v1::SignOutRequest>) -> Result<Response<v1::SignOutReply>, Status> {
        let Some(presented) = BrowserSession::parse(&request.get_ref().session) else {
            return Ok(Response::new(v1::SignOutReply {}));
        };
        let session = presented.secret_hash();
        // Anyone may call this, so only a session that exists gets a log entry.
        let state = self.read(v1::ReadMode::Linearizable.into()).await?;
        if let Some((_, token)) = state.token_of(&presented.token_hash)
            && token.sessions.contains(&session)
        {
            self.commit(None, token.user.clone(), Command::SignOut { token: token.secret, session }).await?;
        }
        Ok(Response::new(v1::SignOutReply {}))
    }
}
