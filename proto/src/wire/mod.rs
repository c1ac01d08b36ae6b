//! A client's connections to replicas and agents: tonic's channel, with our resolver, TLS and keep-alive settings.

mod connector;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::uri::InvalidUri;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::transport::{self, Endpoint};
use tower::{Service, ServiceExt, service_fn};
use trust::{Role, Tls};

use crate::error::normalize;
use connector::Timeouts;

pub use connector::encrypt;

/// A silent connection is pinged after this time, and closed if the ping takes as long again.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const BULK_PING_TIMEOUT: Duration = Duration::from_secs(30);
const BULK_FRAME_BYTES: u32 = 1 << 20;
const TUNNEL_WINDOW_BYTES: u32 = 128 << 10;

/// Calls on one connection. At the server's limit, new calls would wait behind streams that never end, such as those of
/// agents that a follower relays.
const MAX_CALLS_PER_CONNECTION: usize = crate::server::MAX_STREAMS as usize / 2;

/// The body of a response.
pub type Received = Body;

/// Connects on first use, and reconnects after a failure. Clones share the connection; another one opens when it is full.
#[derive(Clone)]
pub struct Channel(Arc<Shared>);

struct Shared {
    endpoint: Endpoint,
    timeouts: Timeouts,
    tls: Option<(Tls, Role)>,
    /// Each call in flight holds a reference to its channel.
    channels: Mutex<Vec<Arc<transport::Channel>>>,
}

impl Shared {
    /// tonic's channel needs a task on a runtime. A client may be created outside a runtime, or outlive one, so the first call
    /// creates that channel, and a later one replaces it if its task is gone.
    fn channel(&self) -> Arc<transport::Channel> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(at) = channels.iter().position(|channel| Arc::strong_count(channel) <= MAX_CALLS_PER_CONNECTION)
        {
            if !matches!((*channels[at]).clone().ready().now_or_never(), Some(Err(_))) {
                return channels[at].clone();
            }
            channels.remove(at);
        }
        let (timeouts, tls) = (self.timeouts, self.tls.clone());
        let connector = service_fn(move |uri| connector::connect(uri, timeouts, tls.clone()));
        let channel = Arc::new(self.endpoint.connect_with_connector_lazy(connector));
        channels.push(channel.clone());
        channel
    }
}

impl Channel {
    /// `addr` is `host:port`. With `tls`, the peer must have the given role.
    pub fn lazy(addr: &str, connect_timeout: Duration, tls: Option<(Tls, Role)>) -> Result<Self, InvalidUri> {
        let authority = addr.split('/').next().unwrap_or(addr);
        let endpoint = Endpoint::from(format!("http://{authority}").parse::<Uri>()?)
            .keep_alive_while_idle(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_INTERVAL);
        let timeouts = Timeouts { tcp: connect_timeout, tls: connect_timeout };
        Ok(Self(Arc::new(Shared { endpoint, timeouts, tls, channels: Mutex::default() })))
    }

    /// Like [`Self::separate`], with another timeout for the handshake of a peer that has accepted the connection.
    pub(crate) fn with_tls_timeout(&self, timeout: Duration) -> Self {
        let (endpoint, tls) = (self.0.endpoint.clone(), self.0.tls.clone());
        let timeouts = Timeouts { tls: timeout, ..self.0.timeouts };
        Self(Arc::new(Shared { endpoint, timeouts, tls, channels: Mutex::default() }))
    }

    /// A channel to the same peer that shares no connection with this one.
    pub(crate) fn separate(&self) -> Self {
        self.with_endpoint(self.0.endpoint.clone())
    }

    /// Like [`Self::separate`], for a large download. On a slow link, the response to a ping queues behind the data.
    pub(crate) fn bulk(&self) -> Self {
        self.with_endpoint(
            self.0.endpoint.clone().max_frame_size(BULK_FRAME_BYTES).keep_alive_timeout(BULK_PING_TIMEOUT),
        )
    }

    /// Like [`Self::separate`], with a connection window so large that unread responses block no other call.
    pub(crate) fn for_tunnels(&self) -> Self {
        let endpoint = self.0.endpoint.clone().keep_alive_timeout(BULK_PING_TIMEOUT);
        self.with_endpoint(
            endpoint
                .initial_stream_window_size(TUNNEL_WINDOW_BYTES)
                .initial_connection_window_size(TUNNEL_WINDOW_BYTES * crate::server::MAX_STREAMS),
        )
    }

    fn with_endpoint(&self, endpoint: Endpoint) -> Self {
        let (timeouts, tls) = (self.0.timeouts, self.0.tls.clone());
        Self(Arc::new(Shared { endpoint, timeouts, tls, channels: Mutex::default() }))
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Received>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Received>, Status>>;

    /// Always ready: each call waits for the connection itself.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = self.0.clone();
        async move {
            let channel = shared.channel();
            let response = (*channel).clone().oneshot(request).await;
            let response = response.map_err(|error| normalize(Status::from_error(Box::new(error))))?;
            let hold_channel = move |status: Status| {
                let _in_use = &channel;
                normalize(status)
            };
            Ok(response.map(|body| Body::new(body.map_err(hold_channel))))
        }
        .boxed()
    }
}
