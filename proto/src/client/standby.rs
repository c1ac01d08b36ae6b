//! An agent's connections to all replicas, on which a new leader announces itself.
//!
//! Without them, a change of leader makes all agents start a TLS handshake at the moment when their leases are running
//! out. An announcement only says whom to call first: the replica may still refuse, and it renews no lease.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tonic::Status;

use super::Client;
use crate::v1::WatchElectionsRequest;
use crate::v1::agents_client::AgentsClient;

/// The wait before a connection is opened. It doubles up to the maximum while the replica is down.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(16);
/// Standby connections are not urgent, so agents spread them over this many times their usual jitter.
const SPREAD_FACTOR: u32 = 4;
/// Following an announcement costs no handshake, so a short jitter is enough.
const MAX_ANNOUNCEMENT_JITTER: Duration = Duration::from_millis(500);

/// Leaders that have announced themselves since [`Client::elections`] was called.
pub struct Elections(watch::Receiver<String>);

impl Elections {
    /// The address of the next one. Cancelling this loses none.
    pub async fn next(&mut self) -> String {
        if self.0.changed().await.is_err() {
            // The client is gone, so no more will come.
            return std::future::pending().await;
        }
        self.0.borrow_and_update().clone()
    }
}

impl Client {
    /// Keeps a connection to every replica for as long as the future is polled, and directs the calls of this client and
    /// its clones to each new leader. Only agents may do this.
    pub fn keep_standby_connections(&self) -> BoxFuture<'static, ()> {
        self.known().keeps_standby = true;
        let client = self.clone();
        async move {
            loop {
                let replicas = client.members();
                let connections = join_all(replicas.iter().map(|addr| client.stand_by(addr)));
                tokio::select! {
                    () = client.shared.replicas_changed.notified() => {}
                    _ = connections, if !replicas.is_empty() => {}
                }
            }
        }
        .boxed()
    }

    /// Nothing is announced unless [`Client::keep_standby_connections`] runs.
    pub fn elections(&self) -> Elections {
        Elections(self.shared.elected.subscribe())
    }

    async fn stand_by(&self, addr: &str) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            tokio::time::sleep(backoff).await;
            tokio::time::sleep(SPREAD_FACTOR * self.jitter()).await;
            backoff = match self.watch_elections(addr).await {
                Ok(()) => INITIAL_BACKOFF,
                Err(status) => {
                    tracing::debug!(replica = addr, error = status.message(), "no standby stream");
                    MAX_BACKOFF.min(2 * backoff)
                }
            };
        }
    }

    /// Returns when the stream ends, or with an error if it did not open. The stream shares its connection with the
    /// calls to this replica.
    async fn watch_elections(&self, addr: &str) -> Result<(), Status> {
        let transport = self.transport(addr).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut elections = AgentsClient::new(transport).watch_elections(WatchElectionsRequest {}).await?.into_inner();
        while let Ok(Some(_)) = elections.message().await {
            let max_jitter = self.known().jitter.max.min(MAX_ANNOUNCEMENT_JITTER);
            tokio::time::sleep(max_jitter.mul_f64(rand::random())).await;
            self.note_election(addr);
        }
        Ok(())
    }

    pub(super) fn note_election(&self, addr: &str) {
        let mut known = self.known();
        known.leader = Some(addr.to_owned());
        known.unreached = None;
        known.silent.remove(addr);
        drop(known);
        self.shared.elected.send_replace(addr.to_owned());
    }
}
