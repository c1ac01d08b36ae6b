//! Streams an instance's response for as long as the caller reads it and has access. An error aborts the client's stream.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::service::{Assignment, OpenRequest};
use crate::{AccessCheck, lock};

pub const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const UNREAD_TIMEOUT: Duration = Duration::from_secs(120);

/// `None` once the response is aborted.
type Shared = Arc<Mutex<Option<Upstream>>>;

pub struct ResponseBody {
    upstream: Shared,
    watchdog: JoinHandle<()>,
}

struct Upstream {
    body: Incoming,
    polled_at: Instant,
    /// Set while the client waits for the instance.
    waker: Option<Waker>,
    _guards: (Assignment, OpenRequest),
}

impl ResponseBody {
    pub fn new(body: Incoming, access: AccessCheck, guards: (Assignment, OpenRequest)) -> Self {
        let upstream = Upstream { body, polled_at: Instant::now(), waker: None, _guards: guards };
        let upstream = Arc::new(Mutex::new(Some(upstream)));
        Self { watchdog: tokio::spawn(watch(upstream.clone(), access)), upstream }
    }
}

/// Runs in a task, since nothing polls the body of a client that does not read.
async fn watch(upstream: Shared, access: AccessCheck) {
    loop {
        sleep(ACCESS_CHECK_INTERVAL).await;
        let is_revoked = access().is_err();
        let is_unread = |it: &Upstream| it.waker.is_none() && it.polled_at.elapsed() >= UNREAD_TIMEOUT;
        if let Some(aborted) = lock(&upstream).take_if(|it| is_revoked || is_unread(it)) {
            return aborted.waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        lock(&self.upstream).take();
        self.watchdog.abort();
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let mut guard = lock(&self.upstream);
        let upstream = guard.as_mut().ok_or("the response was aborted")?;
        let polled = Pin::new(&mut upstream.body).poll_frame(cx);
        upstream.polled_at = Instant::now();
        upstream.waker = polled.is_pending().then(|| cx.waker().clone());
        // Trailers would bypass the header filter.
        Poll::Ready(ready!(polled).transpose()?.filter(Frame::is_data).map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.upstream).as_ref().is_some_and(|it| it.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        lock(&self.upstream).as_ref().map(|it| it.body.size_hint()).unwrap_or_default()
    }
}
