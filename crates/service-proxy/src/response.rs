//! Streams an instance's response for as long as the caller has access. An error aborts the client's stream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::AccessCheck;
use crate::service::{Assignment, OpenRequest};

pub const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub struct ResponseBody {
    body: Incoming,
    access: AccessCheck,
    checks: Interval,
    _guards: (Assignment, OpenRequest),
}

impl ResponseBody {
    pub fn new(body: Incoming, access: AccessCheck, guards: (Assignment, OpenRequest)) -> Self {
        let mut checks = interval_at(Instant::now() + ACCESS_CHECK_INTERVAL, ACCESS_CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { body, access, checks, _guards: guards }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        while self.checks.poll_tick(cx).is_ready() {
            (self.access)()?;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        // Trailers would bypass the header filter.
        Poll::Ready(frame.filter(Frame::is_data).map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
