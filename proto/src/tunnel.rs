//! Carries a TCP connection over `AgentSteps.Forward`. The client and the agent run the same code.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::{Stream, TryStreamExt};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tonic::codegen::Bytes;
use tonic::{Status, Streaming};

use crate::v1::ForwardChunk;

/// The capacity for the channel of outgoing chunks.
pub const MAX_BUFFERED_CHUNKS: usize = 4;
const CHUNK_BYTES: usize = 64 << 10;
/// The h2 crate counts unread frames below this size, and closes the connection long before they fill its window.
const MIN_CHUNK_BYTES: usize = 256;

/// A chunk that a reader can leave unread for any time.
pub fn data_chunk(data: Bytes) -> ForwardChunk {
    static ZEROS: [u8; MIN_CHUNK_BYTES] = [0; MIN_CHUNK_BYTES];
    let padding = Bytes::from_static(&ZEROS[..MIN_CHUNK_BYTES.saturating_sub(data.len())]);
    ForwardChunk { data, padding, ..Default::default() }
}

/// Copies data both ways until each side has shut down its half, or either side fails.
///
/// Give the socket a linger time of zero if its peer must not take a broken tunnel for the end of the data. Closing it
/// then resets the connection, even if this process is killed. The option is cleared once all data has arrived.
pub async fn copy(
    socket: TcpStream,
    incoming: &mut Streaming<ForwardChunk>,
    outgoing: mpsc::Sender<ForwardChunk>,
) -> io::Result<()> {
    copy_chunks(socket, incoming, outgoing).await
}

/// Like [`copy`], for any stream of chunks.
pub async fn copy_chunks(
    mut socket: TcpStream,
    mut incoming: impl Stream<Item = Result<ForwardChunk, Status>> + Unpin,
    outgoing: mpsc::Sender<ForwardChunk>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (reader, mut writer) = socket.split();
    let (written, write_failed) = (AtomicU64::new(0), AtomicBool::new(false));
    let last_chunk = |end: bool| {
        // Even after a reset: the peer may have read everything and then aborted.
        let max_read_bytes = Some(written.load(Ordering::Relaxed));
        ForwardChunk { end, max_read_bytes, ..Default::default() }
    };
    let send = async {
        loop {
            tokio::select! {
                ready = reader.readable() => ready?,
                () = outgoing.closed() => return io::Result::Ok(()),
            }
            // Allocated only now, so that an idle connection holds no buffer.
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            let chunk = match reader.try_read_buf(&mut data) {
                Ok(0) if write_failed.load(Ordering::Relaxed) => return Err(io::ErrorKind::BrokenPipe.into()),
                Ok(0) => last_chunk(true),
                Ok(_) => data_chunk(data.into_boxed_slice().into()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error),
            };
            let end = chunk.end;
            if outgoing.send(chunk).await.is_err() || end {
                return Ok(());
            }
        }
    };
    let receive = async {
        while let Some(chunk) = incoming.try_next().await.map_err(io::Error::other)? {
            if writer.write_all(&chunk.data).await.is_err() {
                // The peer may have responded before it closed, and that data must still be sent.
                write_failed.store(true, Ordering::Relaxed);
                return Ok(());
            }
            written.fetch_add(chunk.data.len() as u64, Ordering::Relaxed);
            if chunk.end {
                let _ = rustix::net::sockopt::set_socket_linger(writer.as_ref(), None);
                // This fails if the peer has closed too, and its last data must still be sent.
                let _ = writer.shutdown().await;
                return Ok(());
            }
        }
        Err(io::Error::from(io::ErrorKind::ConnectionAborted))
    };
    let result = tokio::try_join!(send, receive).map(drop);
    if result.as_ref().is_err_and(|it| matches!(it.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe))
    {
        let _ = outgoing.try_send(last_chunk(false));
    }
    if write_failed.load(Ordering::Relaxed) { Err(io::ErrorKind::BrokenPipe.into()) } else { result }
}
