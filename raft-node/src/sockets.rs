//! The sockets between replicas. In a simulation, `simulated::sockets` replaces this module.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures::Stream;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use proto::names::{self, Names};
use proto::server::{self, Connection, Port};
use proto::wire::encrypt;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tower::util::{MapResponse, ServiceExt};
use trust::{AllowedAccounts, Role, Tls};

pub use proto::server::listen;
pub use tokio::net::TcpListener;

/// Data must reach the other machine's kernel within this time. Otherwise the link counts as cut, and the connection is
/// replaced.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a connection to a host name may take, since its first addresses may be unreachable.
const HOSTNAME_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
/// How long a keep-alive answer may take. The ping waits in the kernel's buffers behind all earlier data: over a slow
/// link up to a minute.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection that opens when it is first used, encrypted in a secure cluster.
pub fn connect_lazy(endpoint: Endpoint, tls: Option<Tls>) -> Channel {
    let mut http = HttpConnector::new_with_resolver(Names);
    http.enforce_http(false);
    http.set_nodelay(true);
    http.set_tcp_user_timeout(Some(DELIVERY_TIMEOUT));
    let timeout = endpoint.get_connect_timeout().unwrap_or_default().max(HOSTNAME_CONNECT_TIMEOUT);
    http.set_connect_timeout(Some(timeout));
    http.set_happy_eyeballs_timeout(Some(names::NEXT));
    let is_address = |host: &str| host.starts_with('[') || host.parse::<IpAddr>().is_ok();
    let by_name = !endpoint.uri().host().is_some_and(is_address);
    let endpoint = if by_name { endpoint.connect_timeout(timeout) } else { endpoint };
    if let Some(tls) = tls {
        let encrypted = http.and_then(move |io| encrypt(io, tls, Role::Replica, DELIVERY_TIMEOUT));
        return endpoint.keep_alive_timeout(KEEP_ALIVE_TIMEOUT).connect_with_connector_lazy(encrypted);
    }
    let connector: MapResponse<_, _> = http.map_response(|io: TokioIo<TcpStream>| {
        names::worked(io.inner());
        io
    });
    endpoint.keep_alive_timeout(KEEP_ALIVE_TIMEOUT).connect_with_connector_lazy(connector)
}

/// Whether a connection to this address can be opened. Nothing is sent over it.
pub async fn opens(addr: &str, within: Duration) -> bool {
    tokio::time::timeout(within, names::connect(addr)).await.is_ok_and(|opened| opened.is_ok())
}

/// Accepts connections of other replicas.
pub fn incoming(
    listener: TcpListener,
    tls: Option<Tls>,
    allowed: AllowedAccounts,
) -> impl Stream<Item = io::Result<Connection>> {
    server::incoming(listener, Port::Peers, tls, allowed)
}
