//! Receives the archive of an upload, whole or in parts, and passes it on to the leader in chunks.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use bytes::BytesMut;
use futures::StreamExt;
use proto::upload::CHUNK_BYTES;
use proto::{error, reason, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

const READ_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct PutParams {
    /// SHA-256 of the whole archive, in lowercase hex.
    #[schemars(length(min = 64, max = 64))]
    digest: String,
    /// Size of the whole archive in bytes, if the body is partial or empty.
    #[schemars(range(min = 1))]
    size: Option<u64>,
    /// The body's offset in the archive. Requires size.
    offset: u64,
}

/// The progress of an upload.
#[derive(Serialize, JsonSchema)]
pub(super) struct UploadProgress {
    /// The offset of the next part. It can decrease after an election.
    received: u64,
    /// A majority of replicas has the whole archive. Always true for a request without size.
    durable: bool,
}

pub(super) async fn put(
    cx: Context,
    Params(params): Params<PutParams>,
    body: Body,
) -> Result<Json<UploadProgress>, Problem> {
    let length = || cx.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
    let (size, offset) = (params.size.or_else(length).unwrap_or(0), params.offset);
    let mut request =
        v1::PutUploadRequest { user: cx.user.clone(), digest: params.digest, size, offset, ..Default::default() };
    // Checks the caller and the limits before any of the body is read.
    let mut reply = cx.rpc.read(call!(uploads, put, request)).await?;
    let _permit = cx.state.stream_permit()?;
    let (mut frames, mut buffer) = (body.into_data_stream().fuse(), BytesMut::new());
    loop {
        while buffer.len() < CHUNK_BYTES {
            match tokio::time::timeout(READ_TIMEOUT, frames.next()).await {
                Ok(Some(Ok(frame))) => buffer.extend_from_slice(&frame),
                Ok(None) => break,
                Ok(Some(Err(error))) => return Err(crate::validation::unreadable_body(error.into())),
                Err(_) => return Err(Problem::bad_request("the request body is incomplete".to_owned())),
            }
        }
        request.offset += request.data.len() as u64;
        request.data = buffer.split_to(buffer.len().min(CHUNK_BYTES)).freeze();
        // Without data, a call waits for the other replicas.
        if request.data.is_empty() && (reply.durable || reply.received < size) {
            break;
        }
        if !reply.durable {
            reply = cx.rpc.read(call!(uploads, put, request)).await?;
        }
    }
    if params.size.is_none() && !reply.durable {
        return Err(error::refusal(reason::NO_QUORUM, "the leader changed during the upload: send it again").into());
    }
    Ok(Json(UploadProgress { received: reply.received, durable: reply.durable }))
}
