//! The result of a planning cycle, and its conversion to commands.

use std::sync::Arc;

use statemachine::command::{self, PlacementPart, TaskPlacement};
use statemachine::state::{Holders, SchedulingClass, Waiter};
use statemachine::{JobId, State, TaskKey, Token};

use crate::compact::CompactCollect;
use crate::explain::reason::Reason;
use crate::placement::allocations::{ENDLESS_MS, idle_gpus};
use crate::queue::fair_share::Position;
use crate::queue::tenant_queue::Memory;

/// Maximum number of placements of one `Plan` command, as `apply` accepts it.
pub(crate) const MAX_PLACEMENTS_PER_COMMAND: usize = 4_096;

/// Maximum bytes of one `Plan` command: an entry of the log holds 128 KiB.
const MAX_BYTES_PER_COMMAND: usize = 120 << 10;

/// Maximum number of machines of a planned start that the next cycle spares: each placement looks at all of them.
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
    /// The starts to come for which machines are kept, in the order of the queue.
    pub planned_starts: Vec<PlannedStart>,
    /// The jobs for which room is kept within their tenant's guarantee.
    pub firsts: Vec<JobId>,
    /// The jobs for which resources are reserved because they were overtaken. Time alone can end that.
    pub overtaken: Vec<JobId>,
    /// A task is on its way back to the queue, after the fault of a machine. Time alone ends what is kept for it.
    pub has_returning: bool,
    /// Which running jobs end for which tasks.
    pub preempts: Vec<command::Preempt>,
    /// Cluster time from which the next running job may be ended for a waiting task.
    pub preempts_from: Option<u64>,
    /// The cost, in `Limits::steps`.
    pub steps: u64,
    /// The limits ended the cycle before the end of the queue.
    pub unfinished: bool,
    /// How far the cycle came: `Limits::after` of the next one if this one is unfinished and placed nothing.
    pub reached: Option<Position>,
}

/// A start to come of a waiting task, with the machines that are kept for it from then on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedStart {
    pub task: TaskKey,
    /// Cluster time. From `ENDLESS_MS` on it is unknown: the task waits for jobs without a time limit.
    pub start_ms: u64,
    pub parts: Vec<PlacementPart>,
    /// The leases that are ended for it at that time. It starts once their grace is over.
    pub victims: Vec<Token>,
}

impl PlannedStart {
    /// The latest start, if it is known.
    pub fn known_start_ms(&self) -> Option<u64> {
        (self.start_ms < ENDLESS_MS).then_some(self.start_ms)
    }
}

impl Plan {
    /// The tasks that start now or for which machines are kept.
    pub(crate) fn promises(&self) -> usize {
        self.places.len() + self.planned_starts.len()
    }

    /// What the next cycle has to know of this one, which planned `state`.
    pub fn memory(&self, state: &State) -> Arc<Memory> {
        if self.planned_starts.is_empty() && self.firsts.is_empty() && self.overtaken.is_empty() {
            return Arc::default();
        }
        let is_firm = |start: &&PlannedStart| {
            let needed: usize = start.parts.iter().map(|part| part.gpu_order.len()).sum();
            let idle: usize = start.parts.iter().map(|part| idle_gpus(state, part)).sum();
            let has_several = start.parts.iter().any(|part| part.gpu_order.len() > 1);
            let is_told = has_several && start.known_start_ms().is_some();
            if is_told { idle > 0 } else { needed > 0 && idle * 5 >= needed * 4 }
        };
        let firm = self.planned_starts.iter().filter(is_firm).map(|start| start.task.job);
        let firm = firm.chain(self.overtaken.iter().copied()).collect_compact();
        let planned =
            self.planned_starts.iter().map(|start| start.task.job).chain(self.firsts.iter().copied()).collect();
        let machines = |start: &PlannedStart| start.parts.iter().map(|part| part.node).take(MAX_SPARED_NODES).collect();
        let idling = self.planned_starts.iter().find(is_firm).map(|start| (start.task.job, machines(start)));
        let is_array = |job: JobId| state.jobs.get(&job).is_some_and(|job| job.value.array().is_some());
        let known = self.planned_starts.iter().filter(|start| start.known_start_ms().is_some()).map(|start| start.task);
        let known = known.chain(self.firsts.iter().chain(&self.overtaken).copied().map(TaskKey::only));
        let told = known.filter(|task| !state.claims.contains(task) && !is_array(task.job));
        let told = told.filter_map(|task| waiter_of(state, task)).collect();
        let mut parts = self.planned_starts.iter().flat_map(|start| &start.parts);
        let on_several = parts.any(|part| part.gpu_order.len() > 1);
        let holders = if on_several { state.index.holders.clone() } else { Holders::default() };
        Arc::new(Memory { planned, told, firm, idling, holders, endless_last: false })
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

/// The task's job among those that wait.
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
