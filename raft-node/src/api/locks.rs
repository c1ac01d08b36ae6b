//! Sessions and named locks. The leader keeps keep-alives in memory, behind the same quorum check as heartbeats.

use proto::{error, reason, v1};
use statemachine::command::{Command, Rejection};
use statemachine::record::StoredReply;
use statemachine::{RequestId, SessionId, State, Token};
use tonic::{Request, Response, Status};

use super::{Api, errors, requests};
use crate::auth::authenticate::Person;

/// Allowed session TTLs. A shorter session would not survive a change of leader; a longer one would hold a dead
/// client's locks for more than a day.
pub(super) const TTL_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;

#[tonic::async_trait]
impl v1::locks_server::Locks for Api {
    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let id = requests::request_id(&request.request_id)?;
        let owner = requests::user(person.as_ref(), &request.owner)?;
        if !TTL_MS.contains(&request.ttl_ms) {
            let what = format!("{}; {} to {} ms", request.ttl_ms, TTL_MS.start(), TTL_MS.end());
            return Err(error::invalid_fields(&[("ttl_ms".to_owned(), what)]));
        }
        self.check_share(person.as_ref(), State::check_share_of_sessions)?;
        let session = self.begin_session(Some(id), owner, request.ttl_ms).await?;
        Ok(Response::new(v1::OpenSessionReply { session_id: session.0 }))
    }

    async fn keep_alive(&self, request: Request<v1::KeepAliveRequest>) -> Result<Response<v1::KeepAliveReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let ttl_ms = self.extend_session(person.as_ref(), SessionId(request.session_id)).await?;
        Ok(Response::new(v1::KeepAliveReply { ttl_ms }))
    }

    async fn end_session(
        &self,
        request: Request<v1::EndSessionRequest>,
    ) -> Result<Response<v1::EndSessionReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let id = requests::request_id(&request.request_id)?;
        self.finish_session(Some(id), person.as_ref(), SessionId(request.session_id)).await?;
        Ok(Response::new(v1::EndSessionReply {}))
    }

    async fn acquire(&self, request: Request<v1::AcquireRequest>) -> Result<Response<v1::AcquireReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let id = requests::request_id(&request.request_id)?;
        self.check_session(person.as_ref(), SessionId(request.session_id))?;
        // A waiting client repeats this call.
        if !self.replica.with_state(|state| state.locks.contains(&request.name)) {
            self.check_share(person.as_ref(), State::check_share_of_locks)?;
        }
        let command = Command::Acquire { session: SessionId(request.session_id), name: request.name };
        match self.commit(Some(id), session_actor(request.session_id), command).await?.stored()? {
            StoredReply::Lock(token) => Ok(Response::new(v1::AcquireReply {
                granted: token.is_some(),
                token: token.map(|token| token.0).unwrap_or_default(),
            })),
            other => Err(unexpected(other)),
        }
    }

    async fn validate(&self, request: Request<v1::ValidateRequest>) -> Result<Response<v1::ValidateReply>, Status> {
        let request = request.into_inner();
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let holder = state.locks.get(&request.name).and_then(|lock| lock.value.holder);
        let holder_token = holder.map(|holder| holder.token).unwrap_or_default();
        Ok(Response::new(v1::ValidateReply {
            held: holder.is_some() && holder_token == Token(request.token),
            holder_token: holder_token.0,
            revision: state.meta.rev.0,
        }))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Result<Response<v1::ReleaseReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let id = requests::request_id(&request.request_id)?;
        self.check_session(person.as_ref(), SessionId(request.session_id))?;
        let command = Command::Unlock { session: SessionId(request.session_id), name: request.name };
        self.commit(Some(id), session_actor(request.session_id), command).await?;
        Ok(Response::new(v1::ReleaseReply {}))
    }
}

impl Api {
    /// Applies a limit per user. An open cluster has none, since anyone can use any name.
    pub(super) fn check_share(
        &self,
        person: Option<&Person>,
        check: impl FnOnce(&State, &str) -> Result<(), Rejection>,
    ) -> Result<(), Status> {
        let Some(person) = person else { return Ok(()) };
        check(&self.replica.state(), &person.name).map_err(|rejection| errors::rejected(&rejection))
    }

    pub(super) async fn begin_session(
        &self,
        id: Option<RequestId>,
        owner: String,
        ttl_ms: u64,
    ) -> Result<SessionId, Status> {
        let command = Command::OpenSession { owner: owner.clone(), ttl_ms };
        match self.commit(id, owner, command).await?.stored()? {
            StoredReply::Session(session) => {
                if let Some(context) = self.board.context() {
                    context.lease_tracker().hear_session(session, context.now_ms());
                }
                Ok(session)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Extends the session from now on, and returns for how long.
    pub(super) async fn extend_session(&self, person: Option<&Person>, session: SessionId) -> Result<u64, Status> {
        let context = self.context()?;
        self.check_session(person, session)?;
        let received_ms = context.now_ms();
        context.check_quorum().await.map_err(|error| errors::not_read(self, error))?;
        let state = self.replica.state();
        let mut lease_tracker = context.lease_tracker();
        if !lease_tracker.session_alive(&state, session) {
            return Err(error::refusal(reason::SESSION_UNKNOWN, format!("session {session} has ended")));
        }
        lease_tracker.hear_session(session, received_ms);
        Ok(state.sessions.get(&session).map(|session| session.ttl_ms).unwrap_or_default())
    }

    pub(super) async fn finish_session(
        &self,
        id: Option<RequestId>,
        person: Option<&Person>,
        session: SessionId,
    ) -> Result<u64, Status> {
        self.check_session(person, session)?;
        let done = self.commit(id, session_actor(session.0), Command::EndSession { session }).await?;
        Ok(done.revision)
    }
}

fn session_actor(session: u64) -> String {
    format!("session {session}")
}

fn unexpected(reply: StoredReply) -> Status {
    Status::internal(format!("unexpected response from the state machine: {reply:?}"))
}
