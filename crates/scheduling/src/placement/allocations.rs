//! The resources that each lease holds on a node, and their expected release times.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;

use smallvec::SmallVec;
use statemachine::collections::table::Table;
use statemachine::command::PlacementPart;
use statemachine::jobs::preemption::mask_of;
use statemachine::record::{Alloc, Devices, GpuShare, Lease, Node, Part, PartState, Versioned};
use statemachine::{NodeId, State, TenantId, Token};

use super::node_map::NodeMap;

/// Times from this value on mean "after jobs without a time limit". A node's n-th oldest such job is assumed to end at
/// n times this value, so a start behind few of them sorts before a start behind many.
pub const ENDLESS_MS: u64 = 1 << 45;

/// A job without a known end that has run this long is assumed to run indefinitely.
pub(crate) const DAY_MS: u64 = 24 * 3_600_000;

/// How long a part may be overdue, in ms, before it counts as one without a limit.
const OVERDUE_TIMEOUT_MS: u64 = 600_000;
/// The overdue timeout for a stopping part, whose processes were all killed after the grace period.
const UNKILLABLE_TIMEOUT_MS: u64 = 30_000;

/// When a part ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// At this cluster time at the latest.
    By(u64),
    /// A lease with a time limit, or one that is ending in its grace. If it is overdue by more than `late_ms` its end
    /// is unknown: the node may not be able to kill its processes.
    Due { since_ms: u64, end_ms: u64, late_ms: u64 },
    /// A job without a time limit, and since when it holds its node.
    Unknown { since_ms: u64 },
}

impl End {
    /// The expected end, or `Err` with the start time if the end is unknown.
    pub(crate) fn seen_at(self, now_ms: u64) -> Result<u64, u64> {
        match self {
            End::By(end_ms) => Ok(end_ms),
            End::Due { end_ms, late_ms, .. } if now_ms <= end_ms.saturating_add(late_ms) => Ok(end_ms),
            End::Due { since_ms, .. } | End::Unknown { since_ms } => Err(since_ms),
        }
    }
}

/// What one part holds on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Allocation {
    tenant: TenantId,
    end: End,
    gpus: u128,
    share: Option<GpuShare>,
    cores_by_numa: Vec<u16>,
    mem_mib: u64,
    devices: Devices,
}

/// A part that is reserved for a pending task, or by an operator's reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReservedPart {
    pub from_ms: u64,
    pub until_ms: u64,
    pub part: PlacementPart,
    /// The index in `PlanNodes::windows` of the reservation that holds it.
    pub window: Option<usize>,
}

impl Allocation {
    pub(crate) fn from_placement(part: &PlacementPart, end: End, tenant: TenantId) -> Self {
        let gpus = part.gpu_order.iter().fold(0, |mask, slot| mask | 1 << slot);
        let (cores_by_numa, devices) = (part.cores_by_numa.clone(), part.devices.clone());
        Self { tenant, end, gpus, share: part.share, cores_by_numa, mem_mib: part.mem_mib, devices }
    }

    /// Its cores and memory as a part on the same node as `beside`.
    pub(crate) fn cores_and_memory(&self, beside: &PlacementPart) -> PlacementPart {
        let (cores_by_numa, mem_mib) = (self.cores_by_numa.clone(), self.mem_mib);
        PlacementPart {
            cores_by_numa,
            mem_mib,
            gpu_order: Vec::new(),
            devices: Devices::default(),
            share: None,
            ..*beside
        }
    }

    pub(crate) fn tenant(&self) -> TenantId {
        self.tenant
    }

    pub(crate) fn end(&self) -> End {
        self.end
    }

    pub(crate) fn gpus(&self) -> u128 {
        self.gpus
    }

    /// The thousandths that it holds of these GPUs.
    pub(crate) fn gpu_milli(&self, slots: u128) -> u32 {
        (self.gpus & slots).count_ones() * GpuShare::milli_or_full(self.share)
    }

    pub(crate) fn take_from(&self, alloc: &mut Alloc) {
        alloc.take_gpus(self.gpus, self.share);
        alloc.take_cpu_job_share(self.gpus, &self.cores_by_numa, self.mem_mib);
        for (free, cores) in alloc.cores_free.iter_mut().zip(&self.cores_by_numa) {
            *free = free.saturating_sub(*cores);
        }
        alloc.mem_free_mib = alloc.mem_free_mib.saturating_sub(self.mem_mib);
        alloc.devices_free.take(&self.devices);
    }

    /// Releases the resources, capped at the node's capacity: it may have re-registered with less than its parts hold.
    pub(crate) fn give_back(&self, node: &Node, alloc: &mut Alloc) {
        alloc.release_gpus(self.gpus, self.share);
        alloc.release_cpu_job_share(self.gpus, &self.cores_by_numa, self.mem_mib);
        for ((free, cores), all) in alloc.cores_free.iter_mut().zip(&self.cores_by_numa).zip(&node.cores_by_numa) {
            *free = free.saturating_add(*cores).min(*all);
        }
        alloc.mem_free_mib = alloc.mem_free_mib.saturating_add(self.mem_mib).min(node.mem_mib);
        if !self.devices.is_empty() {
            alloc.devices_free.add(&self.devices.common(&node.devices));
        }
    }
}

/// Copies the free resources, without the list of leases.
pub(crate) fn free_of(alloc: &Alloc) -> Alloc {
    let Alloc { free_gpus, mem_free_mib, cpu_jobs, .. } = *alloc;
    let (cores_free, devices_free) = (alloc.cores_free.clone(), alloc.devices_free.clone());
    Alloc {
        free_gpus,
        mem_free_mib,
        cores_free,
        devices_free,
        cpu_jobs,
        shared: alloc.shared.clone(),
        ..Alloc::default()
    }
}

/// How many GPUs of a future part are free now, entirely or in part. Those that a service has borrowed count too: it
/// returns them on demand, so they must not cost the waiting job its position.
pub(crate) fn idle_gpus(state: &State, part: &PlacementPart) -> usize {
    let Some(alloc) = state.allocs.get(&part.node) else { return 0 };
    let idle = alloc.free_gpus | state.borrowed_gpus(part.node);
    let is_idle = |slot: u8| idle >> slot & 1 == 1 || alloc.shared.get(&slot).is_some_and(|rest| rest.milli > 0);
    part.gpu_order.iter().filter(|slot| is_idle(**slot)).count()
}

/// Subtracts the part's resources from `alloc`.
pub(crate) fn take(alloc: &mut Alloc, part: &PlacementPart) {
    alloc.take_gpus(mask_of(part), part.share);
    alloc.take_cpu_job_share(mask_of(part), &part.cores_by_numa, part.mem_mib);
    for (free, cores) in alloc.cores_free.iter_mut().zip(&part.cores_by_numa) {
        *free = free.saturating_sub(*cores);
    }
    alloc.mem_free_mib = alloc.mem_free_mib.saturating_sub(part.mem_mib);
    alloc.devices_free.take(&part.devices);
}

/// Intersects `free` with `other`.
pub(crate) fn lower(free: &mut Alloc, other: &Alloc) {
    free.intersect_gpus(other);
    free.intersect_cpu_job_share(other);
    for (free, other) in free.cores_free.iter_mut().zip(&other.cores_free) {
        *free = (*free).min(*other);
    }
    free.mem_free_mib = free.mem_free_mib.min(other.mem_free_mib);
    free.devices_free = free.devices_free.common(&other.devices_free);
}

/// What each lease of a state holds on each node. Kept from plan to plan.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllocationIndex {
    leases: Table<Token, Versioned<Lease>>,
    /// Sorted by token.
    on: NodeMap<Vec<(Token, Allocation)>>,
    /// The leases that have ended by the fault of a node, and still drain.
    lost: BTreeSet<Token>,
    /// The leases that hold a share of a GPU.
    shares: BTreeSet<Token>,
    /// `Meta::paused_ms` of the state.
    paused_ms: u64,
}

impl AllocationIndex {
    /// Reads the leases that changed; one whose job got another time limit counts as changed.
    pub fn begin(&mut self, state: &State) {
        if self.paused_ms != state.meta.paused_ms {
            // In cluster time all leases end sooner now.
            *self = Self { paused_ms: state.meta.paused_ms, ..Self::default() };
        }
        let changed: Vec<Token> = state.leases.changed_since(&self.leases).copied().collect();
        for token in changed {
            for part in self.leases.get(&token).iter().flat_map(|lease| &lease.value.parts) {
                if let Entry::Occupied(mut here) = self.on.entry(part.node) {
                    here.get_mut().retain(|(of, _)| *of != token);
                    if here.get().is_empty() {
                        here.remove();
                    }
                }
            }
            self.lost.remove(&token);
            self.shares.remove(&token);
            let Some(lease) = state.leases.get(&token) else { continue };
            if lease.value.verdict.as_ref().is_some_and(|verdict| verdict.kind.is_of_machine()) {
                self.lost.insert(token);
            }
            let end = due(state, &lease.value);
            let tenant = state.jobs.get(&lease.value.task.job).map(|job| job.value.tenant).unwrap_or_default();
            for part in lease.value.parts.iter().filter(|part| part.state != PartState::Released) {
                let (gpus, cores_by_numa, mem_mib) = (part.gpus, part.cores_by_numa.clone(), part.mem_mib);
                if part.share.is_some() {
                    self.shares.insert(token);
                }
                let devices = part.devices.clone();
                let here = self.on.entry(part.node).or_default();
                let at = here.partition_point(|(of, _)| *of <= token);
                here.insert(
                    at,
                    (token, Allocation { tenant, end, gpus, share: part.share, cores_by_numa, mem_mib, devices }),
                );
            }
        }
        self.leases = state.leases.clone();
    }

    /// Sorted by token.
    pub fn on(&self, id: NodeId) -> impl ExactSizeIterator<Item = &Allocation> + Clone {
        let here = self.on.get(&id).map(Vec::as_slice).unwrap_or_default();
        here.iter().map(|(_, holding)| holding)
    }

    /// The leases of `on`, in the same order.
    pub fn tokens_on(&self, id: NodeId) -> impl Iterator<Item = Token> {
        self.on.get(&id).into_iter().flatten().map(|(token, _)| *token)
    }

    pub fn has_shares(&self) -> bool {
        !self.shares.is_empty()
    }

    pub fn lost(&self) -> impl Iterator<Item = Token> {
        self.lost.iter().copied()
    }
}

/// The end by the job's limit, counted in real time from the start of its ranks. Once the attempt is decided, the end
/// of its grace.
pub(crate) fn due(state: &State, lease: &Lease) -> End {
    let Some(job) = state.jobs.get(&lease.task.job) else { return End::By(0) };
    let spec = &job.value.spec;
    let since_ms = lease.started_ms.unwrap_or(lease.granted_ms);
    let end_ms = match &lease.verdict {
        Some(_) => Some(state.grace_end_ms(lease)),
        None => {
            spec.length_ms().map(|length| lease.since_ms().saturating_add(length).saturating_sub(state.meta.paused_ms))
        }
    };
    let late_ms = if lease.verdict.is_some() { UNKILLABLE_TIMEOUT_MS } else { OVERDUE_TIMEOUT_MS };
    end_ms.map_or(End::Unknown { since_ms }, |end_ms| End::Due { since_ms, end_ms, late_ms })
}

/// The expected end of a lease, if it is known.
pub(crate) fn lease_end_ms(state: &State, lease: &Lease) -> Option<u64> {
    due(state, lease).seen_at(state.meta.clock_ms).ok()
}

/// Like `lease_end_ms`, but the end of a decided lease on a silent node is unknown: its processes may run until their
/// own deadline.
pub(crate) fn reported_end_ms(state: &State, silent_nodes: &BTreeSet<NodeId>, lease: &Lease) -> Option<u64> {
    let is_silent = |part: &Part| part.state != PartState::Released && silent_nodes.contains(&part.node);
    let may_live_on = lease.verdict.is_some() && lease.parts.iter().any(is_silent);
    if may_live_on { None } else { lease_end_ms(state, lease) }
}

/// The lease has no known end, and has run for so long that none is to be expected.
pub(crate) fn runs_indefinitely(state: &State, lease: &Lease) -> bool {
    lease_end_ms(state, lease).is_none() && lease.granted_ms.saturating_add(DAY_MS) <= state.meta.clock_ms
}

/// A node's allocations, each with its end.
pub(crate) type Holdings<'a> = SmallVec<[(u64, &'a Allocation); 4]>;

/// Pairs a node's allocations with their ends. Every end is in the future, since these parts still run.
pub(crate) fn with_ends<'a>(allocations: impl Iterator<Item = &'a Allocation>, now_ms: u64) -> Holdings<'a> {
    let (mut holdings, mut endless) = (Holdings::new(), Vec::new());
    for holding in allocations {
        let end_ms = holding.end.seen_at(now_ms).inspect_err(|since_ms| endless.push((*since_ms, holdings.len())));
        holdings.push((end_ms.unwrap_or(0).max(now_ms.saturating_add(1)), holding));
    }
    endless.sort_unstable();
    for (nth, (since_ms, index)) in (1..).zip(endless) {
        holdings[index].0 = ENDLESS_MS.saturating_mul(nth).saturating_add(since_ms);
    }
    holdings
}
