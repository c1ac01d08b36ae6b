//! Linearizable reads: a read waits until this replica has applied an index that the leader confirmed. Many readers
//! share one quorum check, a *round*, but only one that began after their request. Heartbeat acknowledgements rely on
//! that: a deposed leader must not extend a lease based on an older round.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use planted::{Bug, planted};
use tokio::sync::{Notify, oneshot, watch};

use crate::raft::Raft;
use crate::raft::state::machine::Applied;
use crate::raft::transport::pool::Pool;
use crate::raft::types::Peer;

/// How long a reader waits for a round, and then for apply to reach its index.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Readers that may wait at once; each costs ~100 bytes.
const MAX_WAITERS: usize = 65_536;

/// Why a read can't be answered at present. Another replica may be able to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("no leader is known right now")]
    NoLeader,
    #[error("the leader got no answer from a majority of the replicas")]
    NoQuorum,
    #[error("this replica is {behind} entries behind the group after {} s", READ_TIMEOUT.as_secs())]
    Behind { behind: u64 },
    #[error("{MAX_WAITERS} reads wait already")]
    Busy,
    #[error("this replica stops")]
    Stopped,
}

type Waiter = oneshot::Sender<Result<u64, ReadError>>;

/// The reads of one replica. Clones share the rounds.
#[derive(Clone)]
pub struct Reads {
    /// Answered by the group's leader, whichever replica that is.
    anywhere: Arc<Queue>,
    /// Answered only while this replica leads: for reads of other replicas, and for the leader's own quorum checks.
    here: Arc<Queue>,
    applied: watch::Receiver<Applied>,
}

#[derive(Default)]
struct Queue {
    waiting: Mutex<Vec<Waiter>>,
    wake: Notify,
}

impl Queue {
    async fn ask(&self) -> Result<u64, ReadError> {
        let (answer, answered) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            if waiting.len() >= MAX_WAITERS {
                return Err(ReadError::Busy);
            }
            waiting.push(answer);
        }
        self.wake.notify_one();
        match tokio::time::timeout(READ_TIMEOUT, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::NoQuorum),
        }
    }

    /// Runs one round after the other, until the task is dropped.
    async fn serve<F, Fut>(&self, round: F)
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<u64, ReadError>>,
    {
        loop {
            self.wake.notified().await;
            let served = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
            if served.is_empty() {
                continue;
            }
            // Every reader in `served` is already queued, so the round begins after its request.
            let answer = round().await;
            for waiter in served {
                let _ = waiter.send(answer.clone());
            }
        }
    }
}

impl Reads {
    /// Requests made before [`Reads::serve`] runs are queued for it.
    pub fn new(applied: watch::Receiver<Applied>) -> Self {
        Self { anywhere: Arc::default(), here: Arc::default(), applied }
    }

    /// Answers readers until dropped.
    pub async fn serve(self, raft: Raft, pool: Pool) {
        let leader_round = || leader_round(&raft);
        let any_round = || any_round(&raft, &pool);
        futures::future::join(self.here.serve(leader_round), self.anywhere.serve(any_round)).await;
    }

    /// Waits until this replica's state holds everything that was acknowledged before the call. Returns the index that
    /// it waited for; the quorum check behind it began after the call.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        if !behind_quorum_check() {
            return Ok(self.applied.borrow().index);
        }
        let index = self.anywhere.ask().await?;
        self.wait_applied(index).await?;
        Ok(index)
    }

    /// An index from a quorum check of this replica as leader. The caller waits until its own state holds it.
    pub async fn leader_index(&self) -> Result<u64, ReadError> {
        self.here.ask().await
    }

    /// Waits until the state holds the entry at `index`.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut applied = self.applied.clone();
        match tokio::time::timeout(READ_TIMEOUT, applied.wait_for(|applied| applied.has(index))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Behind { behind: index.saturating_sub(self.applied.borrow().index) }),
        }
    }
}

/// Always true, except where a test plants the bug.
pub fn behind_quorum_check() -> bool {
    !planted(Bug::ReadWithoutQuorum)
}

/// One quorum check of this replica as the leader.
async fn leader_round(raft: &Raft) -> Result<u64, ReadError> {
    match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
        Ok(linearizer) => Ok(linearizer.read_log_id().log_id().index),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(ReadError::NoLeader),
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoQuorum),
        Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
    }
}

/// Asks the leader, which may be this replica, for a read index.
async fn any_round(raft: &Raft, pool: &Pool) -> Result<u64, ReadError> {
    let (leader, peer): (u64, Option<Peer>) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.ok_or(ReadError::NoLeader)?;
        (leader, metrics.membership_config.membership().get_node(&leader).cloned())
    };
    if leader == *raft.node_id() {
        return leader_round(raft).await;
    }
    let peer = peer.ok_or(ReadError::NoLeader)?;
    pool.read_index(leader, &peer).await.map_err(|status| {
        tracing::debug!(%status, leader, "the leader gave no read index");
        ReadError::NoQuorum
    })
}
