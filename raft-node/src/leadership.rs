//! When this replica leads. Its leadership begins once the first entry of its own term is applied here, since only then
//! does its state hold all that earlier leaders acknowledged. It also waits until the cluster is at the `floor`. The
//! leader's loops run from there until the leadership ends.

use std::sync::Arc;
use std::time::Instant;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use statemachine::FLOOR;
use tokio::sync::watch;

use crate::floor::{self, FloorError};
use crate::proposer;
use crate::raft::Raft;
use crate::raft::state::machine::Shared;
use crate::raft::transport::peer_discovery::members_of;
use crate::raft::transport::pool::Pool;
use crate::raft::types::{LeaderId, TypeConfig};
use crate::wall_clock::PeerClocks;

/// One replica's leadership in one term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub(crate) leader: LeaderId,
    /// When the leadership began, by this machine's monotonic clock.
    pub started: Instant,
    /// Cluster time at that moment, in ms.
    pub clock_at_start_ms: u64,
    /// Wall time of the last entry before it, in Unix ms; 0 without one.
    pub wall_at_start_ms: i64,
}

impl Leadership {
    /// The present cluster time, in ms. It grows with this machine's monotonic clock, whatever the wall clocks say.
    pub fn clock_ms(&self) -> u64 {
        let since = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.clock_at_start_ms.saturating_add(since)
    }

    /// Wall time by the log's clock, in Unix ms: the last entry's time plus the time since this leadership began. It
    /// lacks the time without a leader.
    pub fn wall_ms(&self) -> Option<i64> {
        let since = i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX);
        (self.wall_at_start_ms != 0).then(|| self.wall_at_start_ms.saturating_add(since))
    }
}

/// Follows openraft and publishes this replica's leadership.
pub(crate) struct Announcer {
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) pool: Pool,
    pub(crate) clocks: PeerClocks,
}

impl Announcer {
    /// Runs until openraft stops.
    pub(crate) async fn run(self, published: watch::Sender<Option<Leadership>>) {
        // `metrics` would wake this task for each entry, on the leader too.
        let mut metrics = self.raft.server_metrics();
        let mut applied = self.shared.applied();
        loop {
            let elected = elected_as(&metrics.borrow_and_update());
            let last_applied = *applied.borrow_and_update();
            if published.borrow().as_ref().is_some_and(|leadership| Some(leadership.leader) != elected) {
                published.send_replace(None);
            }
            if let Some(leader) = elected
                && last_applied.leader == elected
                && published.borrow().is_none()
            {
                if last_applied.level >= FLOOR {
                    published.send_replace(Some(self.begin(leader)));
                } else if let Err(error) = self.raise_to_floor(leader).await {
                    self.shared.fail(error.to_string());
                    break;
                }
            }
            // Applied entries matter only to an elected leader whose leadership has not begun yet.
            let awaits_entry = elected.is_some() && published.borrow().is_none();
            let goes_on = tokio::select! {
                changed = metrics.changed() => changed.is_ok(),
                changed = applied.changed(), if awaits_entry => changed.is_ok(),
            };
            if !goes_on {
                break;
            }
        }
        published.send_replace(None);
    }

    fn begin(&self, leader: LeaderId) -> Leadership {
        let (clock_at_start_ms, wall_at_start_ms) =
            self.shared.with_state(|state| (state.meta.clock_ms, state.meta.wall_ms));
        Leadership { term: leader.term, leader, started: Instant::now(), clock_at_start_ms, wall_at_start_ms }
    }

    /// Writes the entry at which every replica migrates its state.
    async fn raise_to_floor(&self, leader: LeaderId) -> Result<(), FloorError> {
        let members = members_of(&self.raft.metrics().borrow_watched().membership_config);
        floor::check_peers(&self.pool, &members).await?;
        let leadership = self.begin(leader);
        match proposer::write_tick(&self.raft, &leadership, &self.clocks, FLOOR).await {
            // A new cluster has no earlier entry, and goes on to the newest level.
            Ok(()) if leadership.wall_ms().is_none() => {}
            Ok(()) => tracing::info!(level = FLOOR, "raised the feature level to the lowest that this version serves"),
            Err(error) => {
                tracing::debug!(%error, "this replica was deposed, so its successor raises the feature level")
            }
        }
        Ok(())
    }
}

/// The identity under which a majority has elected this replica, if it has.
fn elected_as(metrics: &RaftServerMetrics<TypeConfig>) -> Option<LeaderId> {
    let leader = metrics.vote.leader_id;
    let is_elected = metrics.state == ServerState::Leader && metrics.vote.committed && leader.node_id == metrics.id;
    is_elected.then_some(leader)
}
