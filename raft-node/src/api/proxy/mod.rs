//! Runs the proxy of `crates/service-proxy/` on a runtime of its own, so that its load delays neither Raft nor the API.
//! Connections come from the optional listener, or through the API from `ares forward`.

mod access;
mod backend;
mod demand;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::OptionFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use proto::server::Connection;
use proto::v1::{ForwardChunk, ForwardTarget};
use proto::{error, reason, tunnel};
use rustix::net::sockopt;
use service_proxy::{Peer, Proxy, Traffic, Tunnel};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};
use web::Site;

use super::Api;
use crate::auth::authenticate::Person;
use crate::runtime::RuntimeGuard;
use access::{Caller, ExpectedOwner};
use backend::ClusterBackend;

/// A client that is unreachable for this long is disconnected, so that it keeps no instance awake.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a stopping replica waits for responses in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Closing a listener resets the connections in its backlog. After a timer, the runtime has seen those, and they are
/// accepted first.
const LISTENER_CLOSE_DELAY: Duration = Duration::from_millis(1);

pub struct ServiceListener {
    pub(super) socket: TcpListener,
    pub(crate) url: String,
}

impl ServiceListener {
    pub(crate) fn new(socket: TcpListener, url: String) -> io::Result<Self> {
        // Accepted sockets inherit these.
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, CLIENT_TIMEOUT / 4)?;
        sockopt::set_tcp_keepintvl(&socket, CLIENT_TIMEOUT / 4)?;
        sockopt::set_tcp_user_timeout(&socket, CLIENT_TIMEOUT.as_millis() as u32)?;
        Ok(Self { socket, url })
    }
}

/// The API's reference to the proxy. It is weak, since the proxy holds the API.
#[derive(Clone, Default)]
pub(super) struct ProxyHandle(Arc<OnceLock<Started>>);

struct Started {
    proxy: Weak<Proxy>,
    runtime: Handle,
    url: Option<String>,
}

impl ProxyHandle {
    /// The listener's base URL.
    pub fn url(&self) -> Option<String> {
        self.0.get()?.url.clone()
    }

    pub fn traffic(&self) -> BTreeMap<String, Traffic> {
        self.running().map(|(proxy, _)| proxy.traffic()).unwrap_or_default()
    }

    fn running(&self) -> Option<(Arc<Proxy>, &Handle)> {
        self.0.get().and_then(|started| Some((started.proxy.upgrade()?, &started.runtime)))
    }
}

/// Dropping it closes all connections.
pub(super) struct ProxyServer {
    proxy: Arc<Proxy>,
    runtime: RuntimeGuard,
    listener: Option<JoinHandle<()>>,
}

impl ProxyServer {
    pub fn start(api: &Api, site: Site, url: Option<String>) -> io::Result<Self> {
        let runtime = RuntimeGuard::for_proxy()?;
        let proxy = Arc::new(Proxy::new(Arc::new(ClusterBackend::new(api.clone(), site))));
        let _ = api.proxy.0.set(Started { proxy: Arc::downgrade(&proxy), runtime: runtime.handle().clone(), url });
        runtime.handle().spawn(demand::report(api.clone(), proxy.clone()));
        Ok(Self { proxy, runtime, listener: None })
    }

    /// Closes the listener when the drain begins, so that load balancers turn to other replicas.
    pub fn accept(&mut self, mut incoming: BoxStream<'static, io::Result<Connection>>) {
        let proxy = self.proxy.clone();
        self.listener = Some(self.runtime.handle().spawn(async move {
            let mut closing = pin!(proxy.stopped().then(|()| sleep(LISTENER_CLOSE_DELAY)));
            loop {
                let mut connection = tokio::select! {
                    biased;
                    Some(Ok(connection)) = incoming.next() => connection,
                    () = &mut closing => return,
                };
                connection.reset_on_abort();
                let mut peer = Peer::default();
                peer.extensions.insert(connection.connect_info());
                tokio::spawn(proxy.clone().serve(connection, peer));
            }
        }));
    }

    /// Refuses new and held requests, and waits for the others.
    pub async fn drain(&mut self) {
        self.proxy.stop();
        let drained = async {
            OptionFuture::from(self.listener.take()).await;
            self.proxy.disconnected().await;
        };
        let _ = timeout(DRAIN_TIMEOUT, drained).await;
    }
}

impl Api {
    /// Serves HTTP for one service on the call's stream, with the call's credential.
    pub(crate) async fn connect_to_service(
        &self,
        request: Request<Streaming<ForwardChunk>>,
    ) -> Result<Response<BoxStream<'static, Result<ForwardChunk, Status>>>, Status> {
        let caller = request.extensions().get::<Person>().cloned().map_or(Caller::Anonymous, Caller::User);
        let mut incoming = request.into_inner();
        let ForwardTarget { service, service_owner, .. } =
            incoming.message().await?.and_then(|first| first.target).unwrap_or_default();
        if caller.check(&self.replica, &service).is_err() {
            access::catch_up(&self.replica).await;
            caller.check(&self.replica, &service)?;
        }
        let (proxy, runtime) =
            self.proxy.running().ok_or_else(|| error::refusal(reason::STOPPING, "this replica is stopping"))?;
        let mut peer = Peer { service: Some(service), ..Peer::default() };
        peer.extensions.insert(caller);
        peer.extensions.insert(ExpectedOwner(service_owner));
        let (outgoing, chunks) = mpsc::channel(tunnel::MAX_BUFFERED_CHUNKS);
        runtime.spawn(proxy.serve(Tunnel::new(outgoing, incoming.boxed()), peer));
        let end = stream::iter([ForwardChunk { end: true, ..Default::default() }]);
        Ok(Response::new(ReceiverStream::new(chunks).chain(end).map(Ok).boxed()))
    }
}
