//! Opens the socket of a channel.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::http::Uri;
use tower::{BoxError, ServiceExt};
use trust::{Connection, Role, Tls};

use crate::names::{self, Names};

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A plain or encrypted socket without vectored writes. `h2` then copies messages of up to 1 KiB into one buffer, which costs
/// less than a system call and a packet for each.
pub(super) struct Socket(pub(super) Box<dyn Stream>);

#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    pub tcp: Duration,
    pub tls: Duration,
}

pub(super) async fn connect(
    to: Uri,
    timeouts: Timeouts,
    tls: Option<(Tls, Role)>,
) -> Result<TokioIo<Socket>, BoxError> {
    let mut tcp = HttpConnector::new_with_resolver(Names);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(timeouts.tcp));
    tcp.set_happy_eyeballs_timeout(Some(names::NEXT));
    let io = tcp.oneshot(to).await?;
    let stream: Box<dyn Stream> = match tls {
        Some((tls, role)) => Box::new(encrypt(io, tls, role, timeouts.tls).await?.into_inner()),
        None => {
            names::worked(io.inner());
            Box::new(io.into_inner())
        }
    };
    Ok(TokioIo::new(Socket(stream)))
}

/// Starts TLS on a new connection, unless the settings allow plaintext to this peer.
pub async fn encrypt(
    io: TokioIo<TcpStream>,
    tls: Tls,
    role: Role,
    timeout: Duration,
) -> Result<TokioIo<Connection>, BoxError> {
    names::worked(io.inner());
    let connected = tokio::time::timeout(timeout, tls.connect(role, io.into_inner())).await;
    Ok(TokioIo::new(connected.map_err(|_| "tcp connect error: no answer to TLS")??))
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into).map_err(|error| match error.kind() {
            // Users see this error, and rustls' own text refers them to its manual.
            kind @ io::ErrorKind::UnexpectedEof => io::Error::new(kind, "the other end closed the connection"),
            _ => error,
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
