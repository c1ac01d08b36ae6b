//! Reconstructs the `Memory` that one planning cycle passes to the next, from what the leader shares or from the state
//! alone. Used by a new leader, and by a replica that explains a wait without a leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use statemachine::settings::OrderBy;
use statemachine::state::Waiter;
use statemachine::{NodeId, State, TaskKey};

use super::cache::Cache;
use super::outcome::{Plan, waiter_of};
use crate::plan::{Limits, plan};
use crate::queue::tenant_queue::{Memory, MemorySummary};

/// Rebuilds the leader's memory from its summary and this replica's state.
pub fn memory_of(state: &State, MemorySummary { planned, known_starts, firm }: MemorySummary) -> Arc<Memory> {
    let known_starts = known_starts.into_iter().filter_map(|job| waiter_of(state, TaskKey::only(job))).collect();
    let (planned, firm) = (planned.into_iter().collect(), firm.into_iter().collect());
    Arc::new(Memory { planned, known_starts, firm, ..Memory::default() })
}

/// Reconstructs the memory that a leader would have after planning this state.
pub fn recall(state: &State, cache: &mut Cache, unheard: &BTreeSet<NodeId>) -> Arc<Memory> {
    let first = plan(state, cache, &Limits::for_leader(), unheard);
    recall_after(&first, state, cache, unheard)
}

/// Like `recall`, given a first plan that was made without memory.
///
/// If that plan admits a job without a time limit, an older job may have had a planned start, which the leader would
/// keep. A second plan, in which jobs without a limit come last, finds it.
pub(crate) fn recall_after(first: &Plan, state: &State, cache: &mut Cache, unheard: &BTreeSet<NodeId>) -> Arc<Memory> {
    let (memory, endless) = (first.memory(state), endless(first, state));
    if endless.is_empty() {
        return memory;
    }
    let endless_last = Arc::new(Memory { endless_last: true, ..Memory::default() });
    let limits = Limits { memory: endless_last, ..Limits::for_leader() };
    let other = plan(state, cache, &limits, unheard).memory(state);
    let place = |waiter: &Waiter| (waiter.kin.level(), waiter.kin.nice);
    let is_overtaken = |old: &Waiter| endless.iter().any(|new| place(new) == place(old) && new.seq > old.seq);
    if other.known_starts.difference(&memory.known_starts).any(is_overtaken) { other } else { memory }
}

/// Whether the plan's own memory may differ from that of a leader.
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
