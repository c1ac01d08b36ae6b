//! Calls to the replica's own services, in the name of the caller of an HTTP request.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use api_model::request::{NeedsLevel, check_level};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use proto::client::{CLUSTER, MAX_MESSAGE, PASS_ON, USER, classify};
use proto::retry::{Action, Event, Retry};
use proto::v1::audit_client::AuditClient;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::jobs_client::JobsClient;
use proto::v1::keyspace_client::KeyspaceClient;
use proto::v1::metrics_client::MetricsClient;
use proto::v1::people_client::PeopleClient;
use proto::v1::reports_client::ReportsClient;
use proto::v1::reservations_client::ReservationsClient;
use proto::v1::services_client::ServicesClient;
use proto::v1::tenants_client::TenantsClient;
use proto::v1::uploads_client::UploadsClient;
use proto::{Failure, Rpc, error, reason, v1};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;
use tower::util::BoxCloneSyncService;
use trust::PeerInfo;

use crate::problem::Problem;

/// The replica's gRPC services, including their middleware.
pub(crate) type GrpcService = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

type AnyResponse = Box<dyn std::any::Any + Send>;

/// How long a request goes on while no leader answers: longer than an election.
const CALL_TIMEOUT_MS: u64 = 10_000;
const SHORT_TIMEOUT_MS: u64 = 2_000;
/// How long one attempt may take.
const ATTEMPT_TIMEOUT_MS: u64 = 5_000;

/// A repeatable call for [`RpcClient::read`] and [`RpcClient::change`]: each attempt sends a copy of the request.
macro_rules! call {
    ($service:ident, $method:ident, $request:expr) => {
        |rpc: $crate::rpc::RpcClient| {
            let request = Clone::clone(&$request);
            async move { rpc.$service().$method(request).await }
        }
    };
}
pub(crate) use call;

/// A transport for the generated clients.
#[derive(Clone)]
pub(crate) struct RpcClient {
    services: GrpcService,
    /// The connection's peer, which identifies the caller together with the headers.
    met: Option<PeerInfo>,
    headers: HeaderMap,
    /// Whether reads are forwarded to the leader too.
    forwards_reads: bool,
    /// Whether no call is forwarded to the leader.
    stays_local: bool,
    call_timeout_ms: u64,
}

impl RpcClient {
    pub(crate) fn new(services: GrpcService, met: Option<PeerInfo>, headers: &HeaderMap) -> Self {
        let credentials = [AUTHORIZATION, HeaderName::from_static(USER), HeaderName::from_static(CLUSTER)]
            .into_iter()
            .filter_map(|name| {
                let value = headers.get(&name)?.clone();
                Some((name, value))
            });
        Self {
            services,
            met,
            headers: credentials.collect(),
            forwards_reads: false,
            stays_local: false,
            call_timeout_ms: CALL_TIMEOUT_MS,
        }
    }

    /// The same transport for calls that have a fallback, and so do not wait for an election.
    pub(crate) fn impatient(self) -> Self {
        Self { call_timeout_ms: SHORT_TIMEOUT_MS, ..self }
    }

    /// The same transport for stale reads that this replica answers itself, although the leader knows more.
    pub(crate) fn local(self) -> Self {
        Self { stays_local: true, ..self }
    }

    /// The same transport with this `Authorization` header in place of the request's.
    pub(crate) fn with_authorization(mut self, value: HeaderValue) -> Self {
        self.headers.insert(AUTHORIZATION, value);
        self
    }

    pub(crate) fn people(self) -> PeopleClient<Self> {
        PeopleClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn audit(self) -> AuditClient<Self> {
        AuditClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn jobs(self) -> JobsClient<Self> {
        JobsClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn cluster(self) -> ClusterClient<Self> {
        ClusterClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn keyspace(self) -> KeyspaceClient<Self> {
        KeyspaceClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn tenants(self) -> TenantsClient<Self> {
        TenantsClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn reservations(self) -> ReservationsClient<Self> {
        ReservationsClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn services(self) -> ServicesClient<Self> {
        ServicesClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn reports(self) -> ReportsClient<Self> {
        ReportsClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) fn uploads(self) -> UploadsClient<Self> {
        UploadsClient::new(self)
    }

    pub(crate) fn metrics(self) -> MetricsClient<Self> {
        MetricsClient::new(self).max_decoding_message_size(MAX_MESSAGE)
    }

    pub(crate) async fn status(&self) -> Result<v1::StatusReply, Problem> {
        self.read(call!(cluster, status, v1::StatusRequest {})).await
    }

    /// Refuses a request with a field that the cluster's feature level lacks.
    pub(crate) async fn require_level_of(&self, request: &(impl NeedsLevel + Sync)) -> Result<(), Problem> {
        let Some(field) = request.new_field() else { return Ok(()) };
        check_level(field.key, self.status().await?.level)
            .map_err(|what| error::refusal(reason::LEVEL_TOO_OLD, what).into())
    }

    /// Makes a read-only call, retrying while no leader responds.
    pub(crate) async fn read<T, F, Fut>(&self, call: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: Fn(Self) -> Fut + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, Status>> + Send,
    {
        self.retry(call).await.map_err(|(status, _)| status.into())
    }

    /// Like [`Self::read`], for a change. Its request ID makes retries idempotent.
    pub(crate) async fn change<T, F, Fut>(&self, call: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: Fn(Self) -> Fut + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, Status>> + Send,
    {
        let unknown = || {
            let what = "the outcome is unknown: retry with the same Idempotency-Key to find out";
            error::refusal(reason::OUTCOME_UNKNOWN, what)
        };
        let answer = self.retry(call).await;
        answer.map_err(|(status, may_count)| if may_count { unknown().into() } else { status.into() })
    }

    /// Also returns whether an earlier attempt may have taken effect, if none was answered.
    async fn retry<T, F, Fut>(&self, call: F) -> Result<T, (Status, bool)>
    where
        T: Send + 'static,
        F: Fn(Self) -> Fut + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, Status>> + Send,
    {
        let attempt = |rpc| call(rpc).map_ok(|response| Box::new(response.into_inner()) as AnyResponse).boxed();
        Ok(*self.retry_erased(&attempt).await?.downcast().expect("the response type of `call`"))
    }

    /// Not generic over the call, so that the loop is compiled once.
    async fn retry_erased<'a>(
        &self,
        call: &(dyn Fn(Self) -> BoxFuture<'a, Result<AnyResponse, Status>> + Sync),
    ) -> Result<AnyResponse, (Status, bool)> {
        let (began, mut rpc) = (Instant::now(), self.clone());
        // This replica finds the leader by itself, so there is one address to ask.
        let mut retry = Retry::new(
            vec!["here".to_owned()],
            None,
            0,
            self.call_timeout_ms,
            ATTEMPT_TIMEOUT_MS.min(self.call_timeout_ms),
        );
        let (mut event, mut last, mut may_count) = (Event::Ready, Status::unavailable("the request timed out"), false);
        loop {
            event = match retry.step(event, began.elapsed().as_millis() as u64) {
                Action::GiveUp => return Err((without_leader(last), may_count)),
                Action::Wait { ms } => {
                    tokio::time::sleep(Duration::from_millis(ms)).await;
                    Event::Ready
                }
                Action::Call { timeout_ms, .. } => {
                    let answer = tokio::time::timeout(Duration::from_millis(timeout_ms), call(rpc.clone())).await;
                    last = match answer {
                        Ok(Ok(answer)) => return Ok(answer),
                        Ok(Err(status)) => status,
                        Err(_) => Status::new(Code::DeadlineExceeded, "the cluster did not respond in time"),
                    };
                    let failure = Failure::from(last.clone());
                    // The leader may have what this replica lacks.
                    rpc.forwards_reads |= failure.reason == reason::REVISION_NOT_LOCAL.name;
                    match classify(&failure) {
                        None | Some(Event::Stranger) => return Err((last, false)),
                        Some(Event::NotLeader(_)) => Event::NotLeader(None),
                        Some(next) => {
                            may_count |= next == Event::Lost;
                            next
                        }
                    }
                }
            };
        }
    }
}

/// The error when replicas respond but no leader does.
fn without_leader(status: Status) -> Status {
    let failure = Failure::from(status.clone());
    match failure.reason == reason::NOT_LEADER.name {
        true => error::refusal(reason::NO_QUORUM, "no leader was found"),
        false => status,
    }
}

impl Service<Request<Body>> for RpcClient {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let is_for_leader = Rpc::at(request.uri().path()).is_some_and(|rpc| !rpc.is_read());
        let headers = request.headers_mut();
        headers.extend(self.headers.clone());
        if (is_for_leader || self.forwards_reads) && !self.stays_local {
            headers.insert(PASS_ON, HeaderValue::from_static("1"));
        }
        if let Some(met) = &self.met {
            request.extensions_mut().insert(met.clone());
        }
        self.services.call(request)
    }
}
