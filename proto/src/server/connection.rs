//! An accepted connection, which fails unless the client begins HTTP in time.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;
use tonic::transport::server::Connected;
use trust::socket_owner::Owner;
use trust::{Accepted, PeerInfo, Via};

use super::handshakes::Handshake;

/// The length of the HTTP/2 preface, for which hyper waits without a timeout. After it, keep-alive pings or the header
/// timeout of HTTP/1 apply.
const PREFACE_BYTES: usize = 24;

pub struct Connection {
    stream: Accepted,
    denied: Option<Owner>,
    /// `None` once it has arrived.
    preface: Option<Preface>,
    resets_on_drop: bool,
    _permit: OwnedSemaphorePermit,
    /// Its share of the limits on users' connections.
    pub(super) user_permits: Vec<OwnedSemaphorePermit>,
}

struct Preface {
    /// Bytes that must arrive before the deadline.
    missing: usize,
    deadline: Pin<Box<Sleep>>,
    handshake: Handshake,
}

impl Preface {
    fn is_overdue(&mut self, cx: &mut Context<'_>) -> bool {
        self.deadline.poll_unpin(cx).is_ready() || self.handshake.poll_unpin(cx).is_ready()
    }
}

/// The request extension that [`admit`](super::admit) reads.
#[derive(Clone)]
pub struct ConnectionInfo {
    pub(super) met: PeerInfo,
    pub(super) denied: Option<Owner>,
}

impl Connection {
    /// `denied`: the client's account, if it is not allowed.
    pub(super) fn new(
        stream: Accepted,
        denied: Option<Owner>,
        timeout: Duration,
        handshake: Handshake,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            stream,
            denied,
            preface: Some(Preface {
                missing: PREFACE_BYTES,
                deadline: Box::pin(tokio::time::sleep(timeout)),
                handshake,
            }),
            resets_on_drop: false,
            _permit: permit,
            user_permits: Vec::new(),
        }
    }

    /// Whether the client presented the certificate of a replica or an agent.
    pub fn is_machine(&self) -> bool {
        matches!(self.stream.connect_info().via, Via::Tls(Some(_)))
    }

    /// Makes a drop without a shutdown reset the connection. An HTTP/1.0 client takes a close for the end of a body.
    pub fn reset_on_abort(&mut self) {
        self.resets_on_drop = true;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.resets_on_drop {
            let _ = self.stream.socket().set_zero_linger();
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        ConnectionInfo { met: self.stream.connect_info(), denied: self.denied }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, into);
        let Some(preface) = &mut self.preface else { return read };
        preface.missing = preface.missing.saturating_sub(into.filled().len() - before);
        if preface.missing == 0 {
            self.preface = None;
        } else if read.is_pending() && preface.is_overdue(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.resets_on_drop = false;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
