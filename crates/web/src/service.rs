//! Checks each request, then dispatches it: gRPC to the services, all others to the router.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{Request, Response};
use axum::response::IntoResponse;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use tonic::body::Body;
use tower::Service;
use tower::util::BoxCloneSyncService;

use crate::guard;
use crate::problem::Problem;
use crate::router::App;
use crate::site::Site;
use crate::state::Host;

/// A layer's service in front of all gRPC services of a replica.
#[derive(Clone)]
pub struct Http<S> {
    inner: S,
    app: App,
    site: Arc<Site>,
}

impl<S> Http<S> {
    pub fn new(inner: S, host: Arc<dyn Host>, site: Site) -> Self {
        Self { inner, app: App::new(host), site: Arc::new(site) }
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
        if let Err(refusal) = guard::admit(&*self.app.state.host, &self.site, &mut parts) {
            let response = if guard::is_native_grpc(&parts) {
                refusal.into_http()
            } else {
                Problem::from(refusal).into_response().map(Body::new)
            };
            return Either::Right(std::future::ready(Ok(response)).boxed());
        }
        let request = Request::from_parts(parts, body);
        if guard::is_grpc(request.headers()) {
            return Either::Left(self.inner.call(request));
        }
        let (services, app) = (BoxCloneSyncService::new(self.inner.clone()), self.app.clone());
        Either::Right(async move { Ok(app.respond(services, request).await) }.boxed())
    }
}
