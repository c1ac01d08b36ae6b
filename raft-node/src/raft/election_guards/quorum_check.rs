//! Confirms leadership: tracks which replicas responded to a request that this leader sent after a given moment.
//!
//! openraft matches answers to appends by the last entry alone. An append without entries ends where the one before it
//! does, so the answer to the earlier one counts for both, however old it is. A leader that was frozen or cut off would
//! take the answers that waited for it as a fresh majority. Here each answer counts for its own request alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use crate::raft::types::LeaderId;

/// A logical timestamp: the number of quorum checks started. A real clock could return the same time twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round(u64);

/// The leadership and round in which a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SentRequest {
    leader: LeaderId,
    round: Round,
}

/// Tracks the followers' responses. Clones share them.
#[derive(Clone, Default)]
pub struct QuorumCheck {
    begun: Arc<AtomicU64>,
    /// The newest request that each replica has answered.
    answered: watch::Sender<BTreeMap<u64, SentRequest>>,
}

impl QuorumCheck {
    pub fn begin(&self) -> Round {
        Round(self.begun.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Stamps a request. Must be called before it is sent.
    pub(crate) fn start_request(&self, leader: LeaderId) -> SentRequest {
        SentRequest { leader, round: Round(self.begun.load(Ordering::SeqCst)) }
    }

    /// Records that `replica` responded to `request` without knowing of a later leader.
    pub(crate) fn record_response(&self, replica: u64, request: SentRequest) {
        self.answered.send_if_modified(|answered| {
            let is_newer = answered.get(&replica) < Some(&request);
            if is_newer {
                answered.insert(replica, request);
            }
            is_newer
        });
    }

    /// Waits until a majority of each set of voters has answered this leadership since the round began. The leader
    /// counts without an answer.
    pub async fn majority(&self, leader: LeaderId, since: Round, voters: &[BTreeSet<u64>]) {
        let is_enough = |answered: &BTreeMap<u64, SentRequest>| {
            let is_fresh = |request: &SentRequest| request.leader == leader && request.round >= since;
            let counts = |replica: &&u64| **replica == leader.node_id || answered.get(replica).is_some_and(is_fresh);
            voters.iter().all(|set| set.iter().filter(counts).count() > set.len() / 2)
        };
        // It can't fail, since `self` has the sender.
        let _ = self.answered.subscribe().wait_for(is_enough).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const LEADER: LeaderId = LeaderId { term: 5, node_id: 1 };

    fn has_majority(check: &QuorumCheck, since: Round, voters: &[&[u64]]) -> bool {
        let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
        check.majority(LEADER, since, &voters).now_or_never().is_some()
    }

    #[test]
    fn an_answer_counts_for_the_rounds_that_began_before_its_request() {
        let check = QuorumCheck::default();
        let early = check.start_request(LEADER);
        let round = check.begin();
        check.record_response(2, early);
        assert!(!has_majority(&check, round, &[&[1, 2, 3]]));
        check.record_response(2, check.start_request(LEADER));
        // Heartbeats overtake appends.
        check.record_response(2, early);
        assert!(has_majority(&check, round, &[&[1, 2, 3]]));
        assert!(!has_majority(&check, check.begin(), &[&[1, 2, 3]]));
    }

    #[test]
    fn answers_to_another_leadership_of_this_replica_do_not_count() {
        let check = QuorumCheck::default();
        let round = check.begin();
        check.record_response(2, check.start_request(LeaderId { term: 4, ..LEADER }));
        check.record_response(3, check.start_request(LeaderId { term: 7, ..LEADER }));
        assert!(!has_majority(&check, round, &[&[1, 2, 3]]));
    }

    #[test]
    fn each_set_of_voters_needs_a_majority_of_its_own_members() {
        let check = QuorumCheck::default();
        let round = check.begin();
        assert!(has_majority(&check, round, &[&[1]]));
        check.record_response(2, check.start_request(LEADER));
        assert!(has_majority(&check, round, &[&[1, 2, 3], &[1, 2]]));
        for voters in [&[&[1, 2, 3][..], &[1, 3, 4]][..], &[&[1, 2, 3, 4]], &[&[2, 3, 4]]] {
            assert!(!has_majority(&check, round, voters), "{voters:?}");
        }
    }
}
