//! `planned_start_held`: while a node of a planned start is silent, no ordinary job takes its GPUs on the other nodes for
//! 30 s, and after that time the start no longer counts on the silent node.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::queue::fair_share::is_waiting;
use scheduling::{Plan, PlannedStart};
use statemachine::command::{PlacementPart, TaskPlacement};
use statemachine::record::NodeAdmin;
use statemachine::{JobId, NodeId, State};

use crate::sim::coverage::{Coverage, PREEMPTED_DURING_HOLD, START_HELD};

/// As the manual states it.
const HOLD_MS: u64 = 30_000;

/// The starts of one leader's last plan, each with the time since which one of its nodes has been silent.
#[derive(Default)]
pub struct StartLedger(BTreeMap<JobId, (PlannedStart, Option<u64>)>);

impl StartLedger {
    /// Checks a plan against the last one's starts. A plan of only the queue's front replaces none of them.
    pub fn audit(
        &mut self,
        state: &State,
        silent_nodes: &BTreeSet<NodeId>,
        plan: &Plan,
        is_front: bool,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let now_ms = state.meta.clock_ms;
        let is_silent = |part: &PlacementPart| silent_nodes.contains(&part.node);
        let is_ready =
            |part: &PlacementPart| state.nodes.get(&part.node).is_some_and(|it| it.value.admin == NodeAdmin::Ready);
        let mut silent_since = BTreeMap::new();
        for (job, (start, since_ms)) in self.0.iter().filter(|(_, (start, _))| start.parts.iter().any(is_silent)) {
            let since_ms = *silent_since.entry(*job).or_insert(since_ms.unwrap_or(now_ms));
            let is_pending = is_waiting(state, start.task) && plan.places.iter().all(|place| place.task.job != *job);
            if now_ms >= since_ms + HOLD_MS || !is_pending || !start.parts.iter().all(is_ready) {
                continue;
            }
            if !start.parts.iter().all(is_silent) {
                coverage.hit(START_HELD);
            }
            if !plan.preempts.is_empty() {
                coverage.hit(PREEMPTED_DURING_HOLD);
            }
            if let Some(place) = plan.places.iter().find(|place| self.delays(state, place, start)) {
                return Err(format!("{place:?} takes GPUs of {start:?}, whose node is silent since {since_ms}"));
            }
        }
        let mut starts = BTreeMap::new();
        for start in plan.planned_starts.iter().filter(|it| is_waiting(state, it.task)) {
            let since_ms = silent_since.get(&start.task.job).copied().filter(|_| start.parts.iter().any(is_silent));
            if state.claims.contains(&start.task) {
                continue;
            }
            if since_ms.is_some_and(|since_ms| now_ms >= since_ms + HOLD_MS) {
                return Err(format!("{start:?} still counts on a node that is silent since {since_ms:?}"));
            }
            starts.insert(start.task.job, (start.clone(), since_ms));
        }
        if !is_front {
            self.0 = starts;
        }
        Ok(())
    }

    /// Whether a job without a right to them would still hold whole GPUs of the start when that is due.
    fn delays(&self, state: &State, place: &TaskPlacement, start: &PlannedStart) -> bool {
        let Some(job) = state.jobs.get(&place.task.job).map(|job| &job.value) else { return false };
        let has_right =
            state.may_preempt(job) || state.claims.contains(&place.task) || self.0.contains_key(&place.task.job);
        let end_ms = job.spec.length_ms().map_or(u64::MAX, |length_ms| state.meta.clock_ms + length_ms);
        let overlaps = |part: &PlacementPart| {
            let mut reserved = start.parts.iter().filter(|it| it.node == part.node && it.share.is_none());
            reserved.any(|it| it.gpu_order.iter().any(|slot| part.gpu_order.contains(slot)))
        };
        !has_right && end_ms > start.start_ms && place.parts.iter().any(overlaps)
    }
}
