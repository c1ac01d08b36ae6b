//! gRPC's standard services, health and reflection. Like `/readyz` and `/openapi.json` they need no credentials, and each
//! replica answers for itself.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use futures::stream::{self, BoxStream, StreamExt};
use proto::v1::cluster_server::Cluster;
use proto::{Rpc, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{self, Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::server::Builder;
use tower::{Service, ServiceExt};

use crate::api::Api;

/// In bytes. A request holds only a name.
const MAX_REQUEST: usize = 4 << 10;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Serves the packages `grpc.*`, and passes all other calls on.
#[derive(Clone)]
pub(super) struct StandardServices<S> {
    inner: S,
    api: Arc<Api>,
    /// Built on first use, since reflection indexes all descriptors.
    routes: Arc<OnceLock<Routes>>,
}

impl<S> StandardServices<S> {
    pub(super) fn new(inner: S, api: Arc<Api>) -> Self {
        Self { inner, api, routes: Arc::default() }
    }
}

impl<S> Service<http::Request<Body>> for StandardServices<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Self::Response, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !request.uri().path().starts_with("/grpc.") {
            return Either::Left(self.inner.call(request));
        }
        Either::Right(Box::pin(self.routes.get_or_init(|| routes(self.api.clone())).clone().oneshot(request)))
    }
}

/// The names of the services on this port.
fn services() -> BTreeSet<&'static str> {
    let on_other_ports = [v1::peer_server::SERVICE_NAME, v1::agent_steps_server::SERVICE_NAME];
    let all = Rpc::ALL.iter().filter_map(|rpc| rpc.path().split('/').nth(1));
    all.filter(|name| !on_other_ports.contains(name)).chain([health_server::SERVICE_NAME]).collect()
}

fn routes(api: Arc<Api>) -> Routes {
    let reflection = || {
        services()
            .into_iter()
            .fold(Builder::configure(), Builder::with_service_name)
            .register_encoded_file_descriptor_set(proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    Routes::new(HealthServer::new(Readiness(api)).max_decoding_message_size(MAX_REQUEST))
        .add_service(
            reflection().build_v1().expect("the build made valid descriptors").max_decoding_message_size(MAX_REQUEST),
        )
        .add_service(
            reflection()
                .build_v1alpha()
                .expect("the build made valid descriptors")
                .max_decoding_message_size(MAX_REQUEST),
        )
        .prepare()
}

#[derive(Clone)]
struct Readiness(Arc<Api>);

impl Readiness {
    async fn of(&self, service: &str) -> ServingStatus {
        if !service.is_empty() && !services().contains(service) {
            return ServingStatus::ServiceUnknown;
        }
        match Cluster::status(&*self.0, Request::new(v1::StatusRequest {})).await {
            Ok(status) if status.get_ref().is_ready() => ServingStatus::Serving,
            _ => ServingStatus::NotServing,
        }
    }
}

#[tonic::async_trait]
impl Health for Readiness {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match self.of(&request.get_ref().service).await {
            ServingStatus::ServiceUnknown => Err(Status::not_found("this replica has no such service")),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let start = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(start, |(readiness, service, last)| async move {
            loop {
                let status = readiness.of(&service).await;
                if last != Some(status) {
                    return Some((
                        Ok(HealthCheckResponse { status: status.into() }),
                        (readiness, service, Some(status)),
                    ));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
