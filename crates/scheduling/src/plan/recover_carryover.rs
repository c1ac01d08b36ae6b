//! Reconstructs the `Carryover` that one planning cycle passes to the next, from what the leader shares or from the state
//! alone. Used by a new leader, and by a replica that explains a wait without a leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use statemachine::settings::OrderBy;
use statemachine::state::Waiter;
use statemachine::{NodeId, State, TaskKey};

use super::cache::Cache;
use super::outcome::{Plan, waiter_of};
use crate::backfill::held_starts::RecordedStart;
use crate::plan::{Limits, plan};
use crate::queue::tenant_queue::{Carryover, CarryoverSummary};

/// Rebuilds the leader's carryover from its summary and this replica's state.
pub fn carryover_of(
    state: &State,
    CarryoverSummary { planned, starts, known_starts, protected }: CarryoverSummary,
) -> Arc<Carryover> {
    let known_starts = known_starts.into_iter().filter_map(|job| waiter_of(state, TaskKey::only(job))).collect();
    let (planned, protected) = (planned.into_iter().collect(), protected.into_iter().collect());
    Arc::new(Carryover { planned, starts, known_starts, protected, ..Carryover::default() })
}

/// Reconstructs the carryover that a leader would have after planning this state.
pub fn recall(state: &State, cache: &mut Cache, silent_nodes: &BTreeSet<NodeId>) -> Arc<Carryover> {
    let first = plan(state, cache, &Limits::for_leader(), silent_nodes);
    recall_after(&first, state, cache, silent_nodes)
}

/// Like `recall`, for a new leader that has yet to hear from most nodes. It plans as if all but the `dead` ones were
/// usable, and records the starts to hold until they have reported.
pub fn recall_with_starts(state: &State, cache: &mut Cache, dead: &BTreeSet<NodeId>) -> Arc<Carryover> {
    let limits = Limits { carryover: recall(state, cache, dead), ..Limits::for_leader() };
    let next = plan(state, cache, &limits, dead);
    let mut carryover = Arc::unwrap_or_clone(limits.carryover);
    carryover.starts = next.recorded_starts(state);
    // A gang that seems able to start now may rely on a dead node, and need its other nodes for a later start.
    for place in next.places.into_iter().filter(|place| place.parts.len() > 1 && !state.claims.contains(&place.task)) {
        let (job, start_ms) = (place.task.job, state.meta.clock_ms);
        carryover.starts.push(RecordedStart { job, start_ms, parts: place.parts, held_until_ms: None });
    }
    Arc::new(carryover)
}

/// Like `recall`, given a first plan that was made without carryover.
///
/// If that plan admits a job without a time limit, an older job may have had a planned start, which the leader would
/// keep. A second plan, in which jobs without a limit come last, finds it.
pub(crate) fn recall_after(
    first: &Plan,
    state: &State,
    cache: &mut Cache,
    silent_nodes: &BTreeSet<NodeId>,
) -> Arc<Carryover> {
    let (carryover, endless) = (first.carryover(state), endless(first, state));
    if endless.is_empty() {
        return carryover;
    }
    let endless_last = Arc::new(Carryover { endless_last: true, ..Carryover::default() });
    let limits = Limits { carryover: endless_last, ..Limits::for_leader() };
    let other = plan(state, cache, &limits, silent_nodes).carryover(state);
    let place = |waiter: &Waiter| (waiter.kin.level(), waiter.kin.nice);
    let is_overtaken = |old: &Waiter| endless.iter().any(|new| place(new) == place(old) && new.seq > old.seq);
    if other.known_starts.difference(&carryover.known_starts).any(is_overtaken) { other } else { carryover }
}

/// Whether the plan's own carryover may differ from that of a leader.
pub(crate) fn may_differ_from_leader(first: &Plan, state: &State) -> bool {
    !endless(first, state).is_empty()
}

/// The jobs without a time limit that the plan starts or reserves nodes for.
fn endless(first: &Plan, state: &State) -> Vec<Waiter> {
    if state.meta.settings.planning.order == OrderBy::Fifo {
        return Vec::new();
    }
    let begin = first.places.iter().map(|place| place.task).chain(first.planned_starts.iter().map(|start| start.task));
    begin.filter_map(|task| waiter_of(state, task)).filter(|waiter| waiter.kin.limit_ms == 0).collect()
}
