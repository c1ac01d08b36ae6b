//! What all requests share, and what they need from their replica.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use proto::client::Transport;
use proto::reason;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use trust::PeerInfo;

use crate::problem::Problem;
use crate::sse;

/// Most concurrent long-lived requests: event streams, output, files, and waits for the end of a job.
const MAX_STREAMS: usize = 1_000;

/// What the HTTP API asks its replica.
pub trait Host: Send + Sync + 'static {
    /// `host:port`, at which clients reach the replica.
    fn address(&self) -> String;

    /// The name of the replica's machine.
    fn machine(&self) -> String;

    fn is_secure(&self) -> bool;

    /// A connection to the agent of this machine, made when it is first used; `None` if there is no such machine.
    fn agent(&self, node: &str) -> Option<Transport>;

    /// The proven name of a caller; `None` in an open cluster, and for strangers.
    fn name_of(&self, met: Option<&PeerInfo>, headers: &HeaderMap) -> Option<String>;
}

#[derive(Clone)]
pub(crate) struct AppState {
    pub(crate) host: Arc<dyn Host>,
    streams: Arc<Semaphore>,
}

impl AppState {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        Self { host, streams: Arc::new(Semaphore::new(MAX_STREAMS)) }
    }

    /// Counts a long-lived request until the permit is dropped.
    pub(crate) fn stream_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        self.streams.clone().try_acquire_owned().map_err(|_| {
            let what = "this replica has too many open streams and waiting requests: try another replica";
            proto::error::retry_later(reason::BUSY, what, Duration::from_millis(sse::RETRY_MS)).into()
        })
    }
}
