//! The simulated network's sockets, in place of the machine's.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use trust::{AllowedAccounts, Tls};
use turmoil::net::TcpStream;

pub use turmoil::net::TcpListener;

pub async fn listen(addr: std::net::SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(addr).await
}

/// The port on which simulated replicas talk.
pub const PORT: u16 = 7_400;

/// The simulated network never retransmits, so only this timeout detects a connection that lost data.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that opens when it is first used. Simulated clusters are open.
pub fn connect_lazy(endpoint: Endpoint, _: Option<Tls>) -> Channel {
    endpoint.keep_alive_timeout(KEEP_ALIVE_TIMEOUT).connect_with_connector_lazy(tower::service_fn(
        |uri: Uri| async move {
            let host = uri.host().unwrap_or_default().to_owned();
            let stream = TcpStream::connect((host.clone(), uri.port_u16().unwrap_or(PORT))).await?;
            Ok::<_, io::Error>(TokioIo::new(Link { stream, host, retransmit: None }))
        },
    ))
}

/// Always true: simulated replicas have no port for clients.
pub async fn opens(_: &str, _: Duration) -> bool {
    true
}

thread_local! {
    static NARROW: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Loses large packets to these hosts from this call on; small ones arrive.
pub fn narrow(hosts: BTreeSet<String>) {
    NARROW.set(hosts);
}

/// A connection that this host opened.
struct Link {
    stream: TcpStream,
    host: String,
    /// The retransmission timer, set while a large packet is being dropped.
    retransmit: Option<Pin<Box<Sleep>>>,
}

/// Packets above this size count as large: heartbeats and votes are smaller.
const LARGE: usize = 300;
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

impl AsyncRead for Link {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        while buf.len() > LARGE && NARROW.with_borrow(|hosts| hosts.contains(&self.host)) {
            let sleep = self.retransmit.get_or_insert_with(|| Box::pin(tokio::time::sleep(RETRANSMIT_DELAY)));
            ready!(sleep.as_mut().poll(cx));
            self.retransmit = None;
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Accepts connections.
pub fn incoming(listener: TcpListener, _: Option<Tls>, _: AllowedAccounts) -> impl Stream<Item = io::Result<Accepted>> {
    futures::stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|(stream, _)| Accepted(stream));
        Some((accepted, listener))
    })
}

/// An accepted connection, with the traits that tonic needs.
pub struct Accepted(TcpStream);

impl Connected for Accepted {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
