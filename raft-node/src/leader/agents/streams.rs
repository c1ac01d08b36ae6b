//! The agents' streams: acknowledgements in order, and the newest desired set. A slow agent has at most one set
//! pending, which takes in all later changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::v1;
use statemachine::NodeId;
use tokio::sync::{Notify, mpsc};

use super::affected_nodes::{Affected, AffectedNodes};
use super::desired_delta::DesiredDelta;
use super::desired_set::GangCache;
use crate::files::versions::NOTIFICATION;
use crate::leader::LeaderContext;
use crate::leader::rate_limiter::{self, RateLimiter};

/// Under sustained load, changes within this interval are merged into one message.
const COALESCE_INTERVAL: Duration = Duration::from_millis(2);
/// Acknowledgements that may wait for a slow agent. More are dropped: the next heartbeat brings another.
const MAX_PENDING_ACKS: usize = 16;

/// The leader's end of one agent's stream.
#[derive(Clone)]
pub struct AgentStream {
    acks: mpsc::Sender<v1::leader_message::What>,
    desired: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    offered: Mutex<DesiredDelta>,
    has_news: Notify,
}

impl Shared {
    fn offered(&self) -> MutexGuard<'_, DesiredDelta> {
        self.offered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The receiving end of an [`AgentStream`], which feeds the gRPC response.
pub struct AgentStreamReceiver {
    acks: mpsc::Receiver<v1::leader_message::What>,
    /// An acknowledgement that waits for the set before it.
    held: Option<v1::leader_message::What>,
    desired: Arc<Shared>,
}

impl AgentStreamReceiver {
    /// The next message for the agent; `None` once the link is gone. Desired sets come first: an acknowledgement lets
    /// an agent start the parts in its newest set, so it must never overtake the set before it.
    pub async fn next(&mut self) -> Option<v1::leader_message::What> {
        if let Some(ack) = self.held.take() {
            return Some(ack);
        }
        loop {
            tokio::select! {
                () = self.desired.has_news.notified() => {}
                ack = self.acks.recv() => self.held = Some(ack?),
            }
            if let Some(next) = self.desired.offered().take().or_else(|| self.held.take()) {
                return Some(next);
            }
        }
    }
}

impl AgentStream {
    pub fn new() -> (Self, AgentStreamReceiver) {
        let ((acks, ack_end), desired) = (mpsc::channel(MAX_PENDING_ACKS), Arc::<Shared>::default());
        (Self { acks, desired: desired.clone() }, AgentStreamReceiver { acks: ack_end, held: None, desired })
    }

    pub fn send(&self, message: v1::leader_message::What) {
        if self.acks.try_send(message).is_err() {
            tracing::debug!("an agent does not read its acknowledgements; one is dropped");
        }
    }

    /// Sends a notification about checkpoints, but leaves room for acknowledgements. The last ones that fit ask for a
    /// full report, which stands in for those that are dropped.
    fn notify(&self, message: v1::leader_message::What) {
        let room = self.acks.capacity();
        if room > MAX_PENDING_ACKS * 3 / 4 {
            self.send(message);
        } else if room > MAX_PENDING_ACKS / 2 {
            self.send(NOTIFICATION);
        }
    }

    fn offer(&self, change: impl FnOnce(&mut DesiredDelta)) {
        let mut offered = self.desired.offered();
        change(&mut offered);
        if offered.has_news() {
            self.desired.has_news.notify_one();
        }
    }
}

/// Links by node: the newest stream of a node replaces an older one.
#[derive(Default)]
pub struct AgentStreams(Mutex<BTreeMap<NodeId, AgentStream>>);

impl AgentStreams {
    pub fn connect(&self, node: NodeId, link: AgentStream) {
        self.map().insert(node, link);
    }

    /// Whether this link gets the node's desired sets.
    pub fn is_current(&self, node: NodeId, link: &AgentStream) -> bool {
        self.map().get(&node).is_some_and(|current| Arc::ptr_eq(&current.desired, &link.desired))
    }

    /// Whether the node's agent has a stream open.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.map().contains_key(&node)
    }

    /// Drops the message unless the node's agent has a stream open.
    pub fn send(&self, node: NodeId, message: v1::leader_message::What) {
        if let Some(link) = self.map().get(&node) {
            link.notify(message);
        }
    }

    /// The node's agent gets nothing more.
    pub fn close(&self, node: NodeId) {
        self.map().remove(&node);
    }

    /// Forgets the node's link, unless a newer stream has replaced it.
    pub fn disconnect(&self, node: NodeId, link: &AgentStream) {
        let mut map = self.map();
        if map.get(&node).is_some_and(|current| Arc::ptr_eq(&current.desired, &link.desired)) {
            map.remove(&node);
        }
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<NodeId, AgentStream>> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl LeaderContext {
    /// Offers nodes their current sets.
    pub fn offer(&self, nodes: &BTreeSet<NodeId>) {
        self.offer_changes(&nodes.iter().map(|node| (*node, Affected::All)).collect());
    }

    /// The state is read under the lock, so that an older set never replaces a newer one.
    fn offer_changes(&self, affected: &BTreeMap<NodeId, Affected>) {
        let map = self.links.map();
        let lease_tracker = self.lease_tracker();
        let state = self.replica.state();
        let mut gangs = GangCache::default();
        for (node, affected) in affected {
            if let Some(link) = map.get(node) {
                link.offer(|offered| {
                    offered.follow(&state, *node, affected, &mut gangs, |token| {
                        lease_tracker.withholds(&state, token, *node)
                    })
                });
            }
        }
    }
}

/// Offers connected agents their desired sets whenever these change, for one term.
pub(crate) async fn run(context: Arc<LeaderContext>) {
    let mut applied = context.replica.applied();
    let mut touched = AffectedNodes::new(&context.replica.state());
    let (mut pace, clock) = (RateLimiter::new(COALESCE_INTERVAL), tokio::time::Instant::now());
    while applied.changed().await.is_ok() {
        rate_limiter::sleep(pace.pause(clock.elapsed())).await;
        applied.mark_unchanged();
        match context.replica.with_state(|state| touched.follow(state)) {
            Some(nodes) if nodes.is_empty() => {}
            Some(nodes) => context.offer_changes(&nodes),
            None => {
                let all = context.links.map().keys().copied().collect();
                context.offer(&all);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_ack_never_overtakes_an_earlier_desired_set() {
        use v1::leader_message::What;
        // Many rounds, since a fair choice between the channels would pass half of them.
        for round in 1..=64 {
            let (link, mut end) = AgentStream::new();
            link.offer(|offered| offered.replace(v1::Desired { epoch: round, ..Default::default() }));
            link.send(What::Ack(v1::HeartbeatAck { heartbeat: round, ..Default::default() }));
            assert!(matches!(end.next().await, Some(What::Desired(set)) if set.epoch == round), "round {round}");
            assert!(matches!(end.next().await, Some(What::Ack(ack)) if ack.heartbeat == round), "round {round}");
            drop(link);
            assert!(end.next().await.is_none());
        }
    }

    #[test]
    fn dropped_notifications_are_preceded_by_one_that_asks_for_a_full_report() {
        use crate::files::versions::notification;
        let (link, mut end) = AgentStream::new();
        (1..100).for_each(|job| link.notify(notification(vec![job])));
        let queued = Vec::from_iter(std::iter::from_fn(|| end.acks.try_recv().ok()));
        assert_eq!((queued.first(), queued.last()), (Some(&notification(vec![1])), Some(&NOTIFICATION)));
    }

    #[test]
    fn closing_an_old_stream_does_not_disconnect_the_new_one() {
        let (links, node) = (AgentStreams::default(), NodeId(1));
        let (old, _old_end) = AgentStream::new();
        let (new, _new_end) = AgentStream::new();
        links.connect(node, old.clone());
        links.connect(node, new.clone());
        links.disconnect(node, &old);
        assert!(links.is_current(node, &new) && !links.is_current(node, &old));
        assert!(links.is_connected(node));
        links.disconnect(node, &new);
        assert!(!links.is_current(node, &new) && !links.is_connected(node));
    }
}
