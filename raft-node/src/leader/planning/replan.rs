//! Decides when another planning cycle would change nothing, from what the last one found.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::explain::reason::Reason;
use scheduling::plan::{Limits, Plan};
use statemachine::collections::table::Table;
use statemachine::command::PlacementPart;
use statemachine::event::Change;
use statemachine::record::{Alloc, Claim, Devices, GpuShare, Job, Node, Versioned};
use statemachine::spec::{JobSpec, Shape};
use statemachine::{NodeId, Revision, State, TaskKey, TenantId, UserId};

/// The result of a complete cycle. While the nodes stay as it left them, a waiting job can start only if the cycle did
/// not try its shape, or if it precedes the job of that shape that a planned start blocked. So each new submission
/// costs one check instead of a queue scan, and a cycle that placed jobs needs no second one.
pub struct SettledPlan {
    nodes: Table<NodeId, Versioned<Node>>,
    allocs: Table<NodeId, Alloc>,
    /// Resources held for preempting tasks until their victims end.
    claims: Table<TaskKey, Claim>,
    /// The expected free capacity of nodes with new placements, until those are applied.
    left: BTreeMap<NodeId, FreeCapacity>,
    silent_nodes: BTreeSet<NodeId>,
    /// Shapes that fit nowhere.
    waiting: BTreeSet<Shape>,
    /// For shapes that fit only on resources held for another task: each tenant's first blocked job.
    barred: BTreeMap<(TenantId, Shape), FirstBlocked>,
    /// Users with a job that waits for their stored files to shrink.
    at_files_quota: BTreeSet<UserId>,
    /// Cluster time at which this expires.
    until_ms: u64,
    seen: Revision,
    /// Revision of the operators' policy.
    policy: u64,
}

/// Every result expires, because the queue order, budgets and exclusions change without an event. Within these bounds, a
/// cycle of n steps is repeated after n ms, which costs under 0.1% of a core.
const TTL_MS: (u64, u64) = (1_000, 10_000);

/// The first blocked job of a shape. A later job of the tenant that requests at least as much time cannot start
/// earlier.
struct FirstBlocked {
    priority: i32,
    /// `u64::MAX` without a limit.
    length_ms: u64,
}

impl FirstBlocked {
    fn of(spec: &JobSpec) -> Self {
        let length_ms = if spec.limit_ms == 0 { u64::MAX } else { spec.limit_ms.saturating_add(spec.kill_grace_ms) };
        Self { priority: spec.priority, length_ms }
    }
}

/// What is free on a node, and how many leases it holds.
#[derive(PartialEq, Eq)]
struct FreeCapacity {
    gpus: u128,
    /// `take` leaves it unchanged, so another cycle follows one that places a share.
    shared: BTreeMap<u8, GpuShare>,
    cores: Vec<u16>,
    mem_mib: u64,
    devices: Devices,
    leases: usize,
}

impl FreeCapacity {
    fn of(alloc: &Alloc) -> Self {
        let (cores, leases) = (alloc.cores_free.clone(), alloc.leases.len());
        let devices = alloc.devices_free.clone();
        Self {
            gpus: alloc.free_gpus,
            shared: alloc.shared.clone(),
            cores,
            mem_mib: alloc.mem_free_mib,
            devices,
            leases,
        }
    }

    fn take(&mut self, part: &PlacementPart) {
        self.gpus &= !part.gpu_order.iter().fold(0, |mask, slot| mask | 1 << slot);
        for (free, taken) in self.cores.iter_mut().zip(&part.cores_by_numa) {
            *free = free.saturating_sub(*taken);
        }
        self.mem_mib = self.mem_mib.saturating_sub(part.mem_mib);
        self.devices.take(&part.devices);
        self.leases += 1;
    }
}

impl SettledPlan {
    /// `None` when the cycle was not complete, preempts jobs, or keeps room for tasks that are not in the queue.
    pub fn after(plan: &Plan, limits: &Limits, state: &State, silent_nodes: BTreeSet<NodeId>) -> Option<Self> {
        if plan.unfinished || limits.after.is_some() || !plan.preempts.is_empty() || plan.has_returning {
            return None;
        }
        let mut left = BTreeMap::new();
        for part in plan.places.iter().flat_map(|place| &place.parts) {
            let before = FreeCapacity::of(state.allocs.get(&part.node)?);
            left.entry(part.node).or_insert(before).take(part);
        }
        let (mut waiting, mut barred) = (BTreeSet::new(), BTreeMap::new());
        let mut at_files_quota = BTreeSet::new();
        for (task, reason) in &plan.reasons {
            let job = &state.jobs.get(&task.job)?.value;
            match **reason {
                Reason::FilesQuota { .. } => {
                    at_files_quota.insert(job.user);
                }
                // Other jobs of this shape may use the excluded nodes.
                _ if !state.exclusions(task.job, job).is_empty() => {}
                // Limits say nothing about the shape, and a shorter job may fit before a window.
                Reason::Budget(_) | Reason::Quota { .. } | Reason::LicensesBusy { .. } | Reason::SetAside { .. } => {}
                _ if !job.spec.reservation().is_empty() => {}
                Reason::Reserved { .. } => {
                    let key = (job.tenant, job.spec.shape.clone());
                    barred.entry(key).or_insert_with(|| FirstBlocked::of(&job.spec));
                }
                _ if waiting.contains(&job.spec.shape) => {}
                _ => {
                    waiting.insert(job.spec.shape.clone());
                }
            }
        }
        let expires_ms = state.meta.clock_ms.saturating_add(plan.steps.clamp(TTL_MS.0, TTL_MS.1));
        let changes_ms = plan.preempts_from.iter().chain(plan.held_until_ms.values()).copied();
        Some(Self {
            nodes: state.nodes.clone(),
            allocs: state.allocs.clone(),
            claims: state.claims.clone(),
            left,
            silent_nodes,
            waiting,
            until_ms: changes_ms.fold(expires_ms, u64::min),
            barred,
            at_files_quota,
            seen: state.meta.rev,
            policy: state.meta.policy,
        })
    }

    /// False once time alone may have changed the plan; `clock_ms` is cluster time.
    pub fn is_valid_at(&self, clock_ms: u64) -> bool {
        clock_ms < self.until_ms
    }

    /// False as soon as a node changed, a shape waits that the cycle did not look at, or the order may have changed.
    pub fn still_holds(&mut self, state: &State, silent_nodes: &BTreeSet<NodeId>) -> bool {
        if state.meta.policy != self.policy
            || !self.is_valid_at(state.meta.clock_ms)
            || *silent_nodes != self.silent_nodes
            || !state.nodes.is_same(&self.nodes)
            || !state.claims.is_same(&self.claims)
            || self.at_files_quota.iter().any(|user| state.files_at_quota(state.user_name(*user)).is_none())
            || !self.has_left(&state.allocs)
        {
            return false;
        }
        let Ok(mut events) = state.events_since(self.seen) else { return false };
        let may_start = events.any(|event| match &event.what {
            Change::Queued { place } => state.jobs.get(&place.task.job).is_some_and(|job| {
                !self.knows(&job.value) || state.may_preempt(&job.value) || state.tier(&job.value) > 0
            }),
            // The planned start may have been that of the task that left the queue.
            Change::Dequeued { .. } => !self.barred.is_empty(),
            // An existing job was updated. A new time limit may let it start, or change when its resources become free.
            Change::JobSubmitted { .. } => !event.lives.is_empty(),
            _ => false,
        });
        self.seen = state.meta.rev;
        !may_start
    }

    /// Whether the nodes hold exactly what they held before plus what the cycle placed.
    fn has_left(&mut self, now: &Table<NodeId, Alloc>) -> bool {
        if now.is_same(&self.allocs) {
            return self.left.is_empty();
        }
        let is_left = |(node, left): (&NodeId, &FreeCapacity)| {
            now.get(node).is_some_and(|alloc| FreeCapacity::of(alloc) == *left)
        };
        let as_left =
            now.changed_since(&self.allocs).all(|node| self.left.contains_key(node)) && self.left.iter().all(is_left);
        if as_left {
            self.allocs = now.clone();
            self.left.clear();
        }
        as_left
    }

    /// Whether the last cycle shows that this job can't start.
    fn knows(&self, job: &Job) -> bool {
        if !job.spec.reservation().is_empty() || job.push().is_some() {
            return false;
        }
        let shape = &job.spec.shape;
        let behind = |first: &FirstBlocked| {
            let own = FirstBlocked::of(&job.spec);
            own.priority <= first.priority && own.length_ms >= first.length_ms
        };
        self.waiting.contains(shape) || self.barred.get(&(job.tenant, shape.clone())).is_some_and(behind)
    }
}

#[cfg(test)]
#[path = "replan_tests.rs"]
mod tests;
