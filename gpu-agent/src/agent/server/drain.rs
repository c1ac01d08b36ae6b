//! Lets services finish their responses before the agent exits. They pass through its tunnels, and the proxy cannot
//! repeat a request that an instance has received.

use std::time::Duration;

use proto::{error, reason};
use tokio::sync::watch;
use tonic::Status;

/// How long a stopping agent waits for responses in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Holds whether the agent is stopping. Each open tunnel has a receiver.
#[derive(Clone, Default)]
pub struct Drain(watch::Sender<bool>);

/// Delays the agent's exit until it is dropped.
pub struct OpenTunnel(watch::Receiver<bool>);

impl Drain {
    /// After a refusal, the proxy holds the request or sends it to another instance.
    pub fn admit(&self) -> Result<OpenTunnel, Status> {
        let is_stopping = self.0.subscribe();
        if *is_stopping.borrow() {
            return Err(error::refusal(reason::STOPPING, "its agent is stopping"));
        }
        Ok(OpenTunnel(is_stopping))
    }

    /// Refuses new tunnels, and waits for the open ones to close.
    pub async fn run(self) {
        self.0.send_replace(true);
        if tokio::time::timeout(DRAIN_TIMEOUT, self.0.closed()).await.is_err() {
            tracing::warn!(connections = self.0.receiver_count(), "aborting the responses of services");
        }
    }
}

impl OpenTunnel {
    /// Completes when the agent begins to stop.
    pub async fn stopping(&mut self) {
        let _ = self.0.changed().await;
    }
}
