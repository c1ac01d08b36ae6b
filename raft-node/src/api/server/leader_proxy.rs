//! Proxies calls to the leader for clients that can't reach it, such as those behind a load balancer, firewall or
//! tunnel. This applies to etcd clients and those that request it; others are redirected.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use proto::client::{CALLER, PASS_ON, PROVEN, never_connected};
use proto::wire::Channel;
use proto::{Rpc, error};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tower::Service;
use trust::{PeerInfo, Role, Via};

use super::admission::CallerName;
use crate::api::Api;
use crate::auth::authenticate;

/// How long a connection to the leader may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The cache is cleared at this size. Open calls keep their connections.
const MAX_CACHED_CHANNELS: usize = 256;

/// Connections by leader address and caller name, which is `None` for machines.
type Channels = HashMap<(String, Option<String>), Channel>;

/// A call that never reached the leader changed nothing there, so the client may try again.
fn refusal(status: Status) -> Status {
    if never_connected(status.message()) { error::not_leader(None) } else { status }
}

#[derive(Clone)]
pub struct LeaderProxy<S> {
    inner: S,
    api: Arc<Api>,
    /// Callers share no connection, since unread responses would use up its flow-control window.
    channels: Arc<Mutex<Channels>>,
}

impl<S> LeaderProxy<S> {
    pub fn new(inner: S, api: Arc<Api>) -> Self {
        Self { inner, api, channels: Arc::default() }
    }

    fn leader(&self, caller: Option<&CallerName>) -> Option<Channel> {
        let addr = self.api.leader_addr().filter(|_| self.api.board.context().is_none())?;
        let key = (addr, caller.map(|name| name.0.clone()));
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&key) {
            return Some(channel.clone());
        }
        let tls = self.api.replica.tls().map(|tls| (tls, Role::Replica));
        let channel = Channel::lazy(&key.0, CONNECT_TIMEOUT, tls).ok()?;
        let is_full = channels.len() >= MAX_CACHED_CHANNELS;
        channels.retain(|(addr, _), _| *addr == key.0 && !is_full);
        channels.insert(key, channel.clone());
        Some(channel)
    }

    /// A client that failed to reach a previous leader is redirected. Otherwise every failover would leave the agents'
    /// sessions running through followers. A value that is not an address matches any leader.
    fn names_current_leader(&self, value: &HeaderValue) -> bool {
        !value.as_bytes().contains(&b':') || self.api.leader_addr().is_some_and(|leader| *value == leader)
    }

    /// Whether this is an etcd write that has not been forwarded yet. etcd clients expect any replica to accept it.
    fn is_etcd_write(request: &Request<Body>) -> bool {
        let rpc = Rpc::at(request.uri().path()).filter(|rpc| rpc.is_etcds() && !rpc.is_read());
        rpc.is_some() && !request.headers().contains_key(CALLER)
    }

    /// Whether a secure cluster's client could not follow a redirect: a remote leader requires TLS, and cannot see its
    /// local account.
    fn cannot_redirect(&self, request: &Request<Body>, peer: Option<&PeerInfo>) -> bool {
        let is_by_account = authenticate::machine(peer).is_none() && !request.headers().contains_key(AUTHORIZATION);
        self.api.replica.is_secure()
            && peer.is_some_and(|peer| peer.via == Via::Plain || peer.account.is_some() && is_by_account)
            && Rpc::at(request.uri().path()).is_some_and(|rpc| !rpc.is_read() && rpc != Rpc::InvitationsAccept)
    }
}

impl<S> Service<Request<Body>> for LeaderProxy<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let peer = request.extensions().get::<PeerInfo>().cloned();
        let unreachable = request.headers_mut().remove(PASS_ON);
        let is_requested =
            unreachable.is_some_and(|leader| self.names_current_leader(&leader)) || Self::is_etcd_write(&request);
        let should_proxy = is_requested || self.cannot_redirect(&request, peer.as_ref());
        // Never proxy remote plaintext, which this replica rejects itself.
        let refuses = |peer: &PeerInfo| self.api.replica.is_secure() && peer.via == Via::Exposed;
        let should_proxy = should_proxy && !peer.as_ref().is_some_and(refuses);
        let Some(mut leader) = should_proxy.then(|| self.leader(request.extensions().get())).flatten() else {
            return Either::Left(self.inner.call(request));
        };
        let caller = peer.as_ref().and_then(|peer| peer.from).map(|addr| addr.ip().to_canonical().to_string());
        if let Some(caller) = caller.and_then(|caller| caller.parse().ok()) {
            request.headers_mut().insert(CALLER, caller);
        }
        if self.api.replica.tls().is_some() {
            // Without this header the leader would take the call for this replica's own.
            request.headers_mut().insert(PROVEN, authenticate::forwarded_identity(peer.as_ref()));
        }
        Either::Right(
            leader
                .call(request)
                .map(|response| Ok(response.unwrap_or_else(|status| refusal(status).into_http())))
                .boxed(),
        )
    }
}
