//! Gives each call to its service. Those of jobs, which come by the thousands, bypass tonic's router: that copies the address, the
//! body and the service of each call into boxes of their own.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::future::Either;
use proto::v1::jobs_server::{JobsServer, SERVICE_NAME};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::Service;

use super::Api;

#[derive(Clone)]
pub(super) struct Services {
    pub jobs: JobsServer<Api>,
    pub others: Routes,
}

type Answer<S> = <S as Service<Request<Body>>>::Future;

impl Service<Request<Body>> for Services {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<Answer<JobsServer<Api>>, Answer<Routes>>;

    /// Both are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match request.uri().path().split('/').nth(1) {
            Some(SERVICE_NAME) => Either::Left(self.jobs.call(request)),
            _ => Either::Right(self.others.call(request)),
        }
    }
}
