//! A preemption is pointless if its job may no longer start when the grace periods are over.

use statemachine::command::Preempt;
use statemachine::spec::JobSpec;
use statemachine::{NodeId, State};

/// The last cluster time at which the job's deadline and the node's reservations let it start there.
pub(super) fn latest_start_ms(state: &State, spec: &JobSpec, node: NodeId) -> u64 {
    let to_clock = |wall_ms: i64| state.meta.clock_ms.saturating_add_signed(wall_ms.saturating_sub(state.meta.wall_ms));
    let by_reservations = state.reserved_on(node).map(|(_, window)| {
        let (from_ms, until_ms) = state.window_ms(window);
        if window.name == spec.reservation() {
            until_ms
        } else {
            from_ms.saturating_sub(spec.length_ms().unwrap_or(u64::MAX))
        }
    });
    by_reservations.chain(spec.latest_start_wall_ms().map(to_clock)).min().unwrap_or(u64::MAX)
}

pub(crate) fn is_in_time(state: &State, preempt: &Preempt) -> bool {
    let Some(job) = state.jobs.get(&preempt.task.job) else { return false };
    let vacated_ms = state.vacated_ms(&preempt.victims, &preempt.parts);
    preempt.parts.iter().all(|part| vacated_ms <= latest_start_ms(state, &job.value.spec, part.node))
}
