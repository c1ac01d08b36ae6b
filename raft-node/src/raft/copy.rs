//! Limits what a replica decides whose directory is a copy, or was restored. Such a directory may lack entries that the
//! replica acknowledged and votes that it gave.
//!
//! Its vote could elect a leader without those entries. So it gives none until every other member has reported its last
//! log entry, and then only to a candidate with a log as new as the newest of these. It campaigns once its own log is
//! that new.
//!
//! And it could give a majority back to a leader that its forgotten vote has deposed. So it follows no leader until it
//! has adopted the highest vote: that of all other members, or that of a leader with a majority that does not need it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{VoteRequest, VoteResponse};

use super::Raft;
use super::ballot::VOTE;
use super::network::Network;
use super::pool::{Pool, locked};
use super::types::{LogId, Peer, TypeConfig, Vote};
use crate::identity::Home;
use crate::place::{self, Place};
use crate::runtime::blocking;

/// Time between two rounds of questions to the other members.
const ROUND: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_secs(1);
/// How often the log names the members that are still silent, and how long these have before the first time. Most
/// copies have caught up by then, or were refused because their original runs.
const REMIND: Duration = Duration::from_secs(30);
const AT_FIRST: Duration = Duration::from_secs(5);

/// What the replica may have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// Nothing is lost.
    Sure,
    /// Not every other member has answered yet.
    Asking,
    /// The same, but it has adopted the vote of a leader that no other one has deposed.
    Following,
    /// All have answered: this is the newest of their last entries.
    Behind(Option<LogId>),
}

impl Standing {
    fn allows(self, last: Option<&LogId>) -> bool {
        match self {
            Standing::Sure => true,
            Standing::Asking | Standing::Following => false,
            Standing::Behind(newest) => last >= newest.as_ref(),
        }
    }
}

/// Decides whether the replica may follow, vote and lead.
#[derive(Clone, Debug)]
pub struct Caution {
    standing: Arc<Mutex<Standing>>,
    /// Leaders that were refused since the last round, with their addresses: the copy may be older than their membership.
    refused: Arc<Mutex<BTreeMap<u64, Peer>>>,
}

impl Caution {
    /// The caution for a directory: only the replica of a copy begins without the right to follow, vote and lead.
    pub(crate) fn of(place: Place) -> Self {
        let standing = if place == Place::Copy { Standing::Asking } else { Standing::Sure };
        Self { standing: Arc::new(Mutex::new(standing)), refused: Arc::default() }
    }

    fn standing(&self) -> Standing {
        *locked(&self.standing)
    }

    fn now(&self, standing: Standing) {
        *locked(&self.standing) = standing;
    }

    /// Whether the replica may answer a leader's entries, heartbeats and snapshots. `leader`: its id and address, if it
    /// names them.
    pub fn may_follow(&self, leader: Option<(u64, &str)>) -> bool {
        let asking = self.standing() == Standing::Asking;
        if asking && let Some((id, at)) = leader {
            locked(&self.refused).insert(id, Peer { peer_addr: at.to_owned(), ..Peer::default() });
        }
        !asking
    }

    /// Whether the replica may take over leadership.
    pub fn may_lead(&self) -> bool {
        self.standing() == Standing::Sure
    }

    /// Answers a request for this replica's vote.
    pub async fn vote(
        &self,
        raft: &Raft,
        ask: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        match self.standing().allows(ask.last_log_id.as_ref()) {
            true => raft.vote(ask).await,
            false => self.pre_vote(raft, ask).await,
        }
    }

    /// Answers a pre-vote request, which changes nothing.
    pub async fn pre_vote(
        &self,
        raft: &Raft,
        ask: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let allowed = self.standing().allows(ask.last_log_id.as_ref());
        let mut answer = raft.pre_vote(ask).await?;
        answer.vote_granted &= allowed;
        Ok(answer)
    }
}

/// The other members' answers: the last entry and the highest vote that each knows.
#[derive(Default)]
struct Answers(BTreeMap<u64, (Option<LogId>, Vote)>);

impl Answers {
    /// Asks a member by a pre-vote request, which changes nothing there. Whether it answered.
    async fn ask(&mut self, raft: &Raft, network: &mut Network, id: u64, peer: &Peer) -> bool {
        let vote = raft.metrics().borrow_watched().vote;
        let ask = VoteRequest::new(vote, raft.data_metrics().borrow_watched().last_log);
        let answer = network.new_client(id, peer).await.pre_vote(ask, RPCOption::new(ANSWER)).await;
        answer.map(|answer| self.0.insert(id, (answer.last_log_id, answer.vote))).is_ok()
    }

    fn newest(&self) -> Option<LogId> {
        self.0.values().filter_map(|(last, _)| *last).max()
    }

    /// This covers the votes that the replica gave and forgot, as far as their candidates learned of them.
    fn highest_vote(&self) -> Option<Vote> {
        self.0.values().map(|(_, vote)| *vote).max_by(|a, b| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal))
    }
}

/// Time between two checks for touched files.
const TOUCHED: Duration = Duration::from_secs(1);

/// A backup or a change of owner leaves the same traces on the log's files as a copy laid over them. While the replica
/// runs, it can tell these apart, and notes the result for its next start.
pub async fn follow_touches(caution: Caution, home: Arc<Home>) {
    let mut seen = place::Seen::default();
    loop {
        if caution.may_lead() {
            let (home, mut so_far) = (home.clone(), std::mem::take(&mut seen));
            let looked = blocking(move || so_far.look(home.dir()).map(|_| so_far)).await;
            match looked.map_err(std::io::Error::other).flatten() {
                Ok(now) => seen = now,
                Err(error) => tracing::debug!(%error, "it is not known whether the log's files were touched"),
            }
        }
        tokio::time::sleep(TOUCHED).await;
    }
}

/// Asks the other members until the replica knows what it lacks, and has it. Then it votes and campaigns like any
/// other.
pub async fn resolve(caution: Caution, raft: Raft, pool: Pool, mut network: Network, home: Arc<Home>) {
    let dir = home.dir().display().to_string();
    let mut answers = Answers::default();
    let began = Instant::now();
    let mut due = began + AT_FIRST;
    loop {
        let (others, last) = (others_of(&raft), raft.data_metrics().borrow_watched().last_log);
        // Until then a candidate may still win by a vote that this replica gave and forgot.
        if caution.standing() == Standing::Asking && began.elapsed() > VOTE {
            let mut leaders = others.clone().unwrap_or_default();
            leaders.retain(|id, _| answers.0.contains_key(id));
            leaders.append(&mut locked(&caution.refused));
            if adopt_leader(&raft, &pool, &mut network, &leaders).await {
                caution.now(Standing::Following);
            }
        }
        // openraft has only begun, or no group has added this replica yet.
        let Some(others) = others else {
            tokio::time::sleep(ROUND).await;
            continue;
        };
        answers.0.retain(|id, _| others.contains_key(id));
        for (id, peer) in &others {
            if !answers.0.contains_key(id) {
                answers.ask(&raft, &mut network, *id, peer).await;
            }
        }
        let silent: BTreeSet<&str> = others
            .iter()
            .filter(|(id, _)| !answers.0.contains_key(id))
            .map(|(_, peer)| peer.api_addr.as_str())
            .collect();
        if silent.is_empty() && knows(&raft, &answers).await {
            caution.now(Standing::Behind(answers.newest()));
            if others.is_empty() {
                tracing::warn!(
                    dir,
                    "this directory is a copy, and no other replica can tell what it lacks: jobs that were acknowledged since it was made are \
                     lost, and their ids are given again. If the original is newer, stop this replica and go back to that"
                );
            }
            if last >= answers.newest() {
                break;
            }
        }
        if Instant::now() >= due && !silent.is_empty() {
            tracing::warn!(
                dir,
                ?silent,
                "this directory was copied, put back from a copy, or touched while the replica was down (by chown -R, cp -al or a \
                 backup), or it is in memory or on an overlay, which the last reboot may have set back: what the replica acknowledged \
                 since may be missing in it. Until every other member has answered it gives no vote, and follows only a leader that has \
                 a majority without it. Start the silent ones; if they are gone for good, start this one with --accept-copy: what only they and the \
                 lost directory had is lost then"
            );
            due = Instant::now() + REMIND;
        }
        tokio::time::sleep(ROUND).await;
    }
    let settled = blocking(move || place::settle(home.dir())).await;
    if let Err(error) = settled.map_err(std::io::Error::other).flatten() {
        tracing::warn!(dir, %error, "it could not be noted that this copy has caught up: the next start asks again");
    }
    caution.now(Standing::Sure);
    raft.runtime_config().elect(true);
    tracing::info!(dir, "the copied directory has caught up with every other member: this replica votes again");
}

/// The other members; `None` while the replica knows of no group.
fn others_of(raft: &Raft) -> Option<BTreeMap<u64, Peer>> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let nodes = metrics.membership_config.membership().nodes();
    let mut members: BTreeMap<u64, Peer> = nodes.map(|(id, peer)| (*id, peer.clone())).collect();
    let knows_group = !members.is_empty();
    members.remove(&metrics.id);
    knows_group.then_some(members)
}

/// Adopts the vote of the one of these replicas that leads, if a majority confirms it while this replica refuses it.
/// Whether there was one.
async fn adopt_leader(raft: &Raft, pool: &Pool, network: &mut Network, among: &BTreeMap<u64, Peer>) -> bool {
    for (id, peer) in among {
        let mut leader = Answers::default();
        if pool.read_index(*id, peer).await.is_ok() && leader.ask(raft, network, *id, peer).await {
            return knows(raft, &leader).await;
        }
    }
    false
}

/// Adopts the highest vote that the others know, as if this replica had just given it, so that it never votes for a
/// lower one.
async fn knows(raft: &Raft, answers: &Answers) -> bool {
    let Some(highest) = answers.highest_vote() else { return true };
    let highest = Vote { committed: false, ..highest };
    if raft.metrics().borrow_watched().vote >= highest {
        return true;
    }
    let last = raft.data_metrics().borrow_watched().last_log.max(answers.newest());
    raft.vote(VoteRequest::new(highest, last)).await.is_ok_and(|answer| answer.vote >= highest)
}
