//! Wakes the calls that wait for an attempt's ranks to start or end.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

/// By token.
#[derive(Clone, Default)]
pub struct RankChanges(Arc<Mutex<BTreeMap<u64, watch::Sender<()>>>>);

/// Take it before looking at the ranks, so that no change is missed.
pub struct Subscription(watch::Receiver<()>);

impl RankChanges {
    pub fn announce(&self, token: u64) {
        if let Some(sender) = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&token) {
            sender.send_replace(());
        }
    }

    pub fn subscribe(&self, token: u64) -> Subscription {
        let mut senders = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        senders.retain(|_, sender| !sender.is_closed());
        Subscription(senders.entry(token).or_default().subscribe())
    }
}

impl Subscription {
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns after `timeout` without a change.
    pub async fn next_within(&mut self, timeout: Duration) {
        let _ = tokio::time::timeout(timeout, self.next()).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_change_wakes_the_subscribers_of_its_attempt_once() {
        let changes = RankChanges::default();
        let mut own = changes.subscribe(7);
        let mut other = changes.subscribe(8);
        changes.announce(7);
        assert_eq!([own.next().now_or_never(), other.next().now_or_never()], [Some(()), None]);
        assert_eq!(own.next().now_or_never(), None);
        drop((own, other));
        let _last = changes.subscribe(9);
        assert_eq!(changes.0.lock().unwrap().len(), 1);
    }
}
