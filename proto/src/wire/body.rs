//! The bodies of requests and answers on a stream of HTTP/2.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use h2::{Reason, RecvStream, SendStream};
use http_body::{Body as _, Frame};
use prost::bytes::Bytes;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;

/// The status of a call whose stream or connection has failed.
pub(super) fn broken(error: h2::Error) -> Status {
    match error.get_io() {
        // The words of TLS for it are made for programmers.
        Some(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => {
            Status::unknown("the other end closed the connection")
        }
        Some(cause) => Status::unknown(format!("the connection broke: {cause}")),
        None => Status::from_error(Box::new(error)),
    }
}

/// An answer's body. The sender may send as much more as is taken from it.
#[derive(Debug)]
pub struct Received(pub(super) RecvStream);

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match ready!(self.0.poll_data(cx)) {
            Some(Ok(data)) => {
                // It fails for more than was received alone.
                let _ = self.0.flow_control().release_capacity(data.len());
                Ok(Some(Frame::data(data)))
            }
            Some(Err(error)) => Err(error),
            None => ready!(self.0.poll_trailers(cx)).map(|trailers| trailers.map(Frame::trailers)),
        };
        // A server that has answered in full resets the stream in this way if the request goes on (RFC 9113, 8.1).
        let frame = frame.or_else(|error| match error.is_reset() && error.reason() == Some(Reason::NO_ERROR) {
            true => Ok(None),
            false => Err(broken(error)),
        });
        Poll::Ready(frame.transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

/// A request's body on its way.
struct Sending {
    body: Body,
    stream: SendStream<Bytes>,
    /// The next piece, which waits until the receiver has room.
    held: Option<Frame<Bytes>>,
    has_begun: bool,
}

/// Sends a request's body. One message goes out at once; only a stream of them needs a task.
pub(super) fn send(body: Body, stream: SendStream<Bytes>) -> Option<AbortHandle> {
    let mut sending = Sending { body, stream, held: None, has_begun: false };
    // A failure shows in the answer.
    let goes_on = sending.poll(&mut Context::from_waker(Waker::noop())).is_pending();
    goes_on.then(|| tokio::spawn(poll_fn(move |cx| sending.poll(cx))).abort_handle())
}

impl Sending {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        loop {
            let Poll::Ready(next) = self.poll_next(cx) else {
                return self.stream.poll_reset(cx).map_ok(drop);
            };
            match next.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) if !self.body.is_end_stream() => self.stream.send_data(data, false)?,
                Some(Ok(Ok(last))) => return Poll::Ready(self.stream.send_data(last, true)),
                // Requests of gRPC have no trailers.
                Some(Ok(Err(_))) | None => return Poll::Ready(self.stream.send_data(Bytes::new(), true)),
                Some(Err(_)) => {
                    self.stream.send_reset(Reason::CANCEL);
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }

    /// The next frame of the body, once it may go out. `h2` keeps whatever it is given, so each piece after the first waits for
    /// room. That is asked for only with a piece in hand, since other streams lack it meanwhile.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.held.is_none() {
            let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
            let has_data = matches!(&next, Some(Ok(frame)) if frame.data_ref().is_some_and(|data| !data.is_empty()));
            if !has_data || !std::mem::replace(&mut self.has_begun, true) {
                return Poll::Ready(next);
            }
            self.held = next.and_then(Result::ok);
            self.stream.reserve_capacity(1);
        }
        // On a stream that has ended, sending fails.
        while self.stream.capacity() == 0 && matches!(ready!(self.stream.poll_capacity(cx)), Some(Ok(_))) {}
        Poll::Ready(self.held.take().map(Ok))
    }
}
