//! Peer discovery: all replicas introduce themselves to each other. This finds a replica whose address changed, rejects
//! a copy while the original runs, and informs a removed replica. `address_book` evaluates the responses.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use proto::v1::{IdentifyReplicaReply, Introduction, IntroductionReply};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::address_book::{ProbeResult, Verdict, evaluate_announcement, names_a_place};
use super::client_port_probe::PortProbes;
use super::pool::Pool;
use crate::data_dir::identity::{DataDir, IdentityError};
use crate::data_dir::members_file;
use crate::raft::Raft;
use crate::raft::state::machine::Shared;
use crate::raft::types::{Peer, StoredMembership, TypeConfig};
use crate::runtime::blocking;
use crate::startup::options::{StartError, duplicate_replica, removed};
use crate::wall_clock::PeerClocks;

/// Time between introductions once every member has answered.
const INTRODUCE_INTERVAL: Duration = Duration::from_secs(2);
/// Time between introductions while a member does not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest time between two rounds of introductions.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// How long to probe an address that neither responds nor refuses the connection, before it counts as unused.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long all peers must be unresponsive before a warning is logged.
const ISOLATION_WARNING_DELAY: Duration = Duration::from_secs(5);
/// Interval between repeats of that warning.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a removed replica keeps running, so that it can still respond to the removal request.
const REMOVAL_EXIT_DELAY: Duration = Duration::from_secs(1);
/// The file that says that the replica of this directory was removed, and when.
const REMOVED: &str = "removed";

/// Whether the replica of this directory was removed from its group.
pub fn was_removed(home: &DataDir) -> bool {
    home.dir().join(REMOVED).exists()
}

fn note_removed(home: &DataDir, at: u64) -> Result<(), IdentityError> {
    home.replace(REMOVED, format!("by the change of the membership at index {at}\n").as_bytes())
}

/// Notes that another group has continued from this directory: this replica must not run beside that group.
pub fn note_replaced(home: &DataDir, by: &Path) -> Result<(), IdentityError> {
    home.replace(REMOVED, format!("a new group went on from this directory: {}\n", by.display()).as_bytes())
}

/// Finds out what answers for replica `id` at an address.
pub async fn probe(pool: &Pool, id: u64, addr: &str) -> ProbeResult {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    loop {
        let status = match pool.identify(id, addr).await {
            Ok(identity) => return ProbeResult::Replica(identity.process),
            Err(status) => status,
        };
        match status.code() {
            Code::FailedPrecondition | Code::InvalidArgument => return ProbeResult::Nothing,
            _ if is_refused(&status) || Instant::now() >= deadline => return ProbeResult::Nothing,
            _ => tokio::time::sleep(PROBE_RETRY_DELAY).await,
        }
    }
}

/// Whether the machine is up, but the port is closed.
fn is_refused(status: &Status) -> bool {
    let mut source: Option<&(dyn Error + 'static)> = Some(status);
    while let Some(err) = source {
        if err.downcast_ref::<io::Error>().is_some_and(|err| err.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
        source = err.source();
    }
    false
}

/// Refuses to start this replica if its id runs at the address that the group knew last.
pub async fn ensure_alone(pool: &Pool, home: &DataDir) -> Result<(), StartError> {
    let noted = members_file::load_members(home).remove(&pool.me());
    let Some(Peer { peer_addr, .. }) = noted.filter(|noted| noted.peer_addr != pool.own().peer_addr) else {
        return Ok(());
    };
    match probe(pool, pool.me(), &peer_addr).await {
        ProbeResult::Nothing => Ok(()),
        ProbeResult::Replica(_) => {
            Err(StartError::Twice { replica: pool.me(), there: peer_addr, here: pool.own().peer_addr })
        }
    }
}

/// This replica's knowledge of the other members. Clones share it.
#[derive(Clone)]
pub struct PeerDiscovery {
    pool: Pool,
    raft: Raft,
    clocks: PeerClocks,
    /// Whether the group's membership names this replica, or once did.
    member: Arc<AtomicBool>,
    /// The last other process that called with this replica's id.
    twin: Arc<AtomicU64>,
    ports: PortProbes,
    /// Whether all others that answer find this replica's port for clients closed.
    shut: watch::Sender<bool>,
}

impl PeerDiscovery {
    pub fn new(pool: Pool, raft: Raft, member: bool) -> Self {
        let members = members_of(&raft.metrics().borrow_watched().membership_config);
        pool.with_book(|book| book.update_membership(&members));
        Self {
            pool,
            raft,
            clocks: PeerClocks::default(),
            member: Arc::new(AtomicBool::new(member)),
            twin: Arc::default(),
            ports: PortProbes::default(),
            shut: watch::Sender::new(false),
        }
    }

    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The others' wall clocks, as their introductions report them.
    pub fn clocks(&self) -> &PeerClocks {
        &self.clocks
    }

    pub fn finds_shut(&self, id: u64, addr: &str) -> bool {
        names_a_place(addr) && self.ports.is_shut(id, addr)
    }

    /// Whether no other replica can open a connection to this one's port for clients.
    pub fn is_shut(&self) -> watch::Receiver<bool> {
        self.shut.subscribe()
    }

    pub fn identity(&self) -> IdentifyReplicaReply {
        let boot_ids = self.pool.boot_ids().iter().map(|boot| boot.to_vec().into()).collect();
        IdentifyReplicaReply { process: self.pool.process(), member: self.member.load(Ordering::Relaxed), boot_ids }
    }

    /// Called when another process with this replica's id asks whether this one runs. That process is about to stop.
    pub fn meet_twin(&self, process: u64, at: &str) {
        if process != self.pool.process() && self.twin.swap(process, Ordering::Relaxed) != process {
            tracing::error!(
                replica = self.pool.me(),
                refused = at,
                runs_at = self.pool.own().peer_addr,
                "another process was started with this replica's id, and is refused: one of the two directories is a copy of the other"
            );
        }
    }

    /// Checks a replica's claim to be at an address. `process` is `None` if the claim does not come from the replica
    /// itself: then the process found at the claimed address counts.
    pub async fn verify_address(&self, id: u64, process: Option<u64>, claimed: &Peer) -> IntroductionReply {
        let Some(noted) = self.pool.with_book(|book| book.peer(id).cloned()) else {
            return IntroductionReply { not_member_at: self.lacks(id).unwrap_or_default(), ..Default::default() };
        };
        if process.is_some_and(|process| self.pool.with_book(|book| book.is_settled(id, process, claimed))) {
            return IntroductionReply { reached: true, ..Default::default() };
        }
        let (at_noted, at_announced) = self.look(id, &noted, claimed).await;
        let process = process.unwrap_or(match at_announced {
            ProbeResult::Replica(process) => process,
            ProbeResult::Nothing => 0,
        });
        let verdict = evaluate_announcement(at_noted, at_announced, process);
        if verdict == Verdict::Taken {
            tracing::error!(
                replica = id,
                runs_at = noted.peer_addr,
                refused = claimed.peer_addr,
                "two processes have this replica's id: one runs on a copy of the other's directory. The newcomer is refused"
            );
            return IntroductionReply { taken_at: noted.peer_addr, ..Default::default() };
        }
        if verdict == Verdict::Moves && noted != *claimed {
            tracing::info!(replica = id, from = noted.peer_addr, to = claimed.peer_addr, "a replica has moved");
            self.pool.with_book(|book| book.moved(id, claimed.clone()));
            self.pool.discovery_needed().notify_one();
        }
        self.pool.with_book(|book| book.record_process(id, process));
        IntroductionReply { reached: verdict == Verdict::Moves, ..Default::default() }
    }

    /// Like [`PeerDiscovery::verify_address`], for a member that others report at another address than the known one.
    pub async fn meet_elsewhere(&self, id: u64, claimed: &Peer) -> IntroductionReply {
        let is_new = self.pool.with_book(|book| book.peer(id).is_some_and(|known| known != claimed));
        if is_new { self.verify_address(id, None, claimed).await } else { IntroductionReply::default() }
    }

    /// Whether a replica that wants to join was a member before. One that does not answer counts as new: it can catch
    /// up later.
    pub async fn was_member(&self, id: u64, peer: &Peer) -> bool {
        self.pool.identify(id, &peer.peer_addr).await.is_ok_and(|identity| identity.member)
    }

    /// Members whose addresses differ from the membership, to be reported to peers.
    pub fn moved(&self) -> Vec<Introduction> {
        let news = self.pool.with_book(|book| book.changed_addresses()).into_iter();
        let to_introduction =
            |(replica_id, Peer { peer_addr, api_addr })| Introduction { replica_id, process: 0, peer_addr, api_addr };
        news.map(to_introduction).collect()
    }

    /// Looks for members that do not answer at their known addresses.
    async fn seek(&self, lost: &[u64], replies: &[IntroductionReply]) {
        let own = self.pool.own().peer_addr;
        let mut looks = Vec::new();
        for id in lost {
            let reported = replies.iter().flat_map(|reply| &reply.moved).filter(|moved| moved.replica_id == *id);
            let reported = reported.map(|at| Peer { peer_addr: at.peer_addr.clone(), api_addr: at.api_addr.clone() });
            let places = self.pool.with_book(|book| book.fallback_addresses(*id, reported));
            looks.extend(places.into_iter().filter(|at| at.peer_addr != own).map(|at| (*id, at)));
        }
        let look = |(id, at): (u64, Peer)| async move {
            if let Ok(found) = self.pool.identify(id, &at.peer_addr).await {
                self.verify_address(id, Some(found.process), &at).await;
            }
        };
        futures::future::join_all(looks.into_iter().map(look)).await;
    }

    /// Finds out what answers at the replica's known address, and at the one that it claims.
    async fn look(&self, id: u64, noted: &Peer, claimed: &Peer) -> (ProbeResult, ProbeResult) {
        let at_noted = probe(&self.pool, id, &noted.peer_addr);
        if noted.peer_addr == claimed.peer_addr {
            let found = at_noted.await;
            return (found, found);
        }
        let at_announced = async {
            let named = names_a_place(&claimed.peer_addr) && names_a_place(&claimed.api_addr);
            if named { probe(&self.pool, id, &claimed.peer_addr).await } else { ProbeResult::Nothing }
        };
        tokio::join!(at_noted, at_announced)
    }

    /// Index of the committed membership, if the replica is not in it, nor in a newer one.
    fn lacks(&self, id: u64) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let named = [committed, &metrics.membership_config].iter().any(|config| names(config, id));
        committed.log_id().filter(|_| !named).map(|at| at.index)
    }

    async fn introduce(&self, to: u64) -> Result<IntroductionReply, Status> {
        let reply = self.pool.introduce(to).await?;
        self.clocks.record(to, reply.wall_unix_ms);
        Ok(reply)
    }

    /// Periodically introduces this replica to the current members. Returns the reason for stopping.
    pub async fn keep_up(self) -> StopReason {
        let mut changes = self.raft.server_metrics();
        let mut isolation = IsolationWarning::default();
        loop {
            let seen = changes.borrow_and_update().clone();
            let (committed, newest) = (seen.committed_membership_config.clone(), seen.membership_config.clone());
            if newest.log_id().is_none() {
                if isolation.is_due(true, Instant::now()) {
                    log_unreachable(&self.pool.own().peer_addr);
                }
                if let Ok(Err(_)) = tokio::time::timeout(ISOLATION_WARNING_DELAY, changes.changed()).await {
                    return StopReason::Stopped;
                }
                continue;
            }
            let members = members_of(&newest);
            self.pool.with_book(|book| book.update_membership(&members));
            if names(&committed, self.pool.me()) {
                self.member.store(true, Ordering::Relaxed);
            }
            let others: Vec<u64> = members.keys().copied().filter(|id| *id != self.pool.me()).collect();
            let answers = futures::future::join_all(others.iter().map(|id| self.introduce(*id))).await;
            let silent = others.iter().zip(&answers).filter(|(_, answer)| answer.is_err());
            let lost: Vec<u64> = silent.map(|(id, _)| *id).collect();
            let refuses = |answer: &Result<_, Status>| {
                answer.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated)
            };
            let refused = answers.iter().any(refuses);
            let replies: Vec<IntroductionReply> = answers.into_iter().flatten().collect();
            let shut = !replies.is_empty() && replies.iter().all(|reply| reply.shut);
            self.shut.send_if_modified(|known| std::mem::replace(known, shut) != shut);
            if isolation.is_due(members.len() > 1 && replies.is_empty(), Instant::now()) {
                log_isolated(&members, refused);
            }
            if let Some(taken) = replies.iter().find(|reply| !reply.taken_at.is_empty()) {
                return StopReason::Twice { there: taken.taken_at.clone() };
            }
            let reported_index = replies.iter().map(|reply| reply.not_member_at).max().unwrap_or_default();
            if self.member.load(Ordering::Relaxed)
                && let Some(at) = removed_at(&committed, &newest, self.pool.me(), reported_index)
            {
                return StopReason::Removed { at };
            }
            self.seek(&lost, &replies).await;
            let own = self.pool.own();
            let alone = members.len() == 1 && names_a_place(&own.peer_addr) && names_a_place(&own.api_addr);
            if alone || replies.iter().any(|reply| reply.reached) {
                self.pool.with_book(|book| book.moved(self.pool.me(), own.clone()));
            }
            tokio::time::sleep(MIN_ROUND_INTERVAL).await;
            tokio::select! {
                changed = changes.wait_until(|now| has_group_changed(&seen, now)) => if changed.is_err() { return StopReason::Stopped },
                () = self.pool.discovery_needed().notified() => {}
                () = tokio::time::sleep(if lost.is_empty() { INTRODUCE_INTERVAL } else { RETRY_INTERVAL }) => {}
            }
        }
    }
}

/// Whether the leader, this replica's role or the membership differs. The metrics also change with every heartbeat and
/// append from the leader, which must not start a round of introductions.
fn has_group_changed(seen: &RaftServerMetrics<TypeConfig>, now: &RaftServerMetrics<TypeConfig>) -> bool {
    *now != RaftServerMetrics { last_leader_contact: now.last_leader_contact, ..seen.clone() }
}

fn log_unreachable(address: &str) {
    tracing::warn!(
        address,
        "this replica cannot join until the group connects to it. If --join failed, repeat it. The other \
         replicas must be able to reach this address: open its port in the firewalls, or set another host with \
         --advertise"
    );
}

fn log_isolated(members: &BTreeMap<u64, Peer>, refused: bool) {
    let places: Vec<String> = members.values().map(|peer| proto::names::told(&peer.peer_addr)).collect();
    if refused {
        tracing::error!(
            ?places,
            "the other replicas reject this one's join token: copy DIR/join-token from one of them into this \
             directory, and restart the replica"
        );
    } else {
        tracing::warn!(
            ?places,
            "no other replica responds at its last known address. If they have moved, start each with --join and \
             the new address of one"
        );
    }
}

/// Decides when to log that no other replica answers.
#[derive(Default)]
struct IsolationWarning {
    next: Option<Instant>,
}

impl IsolationWarning {
    fn is_due(&mut self, is_isolated: bool, now: Instant) -> bool {
        let due = is_isolated && self.next.is_some_and(|next| now >= next);
        if !is_isolated {
            self.next = None;
        } else if due {
            self.next = Some(now + LOG_INTERVAL);
        } else if self.next.is_none() {
            self.next = Some(now + ISOLATION_WARNING_DELAY);
        }
        due
    }
}

/// Why a replica stops introducing itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Another process has its id.
    Twice { there: String },
    /// The membership change at this index removed it.
    Removed { at: u64 },
    /// Raft has ended.
    Stopped,
}

/// Runs discovery, and stops the replica if it turns out to be removed or a duplicate.
pub async fn take_part(acquaintance: PeerDiscovery, home: Arc<DataDir>, shared: Arc<Shared>) {
    let pool = acquaintance.pool.clone();
    match acquaintance.keep_up().await {
        StopReason::Stopped => {}
        StopReason::Twice { there } => {
            // So that the log of the other process names this one's address, too.
            let _ = pool.identify(pool.me(), &there).await;
            shared.fail(duplicate_replica(pool.me(), &there, &pool.own().peer_addr));
        }
        StopReason::Removed { at } => {
            let noted = blocking(move || note_removed(&home, at)).await;
            let noted = noted.map_err(|err| err.to_string()).and_then(|noted| noted.map_err(|err| err.to_string()));
            if let Err(what) = noted {
                tracing::error!(what, "failed to record that this replica was removed");
            }
            tokio::time::sleep(REMOVAL_EXIT_DELAY).await;
            shared.fail(removed(pool.me()));
        }
    }
}

/// Index of the membership change that removed replica `me`, by its own log or by what others reported.
fn removed_at(committed: &StoredMembership, newest: &StoredMembership, me: u64, reported_index: u64) -> Option<u64> {
    // openraft reports no membership before it has read its log.
    let at = newest.log_id().as_ref()?.index;
    if names(newest, me) {
        Some(reported_index).filter(|reported_index| *reported_index > at)
    } else {
        Some(at).filter(|_| committed == newest)
    }
}

fn names(config: &StoredMembership, id: u64) -> bool {
    config.membership().get_node(&id).is_some()
}

pub(crate) fn members_of(config: &StoredMembership) -> BTreeMap<u64, Peer> {
    config.membership().nodes().map(|(id, peer)| (*id, peer.clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use openraft::ServerState;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::raft::types::{Membership, Vote, log_id};

    fn config(index: u64, ids: &[u64]) -> StoredMembership {
        let nodes: BTreeMap<u64, Peer> = ids.iter().map(|id| (*id, Peer::default())).collect();
        let voters: BTreeSet<u64> = ids.iter().copied().collect();
        StoredMembership::new(Some(log_id(1, 1, index)), Membership::new(vec![voters], nodes).expect("valid"))
    }

    #[tokio::test]
    async fn a_leader_heartbeat_does_not_count_as_a_group_change() {
        let members = Arc::new(config(5, &[1, 2]));
        let seen = RaftServerMetrics::<TypeConfig> {
            id: 2,
            vote: Vote::new_committed(1, 1),
            state: ServerState::Follower,
            current_leader: Some(1),
            last_leader_contact: None,
            membership_config: members.clone(),
            committed_membership_config: members,
        };
        let heard = RaftServerMetrics { last_leader_contact: Some(TypeConfig::now().into()), ..seen.clone() };
        assert!(!has_group_changed(&seen, &heard));
        assert!(has_group_changed(&seen, &RaftServerMetrics { current_leader: None, ..heard.clone() }));
        assert!(has_group_changed(&seen, &RaftServerMetrics { membership_config: Arc::new(config(9, &[1])), ..heard }));
    }

    #[test]
    fn a_replica_counts_as_removed_once_a_later_committed_membership_omits_it() {
        let (with, without) = (config(5, &[1, 2]), config(9, &[1]));
        assert_eq!(removed_at(&with, &with, 2, 0), None);
        assert_eq!(removed_at(&with, &with, 2, 4), None, "the replica that told it lags behind");
        assert_eq!(removed_at(&with, &with, 2, 9), Some(9), "it was away when it was removed");
        assert_eq!(removed_at(&with, &without, 2, 0), None, "not committed yet");
        assert_eq!(removed_at(&without, &without, 2, 0), Some(9));
        assert_eq!(removed_at(&config(3, &[1]), &with, 2, 0), None, "the image is older than the log");
        let none = StoredMembership::default();
        assert_eq!(removed_at(&none, &none, 2, 9), None, "its log is not read yet");
    }
}
