//! Checks each request, then dispatches it: gRPC to the services, all others to the routes.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use proto::client::Transport;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tower::Service;
use tower::util::BoxCloneSyncService;
use trust::PeerInfo;

use crate::problem::Problem;
use crate::{Site, dashboard, guard, routes};

/// Requests of a replica that wait for news at a time: event streams, output and files, and those that wait for the end
/// of a job.
const WAITING: usize = 1_000;

/// What the HTTP API asks its replica.
pub trait Host: Send + Sync + 'static {
    /// `host:port`, at which clients reach the replica.
    fn address(&self) -> String;

    /// The name of the replica's machine.
    fn machine(&self) -> String;

    fn is_secure(&self) -> bool;

    /// A connection to the agent of this machine, made when it is first used; `None` if there is no such machine.
    fn agent(&self, node: &str) -> Option<Transport>;

    /// The proven name of a caller; `None` in an open cluster, and for strangers.
    fn name_of(&self, met: Option<&PeerInfo>, headers: &HeaderMap) -> Option<String>;
}

/// A layer's service in front of all gRPC services of a replica.
#[derive(Clone)]
pub struct Http<S> {
    inner: S,
    common: Common,
    site: Arc<Site>,
}

/// What all requests share.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) waiting: Arc<Semaphore>,
    pub(crate) pages: Arc<dashboard::Kept>,
}

impl Common {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        Self { host, waiting: Arc::new(Semaphore::new(WAITING)), pages: Arc::default() }
    }
}

impl<S> Http<S> {
    pub fn new(inner: S, host: Arc<dyn Host>, site: Site) -> Self {
        Self { inner, common: Common::new(host), site: Arc::new(site) }
    }
}

impl<S> Service<Request<Body>> for Http<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        if let Err(refusal) = guard::admit(&*self.common.host, &self.site, &mut parts) {
            let response = if guard::is_native_grpc(&parts) {
                refusal.into_http()
            } else {
                Problem::from(refusal).into_response()
            };
            return Either::Right(std::future::ready(Ok(response)).boxed());
        }
        let request = Request::from_parts(parts, body);
        if guard::is_grpc(request.headers()) {
            return Either::Left(self.inner.call(request));
        }
        let (inside, common) = (BoxCloneSyncService::new(self.inner.clone()), self.common.clone());
        Either::Right(async move { Ok(routes::respond(inside, common, request).await) }.boxed())
    }
}
