//! Reserves resources for a task whose attempt ended in a node failure. It is requeued only after its last rank has
//! exited and its backoff is over. Meanwhile later jobs would take its released GPUs, and it could wait behind them for
//! hours. So the GPUs are reserved until it is requeued; then queue order decides. Its guarantee headroom lasts longer.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::command::PlacementPart;
use statemachine::record::{Job, Part, PartState};
use statemachine::state::{QueueKey, TimerKind};
use statemachine::tenants::quota::Amounts;
use statemachine::{NodeId, State, TaskKey};

use super::guarantee_headroom::{HeadJob, HeadroomCause};
use crate::compact::CompactCollect;
use crate::placement::allocations::{AllocationIndex, lease_end_ms};
use crate::plan::cycle::Cycle;
use crate::plan::outcome::PlannedStart;
use crate::preemption::victims::types_of;
use crate::queue::demand::Demand;
use crate::queue::fair_share::waiting_task;
use crate::queue::ledger::{Accounts, Beside};

/// Resources are reserved only for a task that is requeued within this time.
const MAX_REQUEUE_DELAY_MS: u64 = 600_000;
/// The longest backoff that keeps the reservation. A longer one means repeated failures, so the next attempt may fail
/// too.
const MAX_BACKOFF_MS: u64 = 10_000;
/// Maximum number of pending jobs per tenant that are scanned for requeued ones.
const MAX_JOBS_SCANNED: usize = 16;
/// Maximum number of timers that are looked at.
const MAX_TIMERS_SCANNED: usize = 4_096;

/// A task on its way back to the queue.
struct RequeuedTask<'a> {
    task: TaskKey,
    job: &'a Job,
    /// Cluster time by which the task is requeued.
    back_ms: u64,
    /// The nodes that it has released.
    nodes: Vec<NodeId>,
    /// The parts that it still holds.
    held: Vec<PlacementPart>,
    /// The usage that is still charged to its tenant.
    counts: Amounts,
}

fn returning<'a>(state: &'a State, held: &AllocationIndex) -> Vec<RequeuedTask<'a>> {
    let now_ms = state.meta.clock_ms;
    let draining = held.lost().filter_map(|token| {
        let lease = &state.leases.get(&token)?.value;
        let (left, held): (Vec<&Part>, Vec<&Part>) =
            lease.parts.iter().partition(|part| part.state == PartState::Released);
        let back_ms =
            lease_end_ms(state, lease).filter(|end_ms| *end_ms <= now_ms.saturating_add(MAX_REQUEUE_DELAY_MS))?;
        let (nodes, held) =
            (left.iter().map(|part| part.node).collect(), held.into_iter().map(to_placement_part).collect());
        Some((lease.task, back_ms, nodes, held, lease.amounts.clone()))
    });
    let soon = state.index.timers.iter().take_while(|timer| timer.due_ms <= now_ms.saturating_add(MAX_BACKOFF_MS));
    let backing_off = soon.take(MAX_TIMERS_SCANNED).filter_map(|timer| {
        let TimerKind::Retry(task) = timer.what else { return None };
        let last = state.tasks.get(&task)?.value.attempts.back().filter(|last| last.verdict.is_of_machine())?;
        Some((task, timer.due_ms, last.nodes.clone(), Vec::new(), Amounts::default()))
    });
    let of = |(task, back_ms, nodes, held, counts): (TaskKey, u64, Vec<NodeId>, Vec<PlacementPart>, Amounts)| {
        let job = state.jobs.get(&task.job).map(|job| &job.value).filter(|job| !state.is_barred(job))?;
        Some(RequeuedTask { task, job, back_ms: back_ms.max(now_ms.saturating_add(1)), nodes, held, counts })
    };
    draining.chain(backing_off).filter_map(of).collect()
}

fn to_placement_part(part: &Part) -> PlacementPart {
    let (gpu_order, cores_by_numa, devices) =
        (part.gpu_order.clone(), part.cores_by_numa.clone(), part.devices.clone());
    PlacementPart {
        node: part.node,
        epoch: part.epoch,
        gpu_order,
        cores_by_numa,
        mem_mib: part.mem_mib,
        devices,
        share: part.share,
    }
}

impl Cycle<'_> {
    /// Reserves guarantee headroom for tasks requeued after a node failure, whichever job of their tenant is first.
    pub(crate) fn reserve_for_requeued(&mut self) {
        let state = self.nodes.state;
        if self.nodes.optimistic || self.starts_per_pool == 0 {
            return;
        }
        let mut tasks: BTreeSet<TaskKey> = self.carryover.planned.iter().copied().map(TaskKey::only).collect_compact();
        // A new leader has no memory. A requeued job has already run, so it is among the oldest.
        for (tenant, _) in state.tenants.iter().filter(|(_, tenant)| !tenant.policy.guaranteed.is_empty()) {
            let keys = state.index.queue.range(QueueKey::first_of(*tenant)..).map(|(key, ())| key);
            tasks.extend(keys.take_while(|key| key.tenant == *tenant).take(MAX_JOBS_SCANNED).map(|key| key.task));
        }
        for task in tasks {
            let Some((job, Some(_))) = waiting_task(state, task) else { continue };
            let gpu_milli = job.spec.shape.gpu_milli().into();
            if self.budgets.shortfall(state, job, gpu_milli).is_some()
                || self
                    .ledger
                    .hit(state, job, &Demand::of_shape(&job.spec.shape), Accounts::PerUser, Beside::Promised)
                    .is_some()
            {
                continue;
            }
            let shape = self.shape_of(task.job, job);
            let first = HeadJob::staying(state, (task, job, shape), None, &BTreeMap::new());
            if let Some(first) = first.filter(|_| self.nodes.can_be_overtaken(shape) && job.array().is_none()) {
                self.reserve_headroom(job.tenant, HeadroomCause::Returned, first);
            }
        }
    }

    /// For each task that is being requeued, reserves a part on the nodes that it has released, where one fits.
    pub(crate) fn reserve_for_requeuing(&mut self) {
        for RequeuedTask { task, job, back_ms, nodes, held, counts } in returning(self.nodes.state, &self.cache.held) {
            let (state, gpu_milli) = (self.nodes.state, job.spec.shape.gpu_milli().into());
            if self.budgets.shortfall_beyond(state, job, gpu_milli, counts.charged_milli()).is_some() {
                continue;
            }
            self.plan.has_returning = true;
            self.steps += nodes.len() as u64;
            self.nodes.set_job(&job.spec);
            let shape = self.shape_of(task.job, job);
            let (of_job, coming) = ((task.job, job, shape), self.promised.by_tenant());
            let first = HeadJob::returning(self.nodes.state, of_job, (back_ms, &counts), coming);
            if let Some(first) = first.filter(|_| self.nodes.can_be_overtaken(shape)) {
                self.reserve_headroom(job.tenant, HeadroomCause::Returning, first);
            }
            let until_ms = job.spec.length_ms().map_or(u64::MAX, |length| back_ms.saturating_add(length));
            let (types, bar) = (types_of(&self.cache.fleet, shape), self.nodes.bar(until_ms));
            let part = |id: NodeId| {
                let (node, free) = self.nodes.beside(id, bar).filter(|_| self.nodes.takes_leases(id))?;
                types.iter().find_map(|of| self.nodes.part(&mut self.cache.choices, (id, node, &free), shape, *of))
            };
            let parts: Vec<_> = nodes.into_iter().filter_map(part).chain(held).take(shape.nodes.into()).collect();
            parts.iter().for_each(|part| self.nodes.keep(back_ms, until_ms, part.clone()));
            if !parts.is_empty() {
                self.plan.planned_starts.push(PlannedStart { task, start_ms: back_ms, parts, victims: Vec::new() });
            }
        }
    }
}
