//! What all requests share, and what they need from their replica.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::HeaderMap;
use proto::client::Transport;
use proto::reason;
use proto::server::Quota;
use proto::server::calls::Call;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use trust::PeerInfo;

use crate::problem::Problem;
use crate::sse;

/// Most concurrent long-lived requests: event streams, output, files, and waits for the end of a job.
const MAX_STREAMS: usize = 4_000;
const MAX_STREAMS_PER_USER: usize = 1_000;

pub(crate) type StreamPermit = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// What the HTTP API asks its replica.
pub trait Host: Send + Sync + 'static {
    /// `host:port`, at which clients reach the replica.
    fn address(&self) -> String;

    /// The name of the replica's machine.
    fn machine(&self) -> String;

    fn is_secure(&self) -> bool;

    /// A connection to the agent of this machine, made when it is first used; `None` if there is no such machine.
    fn agent(&self, node: &str) -> Option<Transport>;

    /// A client of the cluster, for the calls that need no login.
    fn client(&self) -> Option<proto::Client>;

    /// The authenticated user; `None` in an open cluster or without valid credentials.
    fn name_of(&self, met: Option<&PeerInfo>, headers: &HeaderMap) -> Option<String>;

    /// Whether the host itself signs the browser in and out, as `ares open` does.
    fn has_own_session(&self) -> bool {
        false
    }

    /// Counts a request against its caller's limits; `None` if there are none.
    fn admit(&self, _peer: Option<&PeerInfo>, _headers: &HeaderMap) -> Result<Option<Call>, Status> {
        Ok(None)
    }
}

#[derive(Clone)]
pub(crate) struct AppState {
    pub(crate) host: Arc<dyn Host>,
    streams: Arc<Semaphore>,
    user_streams: Quota,
    /// The authenticated user of the current request; empty if there is none.
    pub(crate) user: String,
}

impl AppState {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        Self {
            host,
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            user_streams: Quota::new(MAX_STREAMS_PER_USER),
            user: String::new(),
        }
    }

    /// Counts a long-lived request until the permit is dropped.
    pub(crate) fn stream_permit(&self) -> Result<StreamPermit, Problem> {
        self.user_streams.try_acquire(&self.user, 1).zip(self.streams.clone().try_acquire_owned().ok()).ok_or_else(
            || {
                let what = "this replica has too many open streams and waiting requests: try another replica";
                proto::error::retry_later(reason::BUSY, what, Duration::from_millis(sse::RETRY_MS)).into()
            },
        )
    }
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
