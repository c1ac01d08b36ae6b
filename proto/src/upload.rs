//! Sends and receives the archive of an upload in chunks.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use prost::bytes::Bytes;
use tonic::{Status, Streaming};

use crate::{Client, Error, Patience, v1};

/// Below the 1 MiB at which reverse proxies commonly limit a request.
pub const CHUNK_BYTES: usize = 1_000_000;
/// How long one chunk may take.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Cluster(#[from] Error),
    #[error("cannot read the archive: {0}")]
    Archive(#[from] io::Error),
}

/// Returns once the archive is durable, with whether any of it had to be sent. `progress` gets the bytes received.
pub async fn send(
    client: &Client,
    user: &str,
    digest: &str,
    archive: &File,
    mut progress: impl FnMut(u64),
) -> Result<bool, SendError> {
    let timeouts = Patience { call: client.patience.call.max(CHUNK_TIMEOUT), ..client.patience };
    let client = client.with_patience(timeouts).doubling_to(CHUNK_TIMEOUT);
    let size = archive.metadata()?.len();
    let mut request = v1::PutUploadRequest { user: user.into(), digest: digest.into(), size, ..Default::default() };
    let mut has_sent = false;
    loop {
        let reply = client.put_upload(&request).await?;
        if reply.durable {
            return Ok(has_sent);
        }
        progress(reply.received);
        let mut data = vec![0; size.saturating_sub(reply.received).min(CHUNK_BYTES as u64) as usize];
        archive.read_exact_at(&mut data, reply.received)?;
        has_sent |= !data.is_empty();
        (request.offset, request.data) = (reply.received, data.into());
    }
}

/// `None` at the end of the archive.
pub async fn next_chunk(chunks: &mut Streaming<v1::UploadChunk>) -> Result<Option<Bytes>, Status> {
    let next = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await;
    Ok(next.map_err(|_| Status::unavailable("the transfer stalled"))??.map(|chunk| chunk.data))
}
