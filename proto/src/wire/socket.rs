//! The socket under a channel. It sends small requests in one packet: where a socket takes several buffers at once,
//! HTTP/2 passes a message of more than 256 bytes to the system separately; where it takes one buffer, a message of up
//! to 1 KiB is copied behind the earlier ones. A submission has that size, and a copy costs less than a system call and
//! a packet.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::codegen::http::Uri;
use tower::{BoxError, ServiceExt};
use trust::{Connection, Role, Tls};

use crate::names::{self, Names};

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) struct Socket {
    stream: Box<dyn Stream>,
    pub life: Life,
}

/// What is known of the other end. Clones share it.
#[derive(Clone)]
pub(super) struct Life(Arc<Mutex<Option<Instant>>>);

impl Life {
    /// When bytes came last, or the connection began; `None` once it is given up.
    pub fn heard(&self) -> Option<Instant> {
        *self.lock()
    }

    /// The socket's next read fails.
    pub fn give_up(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Socket {
    /// Connects within `patience`, and has as long again for TLS.
    pub async fn open(to: Uri, patience: Duration, tls: Option<(Tls, Role)>) -> Result<Self, BoxError> {
        let mut tcp = HttpConnector::new_with_resolver(Names);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(patience));
        tcp.set_happy_eyeballs_timeout(Some(names::NEXT));
        let io = tcp.oneshot(to).await?;
        let stream: Box<dyn Stream> = match tls {
            Some((tls, role)) => Box::new(encrypt(io, tls, role, patience).await?.into_inner()),
            None => {
                names::worked(io.inner());
                Box::new(io.into_inner())
            }
        };
        Ok(Self { stream, life: Life(Arc::new(Mutex::new(Some(Instant::now())))) })
    }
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

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.life.heard().is_none() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "no answer to a ping")));
        }
        ready!(Pin::new(&mut self.stream).poll_read(cx, into))?;
        *self.life.lock() = Some(Instant::now());
        Poll::Ready(Ok(()))
    }
}

/// `poll_write_vectored` and `is_write_vectored` keep their defaults, which take one buffer: see the top of this file.
impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
