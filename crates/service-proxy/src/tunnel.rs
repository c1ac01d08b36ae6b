//! A byte stream over the chunks of [`proto::tunnel`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use proto::tunnel::data_chunk;
use proto::v1::ForwardChunk;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;
use tonic::Status;

/// An agent charges each open call's largest message to its user.
const MAX_CHUNK_BYTES: usize = 8 << 10;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// It has no half-close: dropping it closes both directions.
pub struct Tunnel {
    outgoing: PollSender<ForwardChunk>,
    incoming: BoxStream<'static, Result<ForwardChunk, Status>>,
    chunk: ForwardChunk,
    sent_bytes: u64,
    /// `sent_bytes` when data last arrived, which is where the next request begins.
    request_offset: u64,
    /// Set if the server closed its socket before any of that request reached it.
    pub(crate) is_undelivered: Arc<AtomicBool>,
    /// Set once the agent is stopping and waits for this tunnel to close.
    pub(crate) is_draining: Arc<AtomicBool>,
}

impl Tunnel {
    pub fn new(
        outgoing: mpsc::Sender<ForwardChunk>,
        incoming: BoxStream<'static, Result<ForwardChunk, Status>>,
    ) -> Self {
        Self {
            outgoing: PollSender::new(outgoing),
            incoming: incoming.fuse().boxed(),
            chunk: ForwardChunk::default(),
            sent_bytes: 0,
            request_offset: 0,
            is_undelivered: Arc::default(),
            is_draining: Arc::default(),
        }
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.chunk.data.is_empty() && !self.chunk.end {
            let chunk = ready!(self.incoming.poll_next_unpin(cx)).ok_or(io::ErrorKind::ConnectionAborted)?;
            self.chunk = chunk.map_err(io::Error::other)?;
            if self.chunk.draining {
                self.is_draining.store(true, Ordering::Relaxed);
            }
            if !self.chunk.data.is_empty() {
                self.request_offset = self.sent_bytes;
            }
            if self.chunk.max_read_bytes.is_some_and(|read| read <= self.request_offset && read < self.sent_bytes) {
                self.is_undelivered.store(true, Ordering::Relaxed);
            }
        }
        let length = self.chunk.data.len().min(into.remaining());
        into.put_slice(&self.chunk.data.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let length = bytes.len().min(MAX_CHUNK_BYTES);
        // Reading reports a closed call, after any early response.
        if ready!(self.outgoing.poll_reserve(cx)).is_ok() {
            let data = Bytes::copy_from_slice(&bytes[..length]);
            let _ = self.outgoing.send_item(data_chunk(data));
        } else if self.chunk.end {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        self.sent_bytes += length as u64;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for Tunnel {
    /// Lets the peer end the call. Too many resets would make HTTP/2 close the connection that other tunnels share.
    fn drop(&mut self) {
        let incoming = std::mem::replace(&mut self.incoming, stream::empty().boxed());
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async { tokio::time::timeout(CLOSE_TIMEOUT, incoming.count()).await });
        }
    }
}
