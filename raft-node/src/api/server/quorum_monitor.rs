//! Detects that this replica is cut off from its group. It then ends its watch streams, so that clients resume them on
//! another replica.

use std::time::Duration;

use proto::{error, reason};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::linearizable_read::ReadError;
use crate::replica::Replica;

/// Interval between quorum probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Without an answer for this long the replica counts as out of touch: longer than any election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(6);

/// Whether this replica is in contact with a quorum. Clones share the result. Without [`Self::run`] it always is.
#[derive(Clone, Default)]
pub struct QuorumMonitor(watch::Sender<Option<i64>>);

impl QuorumMonitor {
    /// Probes the quorum until dropped.
    pub async fn run(self, replica: Replica) {
        let mut heard = Instant::now();
        let mut heard_unix_ms = 0;
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            // Other errors, such as that of a replica that lags, still mean that the group answers.
            if !matches!(replica.read_index().await, Err(ReadError::NoLeader | ReadError::NoQuorum)) {
                heard = Instant::now();
                heard_unix_ms = replica.state_now(None).meta.wall_ms;
            }
            if heard.elapsed() < QUORUM_TIMEOUT {
                self.0.send_replace(None);
                continue;
            }
            // After a restart, only the newest entry tells how old the state is.
            let since_unix_ms = heard_unix_ms.max(replica.with_state(|state| state.meta.wall_ms)).max(1);
            if self.0.send_replace(Some(since_unix_ms)).is_none() {
                tracing::warn!("no leader has a quorum: redirecting watchers to other replicas");
            }
        }
    }

    /// While the replica is out of touch: the last time at which its state was known to be current.
    pub fn cut_off_since_unix_ms(&self) -> Option<i64> {
        *self.0.borrow()
    }

    /// Resolves once the replica is out of touch, with the status that ends a watcher's stream.
    pub async fn lost(&self) -> Status {
        let mut known = self.0.subscribe();
        if known.wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
        error::refusal(reason::NO_QUORUM, "this replica has lost contact with its group: try another one")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_get_unavailable_when_the_quorum_is_lost() {
        let touch = QuorumMonitor::default();
        assert!(tokio::time::timeout(QUORUM_TIMEOUT * 2, touch.lost()).await.is_err());
        touch.0.send_replace(Some(1));
        assert_eq!(touch.lost().await.code(), tonic::Code::Unavailable);
    }
}
