//! Heartbeats and their acknowledgement. An acknowledgement waits for a quorum check that began after the heartbeat's
//! receipt; one check serves all heartbeats received before it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use planted::{Bug, planted};
use statemachine::{NodeId, State};
use tokio::sync::Notify;

use super::lease_expiry::{HeartbeatResponse, LeaseTracker};
use crate::leader::{AgentStream, LeaderContext};
use proto::v1;

/// Heartbeats that may wait for the next check. Agents send one each 2 s, so this covers a check that is late by
/// seconds at 10,000 agents. Beyond it the oldest are dropped: the agent's next heartbeat makes up for it.
const MAX_PENDING: usize = 65_536;

/// Time in which heartbeats gather for one check, so that thousands of agents cost tens of checks a second.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// One heartbeat as received.
#[derive(Clone)]
pub struct ReceivedHeartbeat {
    pub node: NodeId,
    pub epoch: u64,
    pub number: u64,
    pub link: AgentStream,
}

#[derive(Default)]
pub(crate) struct PendingHeartbeats {
    beats: Mutex<Vec<ReceivedHeartbeat>>,
    filled: Notify,
}

impl PendingHeartbeats {
    pub(crate) fn put(&self, beat: ReceivedHeartbeat) {
        let mut beats = self.beats.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        if beats.len() >= MAX_PENDING {
            beats.remove(0);
        }
        beats.push(beat);
        self.filled.notify_one();
    }

    fn take(&self) -> Vec<ReceivedHeartbeat> {
        std::mem::take(&mut self.beats.lock().unwrap_or_else(|poisoned| poisoned.into_inner()))
    }
}

/// Answers heartbeats for one term.
pub(crate) async fn run(context: Arc<LeaderContext>) {
    loop {
        context.beats.filled.notified().await;
        tokio::time::sleep(BATCH_DELAY).await;
        let beats = context.beats.take();
        if beats.is_empty() {
            continue;
        }
        // The check begins after the receipt of all of `beats`. If no quorum answers, no heartbeat is acknowledged, and
        // the agents' deadlines keep counting from the last acknowledged one.
        if behind_quorum_check()
            && let Err(error) = context.check_quorum().await
        {
            tracing::debug!(%error, waiting = beats.len(), "heartbeats are not acknowledged");
            continue;
        }
        answer(&context, &beats);
    }
}

fn answer(context: &LeaderContext, beats: &[ReceivedHeartbeat]) {
    // An acknowledgement lets an agent start the parts in its newest desired set. So first remove the parts whose end
    // was proposed, and the guests whose loan has lapsed.
    let ending = {
        let mut tracker = context.lease_tracker();
        &tracker.rights.review(&context.replica.state(), context.now_ms()) | &tracker.ending_nodes()
    };
    if !ending.is_empty() {
        context.offer(&ending);
    }
    let overdue = context.stalls().overdue();
    let state = context.replica.state();
    // Keep the tracker locked until the responses are sent, so that no lease's end is proposed in between.
    let tracker = context.lease_tracker();
    // Skip nodes for which an end was proposed after `ending` was read. Their next heartbeat gets a response.
    let late = &tracker.ending_nodes() - &ending;
    for beat in beats.iter().filter(|beat| !late.contains(&beat.node)) {
        let mut answer = answer_to(&tracker, &state, beat.node, beat.epoch, beat.number);
        if let v1::leader_message::What::Ack(ack) = &mut answer {
            ack.dump_stacks = ack.tokens.iter().copied().filter(|token| overdue.contains(token)).collect();
        }
        beat.link.send(answer);
        // Number 0 only opens the stream.
        if beat.number > 0 {
            crate::mutex::locked(&context.takeover).record_renewal(beat.node);
        }
    }
}

/// The response to one heartbeat. `state` must reflect a quorum check that began after the heartbeat arrived.
pub fn answer_to(
    tracker: &LeaseTracker,
    state: &State,
    node: NodeId,
    epoch: u64,
    number: u64,
) -> v1::leader_message::What {
    match tracker.answer(state, node, epoch) {
        HeartbeatResponse::Extend(tokens) => v1::leader_message::What::Ack(v1::HeartbeatAck {
            epoch,
            heartbeat: number,
            tokens: tokens.into_iter().map(|token| token.0).collect(),
            incarnation: state.meta.generation,
            nodes: state.nodes.len() as u32,
            ..Default::default()
        }),
        HeartbeatResponse::Reregister { superseded, reason } => {
            v1::leader_message::What::Reregister(v1::Reregister { reason, superseded })
        }
    }
}

/// Always true, except where a test plants the bug.
pub fn behind_quorum_check() -> bool {
    !planted(Bug::AckWithoutQuorum)
}
