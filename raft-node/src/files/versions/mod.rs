//! The leader's part in managed checkpoints: it keeps them in step with the nodes, and notifies the agents of changes.

mod obsolete;
pub mod persist;
pub mod placement;
pub mod scope;
pub mod sync;
pub mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;
use statemachine::collections::table::Table;
use statemachine::files::versions::MAX_JOBS_PER_COMMAND;
use statemachine::record::CheckpointSet;
use statemachine::{Cmd, Command, JobId, NodeId, State};

use super::captures::Results;
use super::inputs;
use crate::leader::LeaderContext;
use crate::leader::timer::ACTOR;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// Slow scans stretch the interval, to use about a tenth of a core.
const PAUSE_FACTOR: u32 = 10;
const COALESCE_INTERVAL: Duration = Duration::from_millis(10);
/// A slow agent's stream drops notifications.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// A removal is announced to all nodes, because only they know where its files are. That is too costly to repeat for ever.
const REMOVAL_REPEATS: u32 = 3;

/// Asks for a full report.
pub const NOTIFICATION: v1::leader_message::What =
    v1::leader_message::What::CheckpointsChanged(v1::CheckpointsChanged { jobs: Vec::new() });

/// Asks for a report that covers these jobs.
pub fn notification(jobs: Vec<u64>) -> v1::leader_message::What {
    v1::leader_message::What::CheckpointsChanged(v1::CheckpointsChanged { jobs })
}

type Sets = Table<JobId, CheckpointSet>;

/// Whether an agent that has just connected must sync.
pub fn concerns(state: &State, node: NodeId) -> bool {
    state.checkpoints_on(node).next().is_some() || !state.removals.is_empty()
}

/// The nodes to notify, each with its changed jobs.
pub fn affected_nodes(before: &Sets, after: &Sets) -> BTreeMap<NodeId, Vec<u64>> {
    // A copy that only one of two jobs needs is reported again and again, so a report alone must not cause the next.
    let is_visible = |[old, new]: &[Option<&CheckpointSet>; 2]| {
        old.map(|set| (&set.versions, &set.restore)) != new.map(|set| (&set.versions, &set.restore))
    };
    let mut affected = BTreeMap::<NodeId, Vec<u64>>::new();
    for job in after.changed_since(before) {
        let sets = [before.get(job), after.get(job)];
        if is_visible(&sets) {
            let nodes: BTreeSet<NodeId> = sets.into_iter().flatten().flat_map(CheckpointSet::nodes).collect();
            nodes.into_iter().for_each(|node| affected.entry(node).or_default().push(job.0));
        }
    }
    affected
}

pub(crate) async fn notify_agents(context: Arc<LeaderContext>) {
    let (mut applied, mut seen) = (context.replica.applied(), Sets::default());
    let mut repeat = tokio::time::interval(REPEAT_INTERVAL);
    // Each agent is notified when it connects, so the removals of earlier terms need no announcement.
    let (mut seen_removal, mut repeats) = (context.replica.with_state(State::last_removal), 0);
    loop {
        let is_repeat = tokio::select! {
            changed = applied.changed() => if changed.is_err() { return } else { false },
            _ = repeat.tick() => true,
        };
        if is_repeat {
            seen = Sets::default();
        }
        let (sets, last_removal) =
            context.replica.with_state(|state| (state.checkpoints.clone(), state.last_removal()));
        if last_removal > seen_removal || is_repeat && repeats > 0 {
            repeats = if last_removal > seen_removal { REMOVAL_REPEATS } else { repeats - 1 };
            seen_removal = last_removal;
            let nodes = context.replica.with_state(|state| state.nodes.clone());
            nodes.iter().for_each(|(node, _)| context.links.send(*node, NOTIFICATION));
        }
        for (node, jobs) in affected_nodes(&seen, &sets) {
            context.links.send(node, if is_repeat { NOTIFICATION } else { notification(jobs) });
        }
        seen = sets;
        tokio::time::sleep(COALESCE_INTERVAL).await;
    }
}

/// Orders the second copies of inputs, and asks drained nodes for their results.
pub(crate) async fn copy_results(context: Arc<LeaderContext>) {
    let mut pause = Duration::ZERO;
    loop {
        tokio::time::sleep(pause).await;
        let planner = context.clone();
        let began = Instant::now();
        let (notified, orders) = tokio::task::spawn_blocking(move || plan_copies(&planner)).await.unwrap_or_default();
        pause = (began.elapsed() * PAUSE_FACTOR).max(RECONCILE_INTERVAL);
        notified.into_iter().for_each(|node| context.links.send(node, NOTIFICATION));
        futures::future::join_all(orders.into_iter().map(|body| propose(&context, body))).await;
    }
}

/// Returns the nodes to notify, and the commands to propose. Blocks on the history. Heartbeats need the inventory's lock,
/// so it is not held meanwhile.
fn plan_copies(context: &LeaderContext) -> (BTreeSet<NodeId>, Vec<Command>) {
    let state = context.replica.state_now(Some(&context.leadership));
    let image = context.replica.image();
    let unknown = context.inventory().inputs.unknown_origins(&state);
    let find = |job| Some((job, inputs::find_origin(&state, image.as_deref(), job)?));
    let found = unknown.into_iter().filter_map(find).collect();
    let mut notified = context.inventory().inputs.plan(&state, found);
    notified.extend(context.inventory().drains.plan(&state));
    let due = context.inventory().inputs.due_versions(&state);
    let order = |(job, path): (JobId, String)| Results::find(&state, image.as_deref(), job)??.order(&state, &path);
    (notified, due.into_iter().filter_map(order).take(MAX_JOBS_PER_COMMAND).collect())
}

/// The next round finds out whether it is still due.
async fn propose(context: &LeaderContext, body: Command) {
    let cmd = Cmd { request: None, actor: ACTOR.to_owned(), body };
    if let Err(error) = context.replica.propose_in(cmd, context.leadership.term).await {
        tracing::debug!(%error, "a change to stored versions was not committed");
    }
}

pub(crate) async fn reconcile(context: Arc<LeaderContext>) {
    let mut pause = RECONCILE_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        if context.replica.with_state(|state| state.checkpoints.is_empty()) {
            continue;
        }
        let (state, began) = (context.replica.state_now(Some(&context.leadership)), Instant::now());
        let due = tokio::task::spawn_blocking(move || [state.checkpoints_due(), placement::all_due(&state)]).await;
        pause = (began.elapsed() * PAUSE_FACTOR).max(RECONCILE_INTERVAL);
        for body in due.into_iter().flatten().flatten() {
            propose(&context, body).await;
        }
    }
}
