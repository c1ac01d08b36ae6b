//! When this replica leads. Its leadership begins once the first entry of its own term is applied here, since only then
//! does its state hold all that earlier leaders acknowledged. The leader's loops run from there until the leadership
//! ends.

use std::time::Instant;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::raft::Raft;
use crate::raft::state::machine::Shared;
use crate::raft::types::LeaderId;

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

/// Follows openraft and publishes this replica's leadership, until openraft stops.
pub async fn announce(raft: Raft, shared: std::sync::Arc<Shared>, leadership: watch::Sender<Option<Leadership>>) {
    // `metrics` would wake this task for each entry, on the leader too.
    let mut metrics = raft.server_metrics();
    let mut applied = shared.applied();
    loop {
        let leader = {
            let metrics = metrics.borrow_and_update();
            let leads = metrics.state == ServerState::Leader && metrics.vote.committed;
            leads.then_some(metrics.vote.leader_id).filter(|leader| leader.node_id == *raft.node_id())
        };
        let leads = applied.borrow_and_update().leader;
        leadership.send_if_modified(|leadership| {
            let next = match (leader, leadership.as_ref()) {
                (None, _) => None,
                (Some(leader), Some(now)) if now.leader == leader => return false,
                (Some(leader), _) if leads == Some(leader) => Some(begin(leader, &shared)),
                (Some(_), _) => None,
            };
            let changed = *leadership != next;
            *leadership = next;
            changed
        });
        // Applied entries matter only to an elected leader whose leadership has not begun yet.
        let settled = leadership.borrow().is_some() || leader.is_none();
        let goes_on = tokio::select! {
            changed = metrics.changed() => changed.is_ok(),
            changed = applied.changed(), if !settled => changed.is_ok(),
        };
        if !goes_on {
            leadership.send_replace(None);
            return;
        }
    }
}

fn begin(leader: LeaderId, shared: &Shared) -> Leadership {
    let (clock_at_start_ms, wall_at_start_ms) = shared.with_state(|state| (state.meta.clock_ms, state.meta.wall_ms));
    Leadership { term: leader.term, leader, started: Instant::now(), clock_at_start_ms, wall_at_start_ms }
}
