//! Holds a planned start while one of its nodes is briefly silent.
//!
//! A node is unusable between its agent's restart, or an election, and its next heartbeat. No start can be planned on
//! it then, so later jobs would get the other nodes that idle for a gang. The `Carryover` therefore records each planned
//! start, and a cycle reserves the recorded parts unchanged until the node is back, or for `MAX_HOLD_MS`.
//!
//! Meanwhile the job may start on other nodes. It gets no other planned start and preempts nothing, since either would
//! be needless once the node is back.

use std::collections::BTreeSet;

use statemachine::command::PlacementPart;
use statemachine::record::{Job, NodeAdmin};
use statemachine::{JobId, NodeId, State};

use super::reserve::pool_of;
use crate::plan::cycle::Cycle;
use crate::plan::outcome::PlannedStart;
use crate::queue::fair_share::waiting_task;
use crate::queue::tenant_queue::Carryover;

/// Long enough for an agent to restart. A node that is away for longer may be dead, and should not idle the others.
pub const MAX_HOLD_MS: u64 = 30_000;

/// A planned start as the next cycle knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedStart {
    pub job: JobId,
    /// As in `PlannedStart`.
    pub start_ms: u64,
    pub parts: Vec<PlacementPart>,
    /// Set while one of the nodes is silent: the cluster time at which the start is given up.
    pub held_until_ms: Option<u64>,
}

impl Carryover {
    /// Whether a planned start waited for a silent node in the last cycle.
    pub fn is_holding(&self) -> bool {
        self.starts.iter().any(|start| start.held_until_ms.is_some())
    }

    /// The recorded starts that are held at present, each with the end of its hold.
    pub(crate) fn held_starts<'a>(
        &'a self,
        state: &'a State,
        silent_nodes: &'a BTreeSet<NodeId>,
    ) -> impl Iterator<Item = (&'a RecordedStart, u64)> {
        let now_ms = state.meta.clock_ms;
        let is_in_service =
            |part: &PlacementPart| state.nodes.get(&part.node).is_some_and(|node| node.value.admin == NodeAdmin::Ready);
        self.starts.iter().filter_map(move |start| {
            let is_missing_node = start.parts.iter().any(|part| silent_nodes.contains(&part.node));
            let until_ms = start.held_until_ms.unwrap_or(now_ms.saturating_add(MAX_HOLD_MS));
            let is_held = is_missing_node
                && now_ms < until_ms
                && start.parts.iter().all(is_in_service)
                && waiting_task(state, state.front_task(start.job)).is_some();
            is_held.then_some((start, until_ms))
        })
    }
}

impl Cycle<'_> {
    /// Whether the job's planned start is held for a silent node.
    pub(crate) fn is_start_held(&self, job: JobId) -> bool {
        self.plan.held_until_ms.contains_key(&job)
    }

    /// Reserves the held starts before this job's turn, unless it could take their nodes at any other time too. The
    /// queue order alone would not protect them: a job ahead may need those nodes only because others are silent.
    pub(crate) fn reserve_held_starts_before(&mut self, id: JobId, job: &Job) {
        if self.unreserved.is_empty() || self.nodes.state.may_preempt(job) {
            return;
        }
        // Planned starts keep their order, so that gangs that share a node get it one after the other.
        let carryover = self.carryover.clone();
        for earlier in carryover.starts.iter().take_while(|start| start.job != id) {
            if let Some(start) = self.take_unreserved(earlier.job) {
                self.reserve_held_nodes(start);
            }
        }
    }

    /// Reserves the nodes of the held starts that have none yet.
    pub(crate) fn reserve_held_starts(&mut self) {
        for start in std::mem::take(&mut self.unreserved) {
            self.reserve_held_nodes(start);
        }
    }

    /// After the turn of a job whose start is held, reserves all that a planned start would. The job's own turn must
    /// not see its quota, budget or licenses as taken.
    pub(crate) fn renew_held_start(&mut self, id: JobId, job: &Job) {
        if let Some(start) = self.take_unreserved(id) {
            self.reserve_held_nodes(start);
        }
        let Some(start) = self.plan.planned_starts.iter().rfind(|start| start.task.job == id).cloned() else { return };
        self.pools.entry(pool_of(self.nodes.inside(), &job.spec.shape)).or_default().made += 1;
        self.licenses.keep(&self.nodes, (id, &job.spec), (start.start_ms, false));
        self.reserve_limits(job, &start.parts, start.start_ms);
    }

    /// Removes the job's start from those that are yet to be reserved.
    pub(crate) fn take_unreserved(&mut self, job: JobId) -> Option<RecordedStart> {
        let nth = self.unreserved.iter().position(|start| start.job == job)?;
        Some(self.unreserved.remove(nth))
    }

    fn reserve_held_nodes(&mut self, RecordedStart { job: id, start_ms, parts, .. }: RecordedStart) {
        let state = self.nodes.state;
        let task = state.front_task(id);
        let Some((job, _)) = waiting_task(state, task) else { return };
        let soon_ms = state.meta.clock_ms.saturating_add(1);
        let start_ms = if self.nodes.optimistic { soon_ms } else { start_ms.max(soon_ms) };
        let (length_ms, _) = self.nodes.length_of(&job.spec);
        let until_ms = length_ms.map_or(u64::MAX, |length| start_ms.saturating_add(length));
        self.steps += parts.len() as u64;
        for part in &parts {
            self.nodes.keep(start_ms, until_ms, part.clone());
        }
        // The job keeps its position, even if only having been overtaken gave it that.
        if self.carryover.is_promised(id) {
            self.plan.overtaken.push(id);
        }
        self.plan.planned_starts.push(PlannedStart { task, start_ms, parts, victims: Vec::new() });
    }
}
