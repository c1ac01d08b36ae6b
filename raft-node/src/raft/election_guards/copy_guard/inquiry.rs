//! Collects what a copied replica must learn from its peers: their last entries, their votes and the membership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::VoteRequest;

use crate::raft::Raft;
use crate::raft::transport::network::Network;
use crate::raft::transport::pool::Pool;
use crate::raft::types::{LogId, Peer, StoredMembership, Vote};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Peers = BTreeMap<u64, Peer>;

struct PeerResponse {
    at: Peer,
    last: Option<LogId>,
    vote: Vote,
}

/// The peers' responses so far.
pub struct Inquiry {
    raft: Raft,
    pool: Pool,
    network: Network,
    answers: BTreeMap<u64, PeerResponse>,
    /// The newest membership that a peer reported. Members that joined after the copy was made may be the only ones
    /// that have what this replica acknowledged.
    reported_membership: Arc<StoredMembership>,
}

impl Inquiry {
    pub fn new(raft: Raft, pool: Pool, network: Network) -> Self {
        Self { raft, pool, network, answers: BTreeMap::new(), reported_membership: Arc::default() }
    }

    /// The other members, by the newest membership that is known; `None` while none is.
    pub(super) fn others(&self) -> Option<Peers> {
        let own = self.raft.metrics().borrow_watched().membership_config.clone();
        let newest = if self.reported_membership.log_id() > own.log_id() { &self.reported_membership } else { &own };
        let mut members: Peers = newest.membership().nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        let knows_group = !members.is_empty();
        members.remove(&self.pool.me());
        knows_group.then_some(members)
    }

    /// The replicas in `among` that have not responded.
    pub(super) fn silent(&self, mut among: Peers) -> Peers {
        among.retain(|id, _| !self.answers.contains_key(id));
        among
    }

    /// Asks these replicas, unless they have answered before.
    pub(super) async fn ask_all(&mut self, replicas: Peers) {
        for (id, at) in self.silent(replicas) {
            self.ask(id, at).await;
        }
    }

    /// Queries a replica with a pre-vote, which has no side effects. Returns whether it responded.
    async fn ask(&mut self, id: u64, at: Peer) -> bool {
        let vote = self.raft.metrics().borrow_watched().vote;
        let request = VoteRequest::new(vote, self.own_last());
        let mut link = self.network.new_client(id, &at).await;
        let Ok(answer) = link.pre_vote(request, RPCOption::new(RESPONSE_TIMEOUT)).await else { return false };
        // Fetch the membership second, so that it is at least as new as the last entry.
        let Ok(membership) = self.pool.membership(id, &at).await else { return false };
        if membership.log_id() > self.reported_membership.log_id() {
            self.reported_membership = Arc::new(membership);
        }
        self.answers.insert(id, PeerResponse { at, last: answer.last_log_id, vote: answer.vote });
        true
    }

    /// Drops the responses of non-members.
    pub(super) fn keep_to(&mut self, members: &Peers) {
        self.answers.retain(|id, _| members.contains_key(id));
    }

    pub(super) fn own_last(&self) -> Option<LogId> {
        self.raft.data_metrics().borrow_watched().last_log
    }

    /// The newest of the others' last entries.
    pub(super) fn newest(&self) -> Option<LogId> {
        self.answers.values().filter_map(|answer| answer.last).max()
    }

    /// Adopts the vote of a responding leader that a majority confirms without this replica. Returns whether it did.
    pub(super) async fn adopt_leader(&mut self) -> bool {
        let answered: Peers = self.answers.iter().map(|(id, answer)| (*id, answer.at.clone())).collect();
        for (id, at) in answered {
            if self.pool.read_index(id, &at).await.is_ok() && self.ask(id, at).await {
                return self.adopt(self.answers[&id].vote).await;
            }
        }
        false
    }

    /// Adopts the highest vote of all answers. That covers the votes that the replica gave and forgot, as far as their
    /// candidates learned of them.
    pub(super) async fn adopt_highest(&self) -> bool {
        let votes = self.answers.values().map(|answer| answer.vote);
        match votes.max_by(|a, b| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal)) {
            Some(highest) => self.adopt(highest).await,
            None => true,
        }
    }

    /// Records `vote` as if this replica had cast it, so that it never supports a lower one. Returns whether it
    /// succeeded.
    async fn adopt(&self, vote: Vote) -> bool {
        let vote = Vote { committed: false, ..vote };
        if self.raft.metrics().borrow_watched().vote >= vote {
            return true;
        }
        let request = VoteRequest::new(vote, self.own_last().max(self.newest()));
        self.raft.vote(request).await.is_ok_and(|answer| answer.vote >= vote)
    }
}
