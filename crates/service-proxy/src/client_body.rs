//! A request body that fails unless the client completes it. hyper takes an HTTP/2 reset with NO_ERROR for its end.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::Version;
use hyper::body::{Body, Frame, Incoming, SizeHint};

pub struct ClientBody {
    pub incoming: Incoming,
    pub version: Version,
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Poll::Ready(match ready!(Pin::new(&mut self.incoming).poll_frame(cx)) {
            None if self.version == Version::HTTP_2 && !self.incoming.is_end_stream() => {
                Some(Err(io::ErrorKind::UnexpectedEof.into()))
            }
            frame => frame.map(|result| result.map_err(io::Error::other)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
