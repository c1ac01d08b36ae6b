//! The result of a planning cycle, and its conversion to commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use statemachine::command::{self, PlacementPart, TaskPlacement};
use statemachine::jobs::preemption::mask_of;
use statemachine::state::{SchedulingClass, UserLoads, Waiter};
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use crate::backfill::held_starts::RecordedStart;
use crate::compact::CompactCollect;
use crate::explain::reason::Reason;
use crate::placement::allocations::{ENDLESS_MS, idle_gpus};
use crate::queue::fair_share::{Position, is_waiting};
use crate::queue::tenant_queue::Carryover;

/// Maximum number of placements of one `Plan` command, as `apply` accepts it.
pub(crate) const MAX_PLACEMENTS_PER_COMMAND: usize = 4_096;

/// Maximum bytes of one `Plan` command: an entry of the log holds 128 KiB.
const MAX_BYTES_PER_COMMAND: usize = 120 << 10;

/// Maximum number of nodes of a planned start that the next cycle avoids. Every placement scans this list.
const MAX_SPARED_NODES: usize = 64;

/// The outcome of one cycle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Log index of the planned state.
    pub base_index: u64,
    /// In the order of the queue.
    pub places: Vec<TaskPlacement>,
    /// Why the other tasks that the cycle looked at don't start, in the order of the queue. Equal shapes share a
    /// reason.
    pub reasons: Vec<(TaskKey, Arc<Reason>)>,
    /// The future starts for which nodes are reserved, in queue order.
    pub planned_starts: Vec<PlannedStart>,
    /// The jobs whose planned start is held for a silent node, each with the cluster time at which that ends.
    pub held_until_ms: BTreeMap<JobId, u64>,
    /// The jobs for which part of their tenant's guarantee is reserved.
    pub firsts: Vec<JobId>,
    /// The jobs for which resources are reserved because they were overtaken. Time alone can end that.
    pub overtaken: Vec<JobId>,
    /// A task is being requeued after a node failure. Its reservation can expire without any other state change.
    pub has_returning: bool,
    /// The preemptions, each with its task and victims.
    pub preempts: Vec<command::Preempt>,
    /// Cluster time at which the next running job becomes preemptible.
    pub preempts_from: Option<u64>,
    /// The cost, in `Limits::steps`.
    pub steps: u64,
    /// The limits ended the cycle before the end of the queue.
    pub unfinished: bool,
    /// How far the cycle came: `Limits::after` of the next one if this one is unfinished and placed nothing.
    pub reached: Option<Position>,
}

/// The future start of a pending task, with the nodes reserved for it from then on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedStart {
    pub task: TaskKey,
    /// Cluster time. From `ENDLESS_MS` on it is unknown: the task waits for jobs without a time limit.
    pub start_ms: u64,
    pub parts: Vec<PlacementPart>,
    /// The leases to preempt at that time. The task starts after their grace period.
    pub victims: Vec<Token>,
}

impl PlannedStart {
    /// The latest start, if it is known.
    pub fn known_start_ms(&self) -> Option<u64> {
        (self.start_ms < ENDLESS_MS).then_some(self.start_ms)
    }
}

impl Plan {
    /// The number of placements and planned starts.
    pub(crate) fn promises(&self) -> usize {
        self.places.len() + self.planned_starts.len()
    }

    /// The carryover to pass to the next cycle. `state` is the state that this plan was made for.
    pub fn carryover(&self, state: &State) -> Arc<Carryover> {
        if self.planned_starts.is_empty() && self.firsts.is_empty() && self.overtaken.is_empty() {
            return Arc::default();
        }
        // These GPUs are free in `state`, but will not idle.
        let mut taken: BTreeMap<NodeId, u128> = BTreeMap::new();
        for part in self.places.iter().flat_map(|place| &place.parts).filter(|part| part.share.is_none()) {
            *taken.entry(part.node).or_default() |= mask_of(part);
        }
        let left_idle = |part: &PlacementPart| {
            let taken = taken.get(&part.node).map_or(0, |taken| taken & mask_of(part));
            idle_gpus(state, part).saturating_sub(taken.count_ones() as usize)
        };
        let is_protected = |start: &&PlannedStart| {
            let needed: usize = start.parts.iter().map(|part| part.gpu_order.len()).sum();
            let idle: usize = start.parts.iter().map(left_idle).sum();
            let has_several = start.parts.iter().any(|part| part.gpu_order.len() > 1);
            let is_known_multi_gpu = has_several && start.known_start_ms().is_some();
            if is_known_multi_gpu { idle > 0 } else { needed > 0 && idle * 5 >= needed * 4 }
        };
        let protected = self.planned_starts.iter().filter(is_protected).map(|start| start.task.job);
        let protected = protected.chain(self.overtaken.iter().copied()).collect_compact();
        let planned =
            self.planned_starts.iter().map(|start| start.task.job).chain(self.firsts.iter().copied()).collect();
        let nodes = |start: &PlannedStart| start.parts.iter().map(|part| part.node).take(MAX_SPARED_NODES).collect();
        let idling = self.planned_starts.iter().find(is_protected).map(|start| (start.task.job, nodes(start)));
        let is_array = |job: JobId| state.jobs.get(&job).is_some_and(|job| job.value.array().is_some());
        let known = self.planned_starts.iter().filter(|start| start.known_start_ms().is_some()).map(|start| start.task);
        let known = known.chain(self.firsts.iter().chain(&self.overtaken).copied().map(TaskKey::only));
        let known_starts = known.filter(|task| !state.claims.contains(task) && !is_array(task.job));
        let known_starts = known_starts.filter_map(|task| waiter_of(state, task)).collect();
        let mut parts = self.planned_starts.iter().flat_map(|start| &start.parts);
        let on_several = parts.any(|part| part.gpu_order.len() > 1);
        let user_loads = if on_several { state.index.user_loads.clone() } else { UserLoads::default() };
        let starts = self.recorded_starts(state);
        Arc::new(Carryover { planned, starts, known_starts, protected, idling, user_loads, endless_last: false })
    }

    /// The planned starts that a later cycle may have to hold. Those of claims and of tasks that are being requeued
    /// follow from the state.
    pub(crate) fn recorded_starts(&self, state: &State) -> Vec<RecordedStart> {
        let is_queued = |start: &&PlannedStart| is_waiting(state, start.task) && !state.claims.contains(&start.task);
        let record = |start: &PlannedStart| RecordedStart {
            job: start.task.job,
            start_ms: start.start_ms,
            parts: start.parts.clone(),
            held_until_ms: self.held_until_ms.get(&start.task.job).copied(),
        };
        self.planned_starts.iter().filter(is_queued).map(record).collect()
    }

    /// The placements as commands that `apply` accepts, in order.
    pub fn commands(&self) -> Vec<command::Plan> {
        let mut commands: Vec<command::Plan> = Vec::new();
        let mut bytes = 0;
        for place in &self.places {
            let more = encoded_bytes(place);
            let full = |last: &command::Plan| {
                last.places.len() >= MAX_PLACEMENTS_PER_COMMAND || bytes + more > MAX_BYTES_PER_COMMAND
            };
            if commands.last().is_none_or(full) {
                commands.push(command::Plan { base_index: self.base_index, places: Vec::new() });
                bytes = 0;
            }
            bytes += more;
            if let Some(last) = commands.last_mut() {
                last.places.push(place.clone());
            }
        }
        commands
    }
}

/// The entry of the task's job in the index of pending jobs.
pub(crate) fn waiter_of(state: &State, task: TaskKey) -> Option<Waiter> {
    let job = &state.jobs.get(&task.job)?.value;
    let record = state.tasks.get(&task).map(|task| &task.value);
    Some(Waiter { kin: SchedulingClass::new(job, record), seq: job.seq, job: task.job })
}

/// An upper bound of the bytes of a placement in the log: full-width integers, 8-byte lengths.
fn encoded_bytes(place: &TaskPlacement) -> usize {
    let devices = |part: &PlacementPart| part.devices.iter().map(|(of, _)| 26 + of.len()).sum::<usize>();
    let part = |part: &PlacementPart| 36 + part.gpu_order.len() + 2 * part.cores_by_numa.len() + devices(part);
    24 + place.parts.iter().map(part).sum::<usize>()
}
