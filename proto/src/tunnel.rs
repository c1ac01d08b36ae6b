//! Carries a TCP connection over `AgentSteps.Forward`. The client and the agent run the same code.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::v1::ForwardChunk;

/// The capacity for the channel of outgoing chunks.
pub const MAX_BUFFERED_CHUNKS: usize = 4;
const CHUNK_BYTES: usize = 64 << 10;

/// Copies data both ways until each side has shut down its half, or either side fails.
pub async fn copy(
    mut socket: TcpStream,
    incoming: &mut Streaming<ForwardChunk>,
    outgoing: mpsc::Sender<ForwardChunk>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut reader, mut writer) = socket.split();
    let send = async {
        loop {
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            let end = tokio::select! {
                length = reader.read_buf(&mut data) => length? == 0,
                () = outgoing.closed() => true,
            };
            if outgoing.send(ForwardChunk { target: None, data: data.into(), end }).await.is_err() || end {
                return io::Result::Ok(());
            }
        }
    };
    let receive = async {
        while let Some(chunk) = incoming.message().await.map_err(io::Error::other)? {
            writer.write_all(&chunk.data).await?;
            if chunk.end {
                // This fails if the peer has closed too, and its last data must still be sent.
                let _ = writer.shutdown().await;
                return Ok(());
            }
        }
        Err(io::Error::from(io::ErrorKind::ConnectionAborted))
    };
    tokio::try_join!(send, receive).map(drop)
}
