//! Applies per-caller limits to the calls of a secure cluster, and aborts those whose grant was revoked. The cluster's
//! own machines are exempt. `AuthLayer` decides what a caller may do.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http_body_util::BodyExt;
use proto::Rpc;
use proto::client::{CALLER, JOIN_TOKEN};
use proto::rpc::Caller;
use proto::server::Quota;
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

/// Allows two calls for each node of the largest gang.
const MAX_CALLS_PER_USER: usize = 8_192;
/// Twice the largest response.
const MAX_BYTES_PER_USER: usize = 128 << 20;
const MAX_INTERACTIVE_CALLS: usize = 256;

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
    /// Counts a call against its caller's limits. Returns `None` if no limits apply.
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
    async fn meter(
        &self,
        call: &Call,
        caller: String,
        rpc: Option<Rpc>,
        request: &mut Request<Body>,
    ) -> Result<(), Status> {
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

/// Where users' calls run. Batches and a caller's calls beyond [`MAX_INTERACTIVE_CALLS`] go to the bulk runtime, with the
/// tasks that they spawn, so that other users' calls don't queue behind them.
pub(super) struct Placement {
    interactive: Handle,
    bulk: Handle,
    slots: Quota,
}

impl Placement {
    pub fn new(interactive: Handle, bulk: Handle) -> Arc<Self> {
        Arc::new(Self { interactive, bulk, slots: Quota::new(MAX_INTERACTIVE_CALLS) })
    }
}

#[derive(Clone)]
pub(super) struct Admission<S> {
    pub inner: S,
    pub api: Arc<Api>,
    pub placement: Arc<Placement>,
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
        let caller = call.grant().map_or_else(|| source(peer, request.headers()), |grant| grant.user.clone());
        let slot = self.placement.slots.try_acquire(&caller, 1).filter(|_| rpc != Some(Rpc::JobsSubmitJobs));
        let runtime = match slot {
            None => Some(&self.placement.bulk),
            // A follower's connection is served by the machines' runtime.
            Some(_) => is_proxied.then_some(&self.placement.interactive),
        };
        let (api, inner) = (self.api.clone(), self.inner.clone());
        let response = async move {
            if let Err(status) = api.meter(&call, caller, rpc, &mut request).await {
                return Ok(status.into_http());
            }
            let hold_slot = move |status: Status| {
                let _in_use = &slot;
                status
            };
            let response = inner.oneshot(request).await;
            response.map(|response| response.map(|body| call.response(Body::new(body.map_err(hold_slot)))))
        };
        let Some(runtime) = runtime else { return Either::Right(response.boxed()) };
        // Dropping the set cancels the call.
        let mut task = tokio::task::JoinSet::new();
        task.spawn_on(response.boxed(), runtime);
        Either::Right(Box::pin(async move {
            let stopped = || Ok(Status::unavailable("this replica is stopping").into_http());
            task.join_next().await.and_then(Result::ok).unwrap_or_else(stopped)
        }))
    }
}
