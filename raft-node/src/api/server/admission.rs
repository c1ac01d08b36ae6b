//! Applies per-caller limits to the calls of a secure cluster, and aborts those whose grant was revoked. The cluster's
//! own machines are exempt. `AuthLayer` decides what a caller may do.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use proto::Rpc;
use proto::client::{CALLER, JOIN_TOKEN};
use proto::rpc::Caller;
use proto::server::calls::{self, Call, Calls, FirstMessage, Protocol};
use statemachine::record::Role;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tower::{Service, ServiceExt};
use trust::PeerInfo;

use crate::api::Api;
use crate::auth::authenticate::{self, PresentedCredentials};
use crate::auth::grants;

/// Two for each node of the largest gang.
const MAX_CALLS_PER_USER: usize = 8_192;
/// Twice the largest response.
const MAX_BYTES_PER_USER: usize = 128 << 20;

pub(crate) fn open_calls() -> Arc<Calls> {
    Arc::new(Calls::new(MAX_CALLS_PER_USER, MAX_BYTES_PER_USER))
}

/// A request extension: the user or source that a call counts against.
#[derive(Clone)]
pub(super) struct CallerName(pub String);

/// A follower that proxies a call reports its client's address.
fn source(peer: Option<&PeerInfo>, headers: &HeaderMap) -> String {
    let proxied = headers.get(CALLER).filter(|_| authenticate::machine(peer) == Some(trust::Role::Replica));
    proxied.and_then(|host| host.to_str().ok()).map_or_else(|| calls::source(peer), |host| format!("host {host}"))
}

impl Api {
    /// `None`: no limits apply.
    pub(crate) fn admit_call(
        &self,
        peer: Option<&PeerInfo>,
        headers: &HeaderMap,
        protocol: Protocol,
    ) -> Result<Option<Call>, Status> {
        if !self.replica.is_secure() {
            return Ok(None);
        }
        let credentials = PresentedCredentials::from_request(peer, headers);
        let has_join_token = headers.get(JOIN_TOKEN).is_some_and(|token| self.join_token.is(token.as_bytes()));
        let takes_permit = matches!(protocol, Protocol::Grpc(Some(rpc)) if rpc.takes_permit());
        if (credentials.machine.is_some() || has_join_token) && !takes_permit {
            return Ok(None);
        }
        let person = self.replica.look_now(|state, now_ms| credentials.authenticate(state, now_ms));
        match person.ok().filter(|person| person.role > Role::None && !takes_permit) {
            Some(person) => self.calls.admit_user(person.grant(person.role), protocol).map(Some),
            None => self.calls.admit_anonymous(&source(peer, headers), protocol).map(Some),
        }
    }

    pub(super) async fn abort_revoked_calls(self) {
        // Clients reconnect, and are refused or served according to their present role.
        let status = Status::unavailable("the credential or role that authorised this request has changed");
        loop {
            tokio::time::sleep(calls::SWEEP_INTERVAL).await;
            for call in self.calls.sweep() {
                let is_revoked =
                    |grant| self.replica.look_now(|state, now_ms| grants::is_revoked(grant, state, now_ms));
                if call.grant().is_some_and(is_revoked) {
                    call.abort(&status);
                }
            }
        }
    }

    /// Wraps the request's body, and attributes a relayed call to the holder of its permit.
    async fn meter(&self, call: &Call, rpc: Option<Rpc>, request: &mut Request<Body>) -> Result<(), Status> {
        let caller = match call.grant() {
            Some(grant) => grant.user.clone(),
            None => source(request.extensions().get(), request.headers()),
        };
        let body = request.body_mut();
        *body = call.request(std::mem::take(body), rpc.map_or(FirstMessage::SMALL, first_message));
        if let Some(rpc) = rpc.filter(|rpc| rpc.takes_permit())
            && let Some(permit) = calls::peek_permit(rpc, body).await?
            && let Ok(terms) = permit.verify(self.authority()?.ca())
        {
            self.calls.promote(call, &caller, terms.grant)?;
        }
        request.extensions_mut().insert(CallerName(caller));
        Ok(())
    }
}

fn first_message(rpc: Rpc) -> FirstMessage {
    match rpc.rule().caller {
        _ if rpc.takes_permit() => FirstMessage::SMALL,
        _ if rpc.path().starts_with("/ares.v1.Partners/") => FirstMessage::LARGE,
        Caller::Anyone | Caller::Attempt => FirstMessage::SMALL,
        // Refused unread, unless it is proxied to a leader that already knows the credential.
        _ => FirstMessage::LARGE,
    }
}

#[derive(Clone)]
pub(super) struct Admission<S> {
    pub inner: S,
    pub api: Arc<Api>,
    pub user_runtime: Handle,
}

impl<S> Service<Request<Body>> for Admission<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let (rpc, peer) = (Rpc::at(request.uri().path()), request.extensions().get::<PeerInfo>());
        let is_proxied = authenticate::machine(peer).is_some();
        let call = match self.api.admit_call(peer, request.headers(), Protocol::Grpc(rpc)) {
            Ok(Some(call)) => call,
            Ok(None) => return Either::Left(self.inner.call(request)),
            Err(status) => return Either::Right(std::future::ready(Ok(status.into_http())).boxed()),
        };
        let (api, inner) = (self.api.clone(), self.inner.clone());
        let response = async move {
            if let Err(status) = api.meter(&call, rpc, &mut request).await {
                return Ok(status.into_http());
            }
            inner.oneshot(request).await.map(|response| response.map(|body| call.response(body)))
        };
        if !is_proxied {
            return Either::Right(response.boxed());
        }
        // A user's call on a follower's connection must leave the machines' runtime. Dropping the set cancels it.
        let mut task = tokio::task::JoinSet::new();
        task.spawn_on(response.boxed(), &self.user_runtime);
        Either::Right(Box::pin(async move {
            let stopped = || Ok(Status::unavailable("this replica is stopping").into_http());
            task.join_next().await.and_then(Result::ok).unwrap_or_else(stopped)
        }))
    }
}
