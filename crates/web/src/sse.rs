//! Constants of server-sent events.

use std::time::Duration;

pub(crate) const MEDIA_TYPE: &str = "text/event-stream";
/// The header with which a client resumes a stream. Browsers send it by themselves.
pub(crate) const LAST_EVENT_ID: &str = "last-event-id";
/// An idle stream sends a comment this often, so that proxies keep it open and dead clients are noticed.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client should wait before it reconnects.
pub(crate) const RETRY_MS: u64 = 1_000;
