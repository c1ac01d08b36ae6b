//! Charges a request's messages to its caller before they are buffered.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{StreamExt, stream};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use prost::Message;
use prost::bytes::Bytes;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;

use super::{Call, Polled, Protocol, close, lock};
use crate::{Rpc, error, reason, v1};

/// A gRPC message begins with a compression flag and its length.
const PREFIX_BYTES: usize = 5;
/// Handlers reject larger messages, and stream larger HTTP bodies.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// Fits a job's body, or a step's command with its permit.
const MAX_FIRST_MESSAGE_BYTES: usize = 320 << 10;
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
const PARTNER_MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Limits on the first gRPC message, or the HTTP body, of a caller that is not authenticated yet.
#[derive(Clone, Copy)]
pub struct FirstMessage {
    max_bytes: usize,
    timeout: Duration,
}

impl FirstMessage {
    pub const SMALL: Self = Self { max_bytes: MAX_FIRST_MESSAGE_BYTES, timeout: FIRST_MESSAGE_TIMEOUT };
    /// Partner clusters send their key in the same message as a batch of jobs.
    pub const LARGE: Self = Self { max_bytes: MAX_BUFFERED_BYTES, timeout: PARTNER_MESSAGE_TIMEOUT };
}

impl Call {
    /// Wraps the request's body. `first` applies while the call is anonymous.
    pub fn request(&self, body: Body, first: FirstMessage) -> Body {
        lock(&self.0.request).body = body;
        Body::new(RequestBody {
            call: self.clone(),
            first,
            is_first: true,
            deadline: None,
            prefix_len: 0,
            length: 0,
            received: 0,
        })
    }
}

struct RequestBody {
    call: Call,
    first: FirstMessage,
    is_first: bool,
    deadline: Option<Pin<Box<Sleep>>>,
    /// Of the current message: the prefix bytes seen, the length that they state, and the bytes received after them.
    prefix_len: usize,
    length: u32,
    received: usize,
}

impl RequestBody {
    fn account(&mut self, mut data: &[u8]) -> Result<(), Status> {
        if self.call.0.protocol == Protocol::Http {
            self.received = self.received.saturating_add(data.len());
            return self.charge(self.received);
        }
        while let Some((byte, rest)) = data.split_first() {
            if self.prefix_len < PREFIX_BYTES {
                // The four length bytes shift the flag out.
                (self.length, data) = (self.length << 8 | u32::from(*byte), rest);
                self.prefix_len += 1;
                if self.prefix_len < PREFIX_BYTES {
                    continue;
                }
                self.charge(self.length as usize)?;
            }
            let taken = data.len().min(self.length as usize - self.received);
            (self.received, data) = (self.received + taken, &data[taken..]);
            if self.received == self.length as usize {
                (self.prefix_len, self.received, self.is_first) = (0, 0, false);
            }
        }
        Ok(())
    }

    fn is_anonymous(&self) -> bool {
        self.call.0.grant.get().is_none()
    }

    fn charge(&self, bytes: usize) -> Result<(), Status> {
        let protocol = self.call.0.protocol;
        let max_bytes = self.first.max_bytes;
        if self.is_first && self.is_anonymous() && bytes > max_bytes {
            let reason = if protocol == Protocol::Http { reason::LOGIN_NEEDED } else { reason::TOO_LARGE };
            let message = format!("the request has {bytes} bytes, the limit before authentication is {max_bytes}");
            return Err(error::refusal(reason, message));
        }
        lock(&self.call.0.usage).grow_request(bytes.min(MAX_BUFFERED_BYTES)).map_err(|message| protocol.busy(message))
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        // A unary handler waits for the end of the request. Only reflection keeps an anonymous one open.
        if !self.is_anonymous() || !self.is_first && self.call.0.protocol == Protocol::Grpc(None) {
            return Poll::Pending;
        }
        let timeout = self.first.timeout;
        ready!(self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout))).as_mut().poll(cx));
        Poll::Ready(Status::deadline_exceeded(format!("the request did not arrive within {} s", timeout.as_secs())))
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let polled = lock(&self.call.0.request).poll(cx);
        let checked = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(Ok(()), |data| self.account(data)),
            Poll::Ready(_) => Ok(()),
            Poll::Pending => Err(ready!(self.poll_deadline(cx))),
        };
        let Err(status) = checked else { return polled };
        close(&self.call.0.request, None);
        Poll::Ready(Some(Err(status)))
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.call.0.request).is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        http_body::Body::size_hint(&lock(&self.call.0.request).body)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        close(&self.call.0.request, None);
    }
}

/// The unverified permit in the first message of a body from [`Call::request`]. The message stays in the body.
pub async fn peek_permit(rpc: Rpc, body: &mut Body) -> Result<Option<v1::Permit>, Status> {
    let mut buffer = Vec::new();
    while first_message(&buffer).is_none() {
        let Some(frame) = body.frame().await else { break };
        buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    let permit = first_message(&buffer).and_then(|message| permit_in(rpc, message));
    let peeked = stream::iter([Ok(Frame::data(Bytes::from(buffer)))]);
    *body = Body::new(StreamBody::new(peeked.chain(BodyStream::new(std::mem::take(body)))));
    Ok(permit)
}

fn first_message(buffer: &[u8]) -> Option<&[u8]> {
    let ([_, length @ ..], rest) = buffer.split_first_chunk::<PREFIX_BYTES>()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

fn permit_in(rpc: Rpc, message: &[u8]) -> Option<v1::Permit> {
    match rpc {
        Rpc::AgentLogsReadLog => v1::ReadLogRequest::decode(message).ok()?.permit,
        Rpc::AgentLogsSendInput => v1::InputPiece::decode(message).ok()?.permit,
        Rpc::AgentLogsMeasure => v1::MeasureRequest::decode(message).ok()?.permit,
        Rpc::AgentLogsIdentify => v1::IdentifyRequest::decode(message).ok()?.permit,
        Rpc::AgentFilesFetchFiles => v1::FetchFilesRequest::decode(message).ok()?.permit,
        Rpc::AgentTreesRead => v1::ReadTreeRequest::decode(message).ok()?.permit,
        Rpc::AgentStepsTalk => v1::ToStep::decode(message).ok()?.call?.permit,
        Rpc::AgentStepsForward => v1::ForwardChunk::decode(message).ok()?.target?.permit,
        _ => {
            debug_assert!(!rpc.takes_permit(), "the permit of {rpc:?} could not be revoked");
            None
        }
    }
}
