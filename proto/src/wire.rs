//! The client's connections, which send small requests in one packet. Where a socket takes several buffers at once,
//! HTTP/2 passes a message of more than 256 bytes to the system separately; where it takes one buffer, a message of up
//! to 1 KiB is copied behind the earlier ones. A submission has that size, and a copy costs less than a system call and
//! a packet.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tower::BoxError;
use tower::util::{MapResponse, ServiceExt};
use trust::{Connection, Role, Tls};

use crate::names::{self, Names};

/// A connection to `endpoint`, made when it is first used, within `patience`. In a secure cluster it is encrypted, and
/// the machine there must have the given role.
pub fn connect_lazy(endpoint: &Endpoint, patience: Duration, tls: Option<(Tls, Role)>) -> Channel {
    let mut tcp = HttpConnector::new_with_resolver(Names);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(patience));
    tcp.set_happy_eyeballs_timeout(Some(names::NEXT));
    if let Some((tls, role)) = tls {
        let encrypted = tcp.and_then(move |io| encrypt(io, tls, role, patience));
        let connector = encrypted.map_response(|io: TokioIo<Connection>| TokioIo::new(OneBuffer(io.into_inner())));
        return endpoint.connect_with_connector_lazy(connector);
    }
    let connector: MapResponse<_, _> = tcp.map_response(|io: TokioIo<TcpStream>| {
        names::worked(io.inner());
        TokioIo::new(OneBuffer(io.into_inner()))
    });
    endpoint.connect_with_connector_lazy(connector)
}

/// Begins TLS on a new connection, if the settings don't let it go on without.
pub async fn encrypt(
    io: TokioIo<TcpStream>,
    tls: Tls,
    role: Role,
    patience: Duration,
) -> Result<TokioIo<Connection>, BoxError> {
    names::worked(io.inner());
    let connected = tokio::time::timeout(patience, tls.connect(role, io.into_inner())).await;
    Ok(TokioIo::new(connected.map_err(|_| "tcp connect error: no answer to TLS")??))
}

/// A stream that takes one buffer at a time; see the top of this file.
struct OneBuffer<S>(S);

impl<S: AsyncRead + Unpin> AsyncRead for OneBuffer<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

/// `poll_write_vectored` and `is_write_vectored` keep their defaults, which take one buffer: overriding them would undo
/// this type.
impl<S: AsyncWrite + Unpin> AsyncWrite for OneBuffer<S> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_takes_one_buffer_at_a_time() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        assert!(stream.is_write_vectored() && !OneBuffer(stream).is_write_vectored());
    }
}
