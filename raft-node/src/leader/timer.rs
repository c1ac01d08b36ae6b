//! The leader's timer: each round it proposes the commands that are due. Expiry is always a command in the log, so that
//! all replicas apply it at the same point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use statemachine::{Cmd, Command, NodeId, Revision, State};

use super::LeaderContext;
use super::liveness::lease_expiry::LeaseTracker;
use super::liveness::outages::OutageMonitor;

/// How often a round begins.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Rounds between expiry checks. Lease TTLs and time limits are measured in seconds, so this is often enough.
const EXPIRY_CHECK_ROUNDS: u64 = 5;
/// Rounds between two checks for compaction and retention.
const HOUSEKEEPING_ROUNDS: u64 = 100;
/// Rounds between two checks for nodes that fell silent or returned.
const REACHABILITY_ROUNDS: u64 = 10;
/// Nodes per command, so that it fits into a log entry.
const MAX_REACHABILITY_CHANGES: usize = 4_096;
/// The actor that the log shows for the leader's own commands.
pub const ACTOR: &str = statemachine::nodes::status::CLUSTER_AUTHOR;

pub(super) async fn run(context: Arc<LeaderContext>) {
    let mut ticker = tokio::time::interval(ROUND_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut outages = OutageMonitor::default();
    for round in 0u64.. {
        ticker.tick().await;
        let state = context.replica.state();
        let (now_ms, cluster_now_ms) = (context.now_ms(), context.leadership.clock_ms());
        let mut commands = due(&state, &mut context.lease_tracker(), round, now_ms, cluster_now_ms);
        let wall_ms = context.replica.wall_ms(&context.leadership);
        commands.extend(calendar_due(&state, wall_ms).filter(|tick| !commands.contains(tick)));
        if round % HOUSEKEEPING_ROUNDS == HOUSEKEEPING_ROUNDS - 1 {
            commands.extend(retention_due(&context, &state));
        }
        if round.is_multiple_of(REACHABILITY_ROUNDS) {
            outages.note_round(now_ms, context.replica.metrics().quorum_silent_ms.unwrap_or_default());
        }
        // The first such round comes after the heartbeat timeout, so a new leader knows which nodes are silent.
        if round >= HOUSEKEEPING_ROUNDS && round.is_multiple_of(REACHABILITY_ROUNDS) {
            let silent = context.silent_nodes(&state);
            commands.extend(reachability_changes(&state, &silent));
            commands.extend(outages.confirmations(&state, &context.lease_tracker(), &silent, now_ms, cluster_now_ms));
        }
        // Expired parts leave the desired sets before their GPUs can be granted again. Otherwise an acknowledgement
        // could overtake the new set, and let the agent start one of them.
        let expired = nodes_with_expiries(&commands);
        if !expired.is_empty() {
            context.offer(&expired);
        }
        propose(&context, commands).await;
    }
}

/// The commands that are due in this round of the term, counted from 0. `now_ms`: the term's own monotonic clock.
pub fn due(state: &State, tracker: &mut LeaseTracker, round: u64, now_ms: u64, cluster_now_ms: u64) -> Vec<Command> {
    let mut commands = Vec::new();
    if state.next_due_ms().is_some_and(|due| due <= cluster_now_ms) {
        commands.push(Command::Tick);
    }
    if round.is_multiple_of(EXPIRY_CHECK_ROUNDS) {
        commands.extend(tracker.due(state, now_ms, cluster_now_ms));
    }
    if round % HOUSEKEEPING_ROUNDS == HOUSEKEEPING_ROUNDS - 1 {
        commands.extend(compaction_due(state));
    }
    commands
}

pub fn nodes_with_expiries(commands: &[Command]) -> BTreeSet<NodeId> {
    commands
        .iter()
        .filter_map(|it| if let Command::NodeSilent { node, .. } = it { Some(*node) } else { None })
        .collect()
}

/// A tick, once the wall clock has reached the next begin time or deadline.
pub fn calendar_due(state: &State, wall_now_ms: i64) -> Option<Command> {
    state.next_due_wall_ms().filter(|due| *due <= wall_now_ms).map(|_| Command::Tick)
}

/// Records which nodes are silent, where the state differs.
pub fn reachability_changes(state: &State, silent: &BTreeSet<NodeId>) -> Option<Command> {
    let changed = state.node_capacity.iter().filter(|(id, node)| node.is_unreachable != silent.contains(id));
    let (unreachable, reachable): (Vec<_>, Vec<_>) =
        changed.map(|(id, _)| *id).take(MAX_REACHABILITY_CHANGES).partition(|id| silent.contains(id));
    (!unreachable.is_empty() || !reachable.is_empty()).then_some(Command::RecordReachability { unreachable, reachable })
}

/// Compacts events that left the event ring.
fn compaction_due(state: &State) -> Option<Command> {
    let ring = u64::from(state.meta.settings.event_ring);
    let floor = state.meta.rev.0.saturating_sub(ring);
    (floor > state.meta.compacted_rev.0 + ring / 4).then_some(Command::Compact { rev: Revision(floor) })
}

/// Drops an hour of history that is past its retention.
fn retention_due(context: &LeaderContext, state: &State) -> Option<Command> {
    let array_or_self = |job| {
        let row = context.replica.image()?.history(state, job).ok()??;
        Some(row.body_in().unwrap_or(job))
    };
    state.expired_bucket(array_or_self).map(|bucket| Command::Retain { bucket })
}

/// Proposes all commands at once. A command that fails is due again in a later round.
async fn propose(context: &LeaderContext, commands: Vec<Command>) {
    let proposals = commands.into_iter().map(|body| {
        let what = format!("{body:?}");
        let cmd = Cmd { request: None, actor: ACTOR.to_owned(), body };
        async move { (what, context.replica.propose_in(cmd, context.leadership.term).await) }
    });
    for (what, answer) in futures::future::join_all(proposals).await {
        match answer {
            Ok((statemachine::Outcome::Rejected(rejection), _)) => {
                tracing::debug!(
                    what,
                    code = rejection.code.name(),
                    detail = rejection.detail,
                    "a timer command was rejected"
                )
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(what, %error, "a due command was not committed"),
        }
    }
}
