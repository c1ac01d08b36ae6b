//! Charges a response's frames to its caller until they are written to the socket.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http_body::{Frame, SizeHint};
use prost::bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use super::{Call, Polled, Protocol, close, lock};

/// The start of each response is free, so that a caller at its limit still gets acknowledgements and errors.
const FREE_BYTES: usize = 4 << 10;

impl Call {
    /// Wraps the response's body.
    pub fn response(self, body: Body) -> Body {
        lock(&self.0.response).body = body;
        lock(&self.0.registry).push(Arc::downgrade(&self.0));
        Body::new(ResponseBody { call: self, sent: 0 })
    }
}

struct ResponseBody {
    call: Call,
    sent: usize,
}

struct Charged {
    data: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl ResponseBody {
    fn charge(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
        let Some(bytes) = frame.data_ref().map(Bytes::len) else { return Ok(frame) };
        self.sent = self.sent.saturating_add(bytes);
        if self.sent <= FREE_BYTES {
            return Ok(frame);
        }
        // Not BUSY, which promises that the request had no effect.
        let _permit = lock(&self.call.0.usage).reserve(bytes).map_err(Status::unavailable)?;
        Ok(frame.map_data(|data| Bytes::from_owner(Charged { data, _permit })))
    }

    fn fail(&self, status: Status) -> Result<Frame<Bytes>, Status> {
        close(&self.call.0.response, None);
        self.call.abort(&status);
        if self.call.0.protocol == Protocol::Http {
            return Err(status);
        }
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let frame = ready!(lock(&self.call.0.response).poll(cx));
        Poll::Ready(frame.map(|frame| frame.and_then(|frame| self.charge(frame)).or_else(|status| self.fail(status))))
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.call.0.response).is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        http_body::Body::size_hint(&lock(&self.call.0.response).body)
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        close(&self.call.0.response, None);
    }
}
