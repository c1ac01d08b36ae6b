//! Serves HTTP/1 or HTTP/2 to one client, and closes the connection when it has no authenticated requests.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::http::Extensions;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::limits::MAX_BUFFER_BYTES;
use crate::{AccessCheck, Proxy};

const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than those of common clients and load balancers, so that they close first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A stopping proxy leaves a new connection open for this long, to refuse its first request. After a reset, the client
/// could not tell whether a retry is safe.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
const MAX_HTTP2_STREAMS: u32 = 128;

/// What is known about a connection's client.
#[derive(Clone, Default)]
pub struct Peer {
    /// Added to each request, for [`Backend::authenticate`](crate::Backend::authenticate).
    pub extensions: Extensions,
    /// The service of all its requests. Otherwise the first segment of each path names one.
    pub service: Option<String>,
}

pub struct Session {
    pub peer: Peer,
    /// Each authenticated request holds a receiver.
    requests: watch::Sender<()>,
    new_request: Notify,
}

impl Session {
    /// Keeps the connection open until the returned check is dropped.
    pub fn keep_open(&self, access: AccessCheck) -> AccessCheck {
        let request = self.requests.subscribe();
        self.new_request.notify_one();
        Box::new(move || {
            let _held = &request;
            access()
        })
    }

    async fn idle(&self) {
        let mut limit = FIRST_REQUEST_TIMEOUT;
        while timeout(limit, self.new_request.notified()).await.is_ok() {
            self.requests.closed().await;
            limit = IDLE_TIMEOUT;
        }
    }
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl Proxy {
    pub fn serve(
        self: Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        peer: Peer,
    ) -> BoxFuture<'static, ()> {
        serve(self, Box::new(io), peer)
    }
}

/// Not generic, so that hyper's server is compiled once.
fn serve(proxy: Arc<Proxy>, io: Box<dyn Io>, peer: Peer) -> BoxFuture<'static, ()> {
    let session = Arc::new(Session { peer, requests: watch::Sender::new(()), new_request: Notify::new() });
    let shared = (proxy.clone(), session.clone());
    let service = service_fn(move |request| {
        let (proxy, session) = shared.clone();
        async move { Ok::<_, Infallible>(proxy.respond(&session, request).await) }.boxed()
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(MAX_BUFFER_BYTES);
    // The connection's window covers all streams, so that a held request's body blocks no other.
    builder
        .http2()
        .max_concurrent_streams(MAX_HTTP2_STREAMS)
        .max_send_buf_size(MAX_BUFFER_BYTES)
        .initial_stream_window_size(MAX_BUFFER_BYTES as u32)
        .initial_connection_window_size(MAX_HTTP2_STREAMS * MAX_BUFFER_BYTES as u32);
    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(io), service).into_owned());
    let earliest_close = Instant::now() + MIN_LIFETIME;
    let open = proxy.connections.subscribe();
    Box::pin(async move {
        let _open = open;
        tokio::select! {
            _ = &mut connection => return,
            () = session.idle() => {}
            () = proxy.stopped().then(|()| sleep_until(earliest_close)) => {}
        }
        connection.as_mut().graceful_shutdown();
        // A request may just have arrived, and the end of its response must be flushed.
        let drained = sleep(CLOSE_TIMEOUT).then(|()| session.requests.closed()).then(|()| sleep(CLOSE_TIMEOUT));
        tokio::select! {
            _ = connection => {}
            () = drained => {}
        }
    })
}
