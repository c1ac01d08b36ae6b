//! The group's members as this replica sees them, and the changes that only the leader makes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant, RaftMetrics, ServerState};

use crate::proposer;
use crate::raft::Raft;
use crate::raft::election_timeout::ElectionTimeout;
use crate::raft::maintenance::{self, ChangeError};
use crate::raft::types::{Peer, TypeConfig};
use crate::replica::{Digest, Replica};
use crate::startup::options;

/// How long a transfer of leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// One replica of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub peer: Peer,
    /// Whether it counts in every quorum. A learner does not, and neither does a replica that enters or leaves, until
    /// the change is done. During a change the old and the new voters each need a majority, so with two old voters the
    /// death of one stops the group.
    pub voter: bool,
    /// How much of the log it has, as the leader sees it; 0 on other replicas.
    pub matched_index: u64,
    /// Ms since it last answered the leader; `None` on other replicas, or if it never answered.
    pub heard_ms_ago: Option<u64>,
}

/// What a replica knows of itself and its group, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metrics {
    /// One of LEADER, FOLLOWER, LEARNER, CANDIDATE, SHUTDOWN.
    pub role: &'static str,
    pub term: u64,
    /// The leader that it knows of, which may be itself.
    pub leader: Option<(u64, Peer)>,
    pub last_log_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub purged_index: u64,
    /// Log index up to which the image is on disk.
    pub image_index: u64,
    pub disk_full: bool,
    pub digest: Option<Digest>,
    pub members: Vec<Member>,
    /// Only on the leader: ms since a quorum last answered; `None` before the first time.
    pub quorum_silent_ms: Option<u64>,
}

/// Why the membership did not change. After [`MemberError::Unknown`] it may have changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error("this replica is not the leader")]
    NotLeader(Option<(u64, Peer)>),
    #[error("{0}")]
    Refused(String),
    #[error("the outcome is unknown: check ares cluster members")]
    Unknown,
    #[error("this replica stops")]
    Stopped,
}

impl Replica {
    /// The group as this replica knows it, by id.
    pub fn members(&self) -> Vec<Member> {
        members_of(&self.inner.raft.metrics().borrow_watched())
    }

    /// The sets of voters that each need a majority: two during a membership change.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        self.inner.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().clone()
    }

    /// Whether this replica leads, and the member has recently acknowledged it.
    pub(crate) fn is_member_alive(&self, id: u64) -> bool {
        self.leading(|metrics| maintenance::is_alive(&self.inner.raft, metrics, id)) == Ok(true)
    }

    /// The data of `ares cluster status`, without waiting for other replicas.
    pub fn metrics(&self) -> Metrics {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let marks = *self.shared().marks().borrow();
        let index = |id: Option<crate::raft::types::LogId>| id.map_or(0, |id| id.index);
        let leader = metrics.current_leader.and_then(|id| Some((id, peer_of(&metrics, id)?)));
        let members = members_of(&metrics);
        // The only voter is its own majority, and sends no heartbeats that would renew the time.
        let is_alone = members.iter().all(|member| !member.voter || member.id == metrics.id);
        let silent_ms = metrics.last_quorum_acked.map(|acked| acked.elapsed().as_millis() as u64);
        Metrics {
            role: role(metrics.state),
            term: metrics.current_term,
            leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: index(metrics.local_committed),
            applied_index: self.shared().applied().borrow().index,
            snapshot_index: marks.newest_snapshot.unwrap_or(0),
            purged_index: index(metrics.purged),
            image_index: marks.image.unwrap_or(0),
            disk_full: self.disk_full(),
            digest: *self.shared().digest().borrow(),
            members,
            quorum_silent_ms: silent_ms.map(|ms| if is_alone { 0 } else { ms }),
        }
    }

    /// Adds a replica as a learner, or gives a member another address. A learner becomes a voter by itself once it has
    /// caught up.
    pub async fn add_learner(&self, id: u64, peer: Peer) -> Result<Vec<Member>, MemberError> {
        if id == 0 {
            return Err(MemberError::Refused("replica id 0 is invalid".to_owned()));
        }
        // Followers do this too: the group may need the moved replica to elect a leader.
        let verified = self.inner.acquaintance.meet_elsewhere(id, &peer).await;
        let known = self.leading(|metrics| peer_of(metrics, id))?;
        let change = match known {
            Some(known) if known == peer => return Ok(self.members()),
            Some(_) if !verified.taken_at.is_empty() => {
                return Err(MemberError::Refused(options::duplicate_replica(id, &verified.taken_at, &peer.peer_addr)));
            }
            Some(_) => ChangeMembers::SetNodes(BTreeMap::from([(id, peer)])),
            None if self.inner.acquaintance.was_member(id, &peer).await => {
                return Err(MemberError::Refused(options::removed(id)));
            }
            None => {
                // A replica that lost its directory comes back with a new id. If both ids were members, the lost one
                // would count as a voter forever.
                if let Some(lost) = self.members().iter().find(|member| member.peer.peer_addr == peer.peer_addr) {
                    return Err(MemberError::Refused(format!(
                        "replica {} is a member at {}, but with a different directory. If its disk is not \
                         mounted, mount it and start it from there; if its directory is lost, remove it first: \
                         ares cluster remove {}",
                        lost.id, peer.peer_addr, lost.id
                    )));
                }
                ChangeMembers::AddNodes(BTreeMap::from([(id, peer)]))
            }
        };
        self.change(change, true).await
    }

    /// Makes a learner a voter, even if it has not caught up.
    pub async fn promote(&self, id: u64) -> Result<Vec<Member>, MemberError> {
        let (known, voter) = self.leading(|metrics| (peer_of(metrics, id).is_some(), is_voter(metrics, id)))?;
        if !known {
            return Err(MemberError::Refused(format!("replica {id} is not a member: let it join first")));
        }
        if voter {
            return Ok(self.members());
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await
    }

    /// Removes a replica. Succeeds for a non-member, so that the request can be retried. Fails if the remaining voters
    /// would have no live quorum, since nothing could be committed again.
    pub async fn remove(&self, id: u64) -> Result<Vec<Member>, MemberError> {
        let (known, voter) = self.leading(|metrics| (peer_of(metrics, id).is_some(), is_voter(metrics, id)))?;
        if !known {
            return Ok(self.members());
        }
        if !voter {
            return self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])), false).await;
        }
        // A replica that just died still counts as alive, and the change would never finish. Wait until it would time
        // out.
        tokio::time::sleep(maintenance::liveness_timeout(&self.inner.raft)).await;
        if let Some(why) = self.leading(|metrics| loses_quorum(&self.inner.raft, metrics, id))? {
            return Err(MemberError::Refused(why));
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id])), false).await
    }

    /// Hands leadership to `chosen`, or to the most up-to-date voter. Returns when another replica leads; an error if it is not the chosen one.
    pub async fn transfer(&self, chosen: Option<u64>) -> Result<(), MemberError> {
        let raft = &self.inner.raft;
        let to = match chosen {
            None => self
                .leading(|metrics| maintenance::successor(raft, metrics))?
                .ok_or_else(|| MemberError::Refused("no other voter is alive".to_owned()))?,
            Some(to) => {
                let (voter, alive) =
                    self.leading(|metrics| (is_voter(metrics, to), maintenance::is_alive(raft, metrics, to)))?;
                if !voter || !alive {
                    let what = if voter { "does not answer" } else { "is no voter" };
                    return Err(MemberError::Refused(format!("{} {what}", self.describe_member(to))));
                }
                to
            }
        };
        if to == self.id() {
            return Ok(());
        }
        raft.trigger().transfer_leader(to).await.map_err(|_| MemberError::Stopped)?;
        let mut metrics = raft.metrics();
        let me = self.id();
        let moved = metrics.wait_until(|metrics| metrics.current_leader.is_some_and(|leader| leader != me));
        match tokio::time::timeout(ElectionTimeout::of(raft).extend(TRANSFER_TIMEOUT), moved).await {
            Ok(Ok(metrics)) => match metrics.current_leader.filter(|leader| chosen.is_some() && *leader != to) {
                Some(other) => {
                    let (to, other) = (self.describe_member(to), self.describe_member(other));
                    Err(MemberError::Refused(format!("{to} did not take over and may be down; {other} leads now")))
                }
                None => Ok(()),
            },
            Ok(Err(_)) => Err(MemberError::Stopped),
            Err(_) => Err(MemberError::Unknown),
        }
    }

    /// Names a replica in a message. Includes its address, since `ares cluster status` shows no IDs.
    fn describe_member(&self, id: u64) -> String {
        match self.members().iter().find(|member| member.id == id) {
            Some(member) => format!("replica {id} at {}", member.peer.api_addr),
            None => format!("replica {id}"),
        }
    }

    /// Reads the metrics if this replica leads.
    fn leading<T>(&self, look: impl FnOnce(&RaftMetrics<TypeConfig>) -> T) -> Result<T, MemberError> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state == ServerState::Leader {
            return Ok(look(&metrics));
        }
        drop(metrics);
        Err(MemberError::NotLeader(proposer::leader_hint(&self.inner.raft)))
    }

    async fn change(&self, change: ChangeMembers<u64, Peer>, retain: bool) -> Result<Vec<Member>, MemberError> {
        match self.inner.changes.make(change, retain).await {
            Ok(()) => Ok(self.members()),
            Err(ChangeError::Late) => Err(MemberError::Unknown),
            Err(ChangeError::Uploads(count)) => Err(MemberError::Refused(format!(
                "a majority of the new voters has yet to copy {count} of the uploads: try again later, or see their logs"
            ))),
            Err(ChangeError::Raft(RaftError::APIError(err))) => Err(match err {
                ClientWriteError::ForwardToLeader(to) => MemberError::NotLeader(to.leader_id.zip(to.leader_node)),
                ClientWriteError::LogEntryDiscarded(_) => MemberError::Unknown,
                err => MemberError::Refused(err.to_string()),
            }),
            Err(ChangeError::Raft(RaftError::Fatal(_))) => Err(MemberError::Stopped),
        }
    }
}

fn role(state: ServerState) -> &'static str {
    match state {
        ServerState::Leader => "LEADER",
        ServerState::Follower => "FOLLOWER",
        ServerState::Learner => "LEARNER",
        ServerState::Candidate => "CANDIDATE",
        ServerState::Shutdown => "SHUTDOWN",
    }
}

fn peer_of(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<Peer> {
    metrics.membership_config.membership().get_node(&id).cloned()
}

fn is_voter(metrics: &RaftMetrics<TypeConfig>, id: u64) -> bool {
    metrics.membership_config.voter_ids().any(|voter| voter == id)
}

fn members_of(metrics: &RaftMetrics<TypeConfig>) -> Vec<Member> {
    let matched = |id: &u64| metrics.replication.as_ref()?.get(id).copied().flatten();
    let heard = |id: &u64| metrics.heartbeat.as_ref()?.get(id).copied().flatten();
    let membership = metrics.membership_config.membership();
    // Two configurations while a change is under way, each with a quorum of its own.
    let configs = membership.get_joint_config();
    membership
        .nodes()
        .map(|(id, peer)| Member {
            id: *id,
            peer: peer.clone(),
            voter: configs.iter().all(|config| config.contains(id)),
            matched_index: matched(id).map_or(0, |matched| matched.index),
            heard_ms_ago: heard(id).map(|heard| heard.elapsed().as_millis() as u64),
        })
        .collect()
}

/// Why the voters without `id` would have no quorum. The change itself also needs a majority of the present voters.
fn loses_quorum(raft: &Raft, metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<String> {
    let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    let rest: BTreeSet<u64> = voters.iter().copied().filter(|voter| *voter != id).collect();
    if rest.is_empty() {
        return Some(format!("replica {id} is the only voter and cannot be removed"));
    }
    for (set, what) in [(&rest, "the rest"), (&voters, "the group")] {
        let alive = set.iter().filter(|voter| maintenance::is_alive(raft, metrics, **voter)).count();
        let needed = set.len() / 2 + 1;
        if alive < needed {
            return Some(format!(
                "without replica {id} there would be no quorum: {alive} of {} voters of {what} answer, {needed} are needed",
                set.len()
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use openraft::{Membership, StoredMembership};

    use super::*;

    fn voters(configs: Vec<BTreeSet<u64>>) -> Vec<u64> {
        let peer = Peer { peer_addr: "127.0.0.1:1".to_owned(), api_addr: "127.0.0.1:2".to_owned() };
        let nodes: BTreeMap<u64, Peer> = (1..=4).map(|id| (id, peer.clone())).collect();
        let membership = Membership::new(configs, nodes).expect("valid");
        let mut metrics = RaftMetrics::<TypeConfig>::new_initial(1);
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        members_of(&metrics).into_iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    #[test]
    fn a_member_is_a_voter_once_it_counts_in_every_quorum() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert_eq!(voters(vec![set(&[1, 2, 3])]), [1, 2, 3], "4 is a learner");
        assert_eq!(voters(vec![set(&[1, 2]), set(&[1, 2, 3])]), [1, 2], "3 enters: without 2 nothing commits");
        assert_eq!(voters(vec![set(&[1, 2, 3]), set(&[1, 2])]), [1, 2], "3 leaves");
    }
}
