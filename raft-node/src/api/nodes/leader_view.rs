//! Silent nodes, idle GPUs and planned starts, which only the leader knows. Followers fetch and cache them, so that
//! their responses neither count on dead nodes nor contradict the leader's plan.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::client::Client;
use proto::v1::cluster_client::ClusterClient;
use proto::{Identity, v1};
use scheduling::plan::Carryover;
use statemachine::{NodeId, State};

use super::idle_gpus;
use crate::api::Api;
use crate::api::admin::cluster::{hidden_nodes, removed_nodes};
use crate::api::jobs::planned_starts;

/// Age up to which the leader's answer is reused: heartbeats are seconds apart.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call waits for the leader's answer.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);
/// Age from which the leader's last answer is ignored.
const STALE_VIEW_TTL: Duration = Duration::from_secs(15);
const REMEMBER_INTERVAL: Duration = Duration::from_secs(5);
/// A leader without a response from a majority for this long may no longer hear the nodes either.
const QUORUM_TIMEOUT_MS: u64 = 2_000;

/// A follower's knowledge of silent nodes and planned starts.
#[derive(Clone, Default)]
pub struct LeaderView {
    /// Locked while one call asks the leader; other calls wait for its answer.
    client: Arc<tokio::sync::Mutex<Option<Client>>>,
    known: Arc<Mutex<CachedView>>,
}

#[derive(Default)]
struct CachedView {
    requested_at: Option<Instant>,
    received_at: Option<Instant>,
    idle: Vec<v1::IdlePart>,
    silent_nodes: BTreeSet<NodeId>,
    fencing_suspended: BTreeMap<NodeId, String>,
    kept: Option<v1::KeptStarts>,
}

impl CachedView {
    /// Whether the leader's last response is recent enough to use.
    fn holds(&self) -> bool {
        self.received_at.is_some_and(|at| at.elapsed() < STALE_VIEW_TTL)
    }
}

impl LeaderView {
    fn known(&self) -> std::sync::MutexGuard<'_, CachedView> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_fresh(&self) -> bool {
        self.known().requested_at.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL)
    }
}

impl Api {
    /// Refreshes a follower's cached view. Keeps the old one if the leader does not respond.
    pub(crate) async fn ask_for_silence(&self) {
        if self.board.context().is_some() || self.silence.is_fresh() {
            return;
        }
        let mut client = self.silence.client.lock().await;
        let Some(leader) = self.leader_addr().filter(|_| !self.silence.is_fresh()) else { return };
        let client = client.get_or_insert_with(|| {
            let identity = Identity::new(&self.cluster, "").unwrap_or_default();
            Client::new(Vec::new(), identity.trusting(self.replica.tls()))
        });
        let Ok(transport) = client.transport(&leader) else { return };
        let call = async { ClusterClient::new(transport).list_unheard(v1::ListUnheardRequest {}).await };
        let answer = tokio::time::timeout(LEADER_TIMEOUT, call).await;
        let mut known = self.silence.known();
        known.requested_at = Some(Instant::now());
        if let Ok(Ok(reply)) = answer {
            let v1::ListUnheardReply { node_ids, kept, fencing_suspended, idle } = reply.into_inner();
            known.received_at = known.requested_at;
            known.idle = idle;
            known.silent_nodes = node_ids.into_iter().map(NodeId).collect();
            known.kept = kept;
            known.fencing_suspended = fencing_suspended.into_iter().map(|(id, why)| (NodeId(id), why)).collect();
        }
    }

    /// The state as the planner should see it: without nodes that were removed, or whose machine has another name now.
    pub(crate) fn planning_state<'a>(&self, state: &'a State, silent_nodes: &BTreeSet<NodeId>) -> Cow<'a, State> {
        let mut present = Cow::Borrowed(state);
        for id in hidden_nodes(state, silent_nodes) {
            let present = present.to_mut();
            present.nodes.remove(&id);
            present.allocs.remove(&id);
        }
        present
    }

    /// The nodes that the leader finds silent, or found so when this replica last had one. Only silent nodes can be removed.
    pub(crate) fn silent_nodes(&self, state: &State) -> BTreeSet<NodeId> {
        if let Some(context) = self.board.context()
            && self.touch.cut_off_since_unix_ms().is_none()
        {
            return context.silent_nodes(state);
        }
        let known = self.silence.known();
        let mut nodes = known.silent_nodes.clone();
        if !known.holds() {
            nodes.extend(removed_nodes(state));
        }
        nodes
    }

    /// Keeps the view recent although nobody asks, so that an outage shows the last known state. Never returns.
    pub(crate) async fn remember_silence(self) {
        loop {
            tokio::time::sleep(REMEMBER_INTERVAL).await;
            self.ask_for_silence().await;
            if let Some(context) = self.board.context()
                && self.replica.metrics().quorum_silent_ms.unwrap_or_default() < QUORUM_TIMEOUT_MS
            {
                self.silence.known().silent_nodes = context.silent_nodes(&self.replica.state());
            }
        }
    }

    /// Why the leader does not fence the nodes that need it.
    pub(crate) fn fencing_suspensions(&self) -> BTreeMap<NodeId, String> {
        if let Some(context) = self.board.context() {
            return context.fencing().suspended().iter().map(|(node, refusal)| (*node, refusal.to_string())).collect();
        }
        let known = self.silence.known();
        if known.holds() { known.fencing_suspended.clone() } else { BTreeMap::new() }
    }

    /// The held GPUs that the leader finds idle.
    pub(crate) fn idle_parts(&self, state: &State) -> Vec<v1::IdlePart> {
        if let Some(context) = self.board.context() {
            return idle_gpus::find(state, &context.loads.readings(&context.silent_nodes(state)));
        }
        let known = self.silence.known();
        if known.holds() { known.idle.clone() } else { Vec::new() }
    }

    /// What the leader's planner remembers of its last cycle, if this replica knows it.
    pub(crate) fn planner_carryover(&self, state: &State) -> Option<Arc<Carryover>> {
        if let Some(context) = self.board.context() {
            return context.planner_carryover();
        }
        let known = self.silence.known();
        let kept = known.kept.clone().filter(|_| known.holds());
        kept.map(|kept| planned_starts::from_proto(state, kept))
    }
}
