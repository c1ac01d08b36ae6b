//! A fast path for frequent unary calls with one small, single-frame message each way. It avoids tonic's per-call
//! allocations. Anything else is passed to tonic unchanged, so only tonic handles limits, compression and errors.

#![allow(deprecated)]

use std::future::ready;

use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use prost::Message;
use prost::bytes::{BufMut, Bytes};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http::header::{CONTENT_TYPE, TE};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Extensions, Status};

use crate::Rpc;
use crate::codec::Codec;

/// Before each message: whether it is compressed, and its length.
const PREFIX: usize = 5;
/// Largest frame on the fast path: HTTP/2's default frame size.
const SMALL: usize = 16 << 10;
const OK: HeaderValue = HeaderValue::from_static("0");

/// A message as it is sent.
pub fn framed(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX + len);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    message.encode_raw(&mut bytes);
    bytes.into()
}

/// A call with a message from [`framed`].
pub fn request(rpc: Rpc, message: Bytes) -> Request<Body> {
    let mut request = Request::new(Body::new(Full::new(message)));
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, Uri::from(PathAndQuery::from_static(rpc.path())));
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    request.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    request
}

/// The message of a request; otherwise the body as it was, for tonic.
pub async fn asked<M: Message + Default>(headers: &HeaderMap, body: Body) -> Result<M, Body> {
    match headers.contains_key("grpc-encoding") {
        true => Err(body),
        false => read(body, |trailers| trailers.is_none()).await,
    }
}

pub fn answer(reply: Result<impl Message, Status>) -> Response<Body> {
    let message = match reply {
        Ok(reply) => framed(&reply),
        Err(status) => return status.into_http(),
    };
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, OK)]);
    let frames = [Frame::data(message), Frame::trailers(trailers)].map(Ok::<_, Status>);
    let mut answer = Response::new(Body::new(StreamBody::new(stream::iter(frames))));
    answer.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    answer
}

/// Decodes a response whose message has at most `most` bytes.
pub async fn answered<M, B>(answer: Response<B>, most: usize) -> Result<tonic::Response<M>, Status>
where
    M: Message + Default + 'static,
    B: http_body::Body<Data = Bytes, Error = Status> + Send + Unpin + 'static,
{
    let (head, body) = answer.into_parts();
    let is_ok = |trailers: Option<&HeaderMap>| trailers.is_some_and(|them| them.get(Status::GRPC_STATUS) == Some(&OK));
    let body = match head.status == StatusCode::OK && !head.headers.contains_key(Status::GRPC_STATUS) {
        true => read(body, is_ok).await,
        false => Err(Body::new(body)),
    };
    match body {
        Ok(reply) => Ok(tonic::Response::from_parts(MetadataMap::from_headers(head.headers), reply, Extensions::new())),
        Err(body) => Box::pin(by_tonic(Response::from_parts(head, body), most)).await,
    }
}

/// Lets tonic decode a response, by replaying it to a dummy call.
async fn by_tonic<M>(answer: Response<Body>, most: usize) -> Result<tonic::Response<M>, Status>
where
    M: Message + Default + 'static,
{
    let mut answer = Some(answer);
    let server = tower::service_fn(move |_| ready(answer.take().ok_or_else(|| Status::internal("asked twice"))));
    let mut grpc = Grpc::new(server).max_decoding_message_size(most);
    grpc.unary(tonic::Request::new(()), PathAndQuery::from_static("/"), Codec::<(), M>::default()).await
}

/// Decodes a body that is one small frame with exactly one message and ends correctly. Otherwise returns the body.
async fn read<M, B>(mut body: B, ends_well: impl Fn(Option<&HeaderMap>) -> bool) -> Result<M, Body>
where
    M: Message + Default,
    B: http_body::Body<Data = Bytes, Error = Status> + Send + Unpin + 'static,
{
    let first = body.frame().await;
    let Some(message) = data(&first).and_then(alone) else { return Err(rejoined([first], body)) };
    let mut next = if body.is_end_stream() { None } else { body.frame().await };
    // Some senders end with an empty frame.
    if data(&next).is_some_and(Bytes::is_empty) {
        next = body.frame().await;
    }
    let is_whole = match &next {
        None => ends_well(None),
        Some(Ok(frame)) => frame.is_trailers() && ends_well(frame.trailers_ref()),
        Some(Err(_)) => false,
    };
    is_whole.then(|| M::decode(message).ok()).flatten().ok_or_else(|| rejoined([first, next], body))
}

/// What a body yields; `None` at its end.
type Next = Option<Result<Frame<Bytes>, Status>>;

fn data(next: &Next) -> Option<&Bytes> {
    next.as_ref()?.as_ref().ok()?.data_ref()
}

/// The message, if the frame contains exactly one.
fn alone(piece: &Bytes) -> Option<Bytes> {
    let (&[0, ref len @ ..], message) = piece.split_first_chunk::<PREFIX>()? else { return None };
    (piece.len() <= SMALL && u32::from_be_bytes(*len) as usize == message.len()).then(|| piece.slice(PREFIX..))
}

/// A body with the frames that were taken from it.
fn rejoined<B, const N: usize>(taken: [Next; N], rest: B) -> Body
where
    B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
{
    let rest = taken.iter().all(Option::is_some).then(|| BodyStream::new(rest));
    Body::new(StreamBody::new(stream::iter(taken.into_iter().flatten()).chain(stream::iter(rest).flatten())))
}

#[cfg(test)]
mod tests;
