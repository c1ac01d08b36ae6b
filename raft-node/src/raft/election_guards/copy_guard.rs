//! Restricts voting by a replica whose directory was copied or restored. Such a directory may lack entries that the
//! replica acknowledged and votes that it cast.
//!
//! Its vote could elect a leader without those entries. So it gives none until every other member has reported its last
//! log entry, and then only to a candidate with a log as new as the newest of these. It campaigns once its own log is
//! that new.
//!
//! And it could give a majority back to a leader that its forgotten vote has deposed. So it follows no leader until it
//! has adopted the highest vote: that of all other members, or that of a leader with a majority that does not need it.

mod inquiry;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};

pub use self::inquiry::Inquiry;
use self::inquiry::Peers;
use super::slow_disks::VOTE_TIMEOUT;
use crate::data_dir::copy_detection::{self, DirOrigin};
use crate::data_dir::identity::DataDir;
use crate::mutex::locked;
use crate::raft::Raft;
use crate::raft::types::{LogId, Peer, TypeConfig};
use crate::runtime::blocking;

/// Interval between rounds of queries to the other members.
const INQUIRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a copy that knows no other member waits to be contacted, in case the group has grown since it was made.
const PEER_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between log messages about unresponsive members. The first is delayed, since most copies soon catch up or
/// are rejected because their original is running.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
const FIRST_LOG_DELAY: Duration = Duration::from_secs(5);

/// What the replica may have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyState {
    /// Nothing is lost.
    Sure,
    /// Not every other member has answered yet.
    Asking,
    /// Responses are still missing, but the replica has adopted the vote of a leader confirmed by a majority.
    Following,
    /// All have answered: this is the newest of their last entries.
    Behind(Option<LogId>),
}

impl CopyState {
    fn allows(self, last: Option<&LogId>) -> bool {
        match self {
            CopyState::Sure => true,
            CopyState::Asking | CopyState::Following => false,
            CopyState::Behind(newest) => last >= newest.as_ref(),
        }
    }
}

/// Decides whether the replica may follow, vote and lead.
#[derive(Clone, Debug)]
pub struct CopyGuard {
    standing: Arc<Mutex<CopyState>>,
    /// Replicas that contacted this one during the inquiry. They may have joined after the copy was made.
    callers: Arc<Mutex<Peers>>,
}

impl CopyGuard {
    /// Creates the guard. Only a copy starts without the right to follow, vote and lead.
    pub(crate) fn for_dir(origin: DirOrigin) -> Self {
        let standing = if origin == DirOrigin::Copy { CopyState::Asking } else { CopyState::Sure };
        Self { standing: Arc::new(Mutex::new(standing)), callers: Arc::default() }
    }

    fn standing(&self) -> CopyState {
        *locked(&self.standing)
    }

    fn now(&self, standing: CopyState) {
        *locked(&self.standing) = standing;
    }

    /// Notes another replica that calls this one as a member of its group.
    pub fn record_caller(&self, id: u64, at: Peer) {
        if !self.may_follow() {
            locked(&self.callers).insert(id, at);
        }
    }

    /// Whether the replica may answer a leader's entries, heartbeats and snapshots.
    pub fn may_follow(&self) -> bool {
        self.standing() != CopyState::Asking
    }

    /// Whether the replica may take over leadership.
    pub fn may_lead(&self) -> bool {
        self.standing() == CopyState::Sure
    }

    /// Answers a request for this replica's vote.
    pub async fn vote(
        &self,
        raft: &Raft,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        match self.standing().allows(request.last_log_id.as_ref()) {
            true => raft.vote(request).await,
            false => self.pre_vote(raft, request).await,
        }
    }

    /// Answers a pre-vote request, which changes nothing.
    pub async fn pre_vote(
        &self,
        raft: &Raft,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let allowed = self.standing().allows(request.last_log_id.as_ref());
        let mut answer = raft.pre_vote(request).await?;
        answer.vote_granted &= allowed;
        Ok(answer)
    }
}

/// Time between two checks for touched files.
const MTIME_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A backup or a change of owner leaves the same traces on the log's files as a copy laid over them. While the replica
/// runs, it can tell these apart, and notes the result for its next start.
pub async fn follow_touches(guard: CopyGuard, home: Arc<DataDir>) {
    let mut seen = copy_detection::ObservedMtimes::default();
    loop {
        if guard.may_lead() {
            let (home, mut so_far) = (home.clone(), std::mem::take(&mut seen));
            let looked = blocking(move || so_far.refresh(home.dir()).map(|_| so_far)).await;
            match looked.map_err(std::io::Error::other).flatten() {
                Ok(now) => seen = now,
                Err(error) => tracing::debug!(%error, "it is not known whether the log's files were touched"),
            }
        }
        tokio::time::sleep(MTIME_POLL_INTERVAL).await;
    }
}

/// Queries the other members until the replica knows what it lacks and has caught up, then lifts the restrictions.
pub async fn resolve(guard: CopyGuard, raft: Raft, mut inquiry: Inquiry, home: Arc<DataDir>) {
    let dir = home.dir().display().to_string();
    let began = Instant::now();
    let mut due = began + FIRST_LOG_DELAY;
    loop {
        let callers = locked(&guard.callers).clone();
        inquiry.ask_all(callers.clone().into_iter().chain(inquiry.others().unwrap_or_default()).collect()).await;
        // Before `VOTE_TIMEOUT`, a candidate may still win with a vote that this replica cast and forgot.
        if guard.standing() == CopyState::Asking && began.elapsed() > VOTE_TIMEOUT && inquiry.adopt_leader().await {
            guard.now(CopyState::Following);
        }
        // There is no membership while openraft starts, or before a group has added this replica.
        let others = inquiry.others().map(|others| if others.is_empty() { callers } else { others });
        let Some(others) = others.filter(|others| !others.is_empty() || began.elapsed() > PEER_CONTACT_TIMEOUT) else {
            tokio::time::sleep(INQUIRY_INTERVAL).await;
            continue;
        };
        inquiry.keep_to(&others);
        let silent: BTreeSet<String> = inquiry.silent(others.clone()).into_values().map(|at| at.api_addr).collect();
        if silent.is_empty() && inquiry.adopt_highest().await {
            guard.now(CopyState::Behind(inquiry.newest()));
            if others.is_empty() {
                tracing::warn!(
                    dir,
                    "this directory is a copy, and no other replica can bring it up to date: jobs acknowledged \
                     since it was made are lost, and their IDs will be reused. If the original is newer, stop \
                     this replica and use the original"
                );
            }
            if inquiry.own_last() >= inquiry.newest() {
                break;
            }
        }
        if Instant::now() >= due && !silent.is_empty() {
            tracing::warn!(
                dir,
                ?silent,
                "this directory may lack acknowledged writes: it was copied, restored or modified while the \
                 replica was down (by chown -R, cp -al or a backup), or it is on tmpfs or an overlay. Until all \
                 other members respond, this replica does not vote, and follows only a leader that has a \
                 majority without it. Start the other members. If they are permanently lost, start this one with \
                 --accept-copy, which gives up the missing writes"
            );
            due = Instant::now() + LOG_INTERVAL;
        }
        tokio::time::sleep(INQUIRY_INTERVAL).await;
    }
    let settled = blocking(move || copy_detection::mark_original(home.dir())).await;
    if let Err(error) = settled.map_err(std::io::Error::other).flatten() {
        tracing::warn!(dir, %error, "failed to record that this copied directory has caught up; the check repeats at the next start");
    }
    guard.now(CopyState::Sure);
    raft.runtime_config().elect(true);
    tracing::info!(dir, "the copied directory has caught up with every other member: this replica votes again");
}
