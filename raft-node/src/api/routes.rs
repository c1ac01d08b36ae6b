//! Gives each call to its service. Those of jobs, which come by the thousands, bypass tonic's router: that copies the address, the
//! body and the service of each call into boxes of their own. A submission takes the short way of `proto::unary`, too.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use proto::v1::jobs_server::{JobsServer, SERVICE_NAME};
use proto::{Rpc, unary};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::Service;

use super::Api;
use super::server::MAX_REQUEST;

#[derive(Clone)]
pub(super) struct Services {
    pub api: Arc<Api>,
    pub others: Routes,
}

type Answer = Result<Response<Body>, Infallible>;

fn to_jobs(api: Arc<Api>, request: Request<Body>) -> BoxFuture<'static, Answer> {
    JobsServer::from_arc(api).max_decoding_message_size(MAX_REQUEST).call(request)
}

async fn submit(api: Arc<Api>, request: Request<Body>) -> Answer {
    let (head, body) = request.into_parts();
    match unary::asked(&head.headers, body).await {
        Ok(asked) => Ok(unary::answer(api.submit_one(head.extensions.get(), asked).await)),
        Err(body) => to_jobs(api, Request::from_parts(head, body)).await,
    }
}

impl Service<Request<Body>> for Services {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Answer>;

    /// All are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match request.uri().path() {
            path if path == Rpc::JobsSubmitJob.path() => submit(self.api.clone(), request).boxed(),
            path if path.split('/').nth(1) == Some(SERVICE_NAME) => to_jobs(self.api.clone(), request),
            _ => self.others.call(request).boxed(),
        }
    }
}
