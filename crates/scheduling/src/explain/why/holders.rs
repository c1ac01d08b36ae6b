//! Finds the jobs that hold the resources for which a task waits.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use statemachine::command::TaskPlacement;
use statemachine::nodes::fit::{self, NoFit};
use statemachine::record::{Counts, Job, Lease, Part};
use statemachine::rules::caps::{Asks, Held, QuotaHit, Resource};
use statemachine::spec::Shape;
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use crate::compact::{CompactCollect, CompactSort};
use crate::explain::reason::{ClosestNode, Reason};
use crate::explain::start_estimate::TaskForecast;
use crate::placement::allocations::{self, reported_end_ms};
use crate::plan::outcome::PlannedStart;

/// Maximum number of holders that are named, the largest first.
pub(super) const MAX_LISTED_HOLDERS: usize = 16;

/// A part of a job that holds resources for which the task waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub job: JobId,
    pub node: NodeId,
    pub gpus: u32,
    /// Thousandths of its one GPU; 0 = whole GPUs.
    pub share_milli: u16,
    pub cores: u32,
    pub mem_mib: u64,
    /// Counts of other devices, or of the license that the task lacks.
    pub devices: Counts,
    /// Cluster time at which the job ends at the latest; `None` = it has no time limit, or is overdue.
    pub ends_ms: Option<u64>,
    /// The job is not running yet: it has a planned start, or starts now.
    pub waits: bool,
    /// The resource through which it is in the way, unless that is GPUs.
    pub through: Option<HeldResource>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeldResource {
    Cores,
    Memory,
    /// Or licenses.
    Devices,
}

impl HeldResource {
    fn lacking(no_fit: &NoFit) -> Option<Self> {
        match no_fit {
            NoFit::Cores { .. } => Some(Self::Cores),
            NoFit::Memory { .. } => Some(Self::Memory),
            NoFit::Devices { .. } => Some(Self::Devices),
            _ => None,
        }
    }

    fn busy_in(reason: &Reason) -> Option<Self> {
        match reason {
            Reason::CoresBusy { .. } => Some(Self::Cores),
            Reason::MemBusy { .. } => Some(Self::Memory),
            Reason::DevicesBusy { .. } => Some(Self::Devices),
            _ => None,
        }
    }
}

/// The parts that must end before the task's start. If that is unknown, those on the node that comes nearest, or
/// those under the cap that binds.
pub(super) fn holders(
    (state, silent_nodes): (&State, &BTreeSet<NodeId>),
    (task, job): (TaskKey, &Job),
    forecast: &TaskForecast,
    reason: &Reason,
) -> Vec<Holder> {
    if forecast.placed.is_some() {
        return Vec::new();
    }
    let mut holders: Vec<Holder> = match (reason, nearest(reason)) {
        (Reason::Quota { hit, .. }, _) if hit.is_permanent() => Vec::new(),
        (Reason::Quota { hit, .. }, _) => of_account((state, silent_nodes), hit),
        (Reason::LicensesBusy { name, .. }, _) => of_license((state, silent_nodes), name),
        (_, nearest) => {
            let named = nearest.and_then(|best| state.index.node_by_name.get(&best.node)).copied();
            let of_start: Vec<NodeId> = forecast.parts().iter().map(|part| part.node).collect();
            let nodes = if of_start.is_empty() { named.into_iter().collect() } else { of_start };
            let start_ms = forecast.start.as_ref().map_or(u64::MAX, |start| start.start_ms);
            let shape = state.smallest_layout(&job.spec);
            let running =
                nodes.iter().flat_map(|node| on_node((state, silent_nodes), *node, start_ms, (task, &shape, forecast)));
            let mut found: Vec<Holder> = running.collect();
            found.extend(forecast.before.iter().flat_map(starting).filter(|holder| nodes.contains(&holder.node)));
            found.extend(ahead(state, forecast, reason, &nodes));
            found.iter_mut().filter(|it| it.waits).for_each(|it| it.through = HeldResource::busy_in(reason));
            found
        }
    };
    let first = match reason {
        Reason::Reserved { job, .. } => Some(*job),
        Reason::LicensesBusy { kept_for, .. } => *kept_for,
        _ => None,
    };
    if let Some(job) = first {
        holders.retain(|holder| holder.waits);
        holders.push(Holder {
            job,
            node: NodeId(0),
            gpus: 0,
            share_milli: 0,
            cores: 0,
            mem_mib: 0,
            devices: Counts::new(),
            ends_ms: None,
            waits: true,
            through: None,
        });
    }
    holders.sort_compact(|holder| (Reverse(holder.gpus), holder.job, holder.node));
    holders
}

fn nearest(reason: &Reason) -> Option<&ClosestNode> {
    match reason {
        Reason::GpusBusy { best, .. }
        | Reason::DevicesBusy { best, .. }
        | Reason::CoresBusy { best, .. }
        | Reason::MemBusy { best, .. }
        | Reason::Bandwidth { best, .. } => Some(best),
        _ => None,
    }
}

/// The parts on a node that must end for the task, among those that end by `start_ms` or at an unknown time. Unneeded
/// parts are dropped, unknown and latest ends first. If the task lacks something other than GPUs, cores or memory, all
/// are returned.
fn on_node(
    (state, silent_nodes): (&State, &BTreeSet<NodeId>),
    id: NodeId,
    start_ms: u64,
    (task, shape, forecast): (TaskKey, &Shape, &TaskForecast),
) -> Vec<Holder> {
    let tokens = state.allocs.get(&id).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
    let lease = |token: &Token| Some((*token, &state.leases.get(token)?.value));
    let end_ms = |lease: &Lease| reported_end_ms(state, silent_nodes, lease);
    let by_then = |lease: &Lease| end_ms(lease).is_none_or(|end| end <= start_ms);
    let mut ending: Vec<(Token, &Lease)> =
        tokens.iter().filter_map(lease).filter(|(_, lease)| by_then(lease)).collect();
    ending.sort_compact(|(token, lease)| Reverse((end_ms(lease).unwrap_or(u64::MAX), *token)));
    let first = forecast.before.iter().flat_map(|place| &place.parts).filter(|part| part.node == id);
    let alloc_after = |leaving: &[Token]| {
        let mut alloc = state.free_after(id, leaving, task)?;
        first.clone().for_each(|part| allocations::take(&mut alloc, part));
        Some((&state.nodes.get(&id)?.value, alloc))
    };
    let fits =
        |leaving: &[Token]| alloc_after(leaving).is_some_and(|(node, it)| fit::room_for(node, &it, shape).is_ok());
    // `free_after` treats decided attempts as gone, so they always stay in the list.
    let is_decided = |lease: &Lease| lease.verdict.is_some();
    let mut needed: Vec<Token> = ending.iter().map(|(token, _)| *token).collect();
    if fits(&needed) && (!fits(&[]) || ending.iter().any(|(_, lease)| is_decided(lease))) {
        for (token, _) in ending.iter().filter(|(_, lease)| !is_decided(lease)) {
            let others: Vec<Token> = needed.iter().copied().filter(|other| other != token).collect();
            if fits(&others) {
                needed = others;
            }
        }
    }
    let mut holders = Vec::new();
    for (token, lease) in ending.into_iter().filter(|(token, _)| needed.contains(token)) {
        // What the task would still lack if all others had left. GPUs that it would lack come first.
        let others: Vec<Token> = needed.iter().copied().filter(|other| *other != token).collect();
        let through = alloc_after(&others).and_then(|(node, alloc)| {
            let lacking = HeldResource::lacking(&fit::room_beside_gpus(node, &alloc, shape).err()?);
            if fit::has_gpus_for(node, &alloc, shape) { lacking } else { None }
        });
        let parts = of_lease((state, silent_nodes), lease).into_iter().filter(|holder| holder.node == id);
        holders.extend(parts.map(|holder| Holder { through, ..holder }));
    }
    holders
}

pub(super) fn of_lease((state, silent_nodes): (&State, &BTreeSet<NodeId>), lease: &Lease) -> Vec<Holder> {
    let ends_ms = reported_end_ms(state, silent_nodes, lease);
    let part = |part: &Part| Holder {
        job: lease.task.job,
        node: part.node,
        gpus: part.gpus.count_ones(),
        share_milli: part.share_milli(),
        cores: fit::cores_of(&part.cores_by_numa),
        mem_mib: part.mem_mib,
        devices: part.devices.counts(),
        ends_ms,
        waits: false,
        through: None,
    };
    lease.parts.iter().map(part).collect()
}

/// The parts of a job that the plan starts before this one.
fn starting(place: &TaskPlacement) -> impl Iterator<Item = Holder> + '_ {
    place.parts.iter().map(|part| Holder {
        job: place.task.job,
        node: part.node,
        gpus: part.gpu_order.len() as u32,
        share_milli: part.share.map_or(0, |share| share.milli),
        cores: fit::cores_of(&part.cores_by_numa),
        mem_mib: part.mem_mib,
        devices: part.devices.counts(),
        ends_ms: None,
        waits: true,
        through: None,
    })
}

/// The pending job ahead of this one that vacates these nodes last.
fn ahead(state: &State, forecast: &TaskForecast, reason: &Reason, nodes: &[NodeId]) -> Option<Holder> {
    if !reason.ends_with_time() || matches!(reason, Reason::Reserved { .. }) {
        return None;
    }
    let start_ms = forecast.start.as_ref().and_then(PlannedStart::known_start_ms).unwrap_or(u64::MAX);
    let end_ms = |first: &PlannedStart| {
        length_ms(state, first.task.job).map_or(u64::MAX, |length_ms| first.start_ms.saturating_add(length_ms))
    };
    let is_here = |first: &PlannedStart| first.parts.iter().any(|part| nodes.contains(&part.node));
    let firsts = forecast.later.values().filter(|first| end_ms(first) <= start_ms && is_here(first));
    let last = firsts.max_by_key(|first| (end_ms(first), Reverse(first.task)))?;
    Some(Holder {
        job: last.task.job,
        node: NodeId(0),
        gpus: last.parts.iter().map(|part| part.gpu_order.len() as u32).sum(),
        share_milli: last.parts.iter().find_map(|part| part.share).map_or(0, |share| share.milli),
        cores: last.parts.iter().map(|part| fit::cores_of(&part.cores_by_numa)).sum(),
        mem_mib: last.parts.iter().map(|part| part.mem_mib).sum(),
        devices: Counts::new(),
        ends_ms: None,
        waits: true,
        through: None,
    })
}

/// The running holder that ends last, ignoring planned victims.
pub(super) fn last_to_end(state: &State, forecast: &TaskForecast, holders: &[Holder]) -> Option<JobId> {
    let victims = forecast.start.iter().flat_map(|start| &start.victims).filter_map(|token| state.leases.get(token));
    let victims: BTreeSet<JobId> = victims.map(|lease| lease.value.task.job).collect_compact();
    let running = holders.iter().filter(|holder| !holder.waits && !victims.contains(&holder.job));
    running.max_by_key(|holder| (holder.ends_ms.unwrap_or(u64::MAX), Reverse(holder.job))).map(|holder| holder.job)
}

/// How long a job holds its nodes at most; `None` = it has no time limit.
pub(super) fn length_ms(state: &State, job: JobId) -> Option<u64> {
    state.jobs.get(&job)?.value.spec.length_ms()
}

fn of_account((state, silent_nodes): (&State, &BTreeSet<NodeId>), hit: &QuotaHit) -> Vec<Holder> {
    let mut leases: Vec<&Lease> = state.leases_in(hit.account).collect();
    leases.retain(|lease| Held::of_job(lease.amounts.clone()).amount_of(hit.what) > 0);
    let through = match hit.what {
        Resource::Cores => Some(HeldResource::Cores),
        Resource::MemMib => Some(HeldResource::Memory),
        Resource::Gpus | Resource::GpusOf(_) | Resource::Jobs => None,
    };
    let holders = leases.into_iter().flat_map(|lease| of_lease((state, silent_nodes), lease));
    holders.map(|holder| Holder { through, ..holder }).collect()
}

/// The jobs that hold the license, each with how many.
fn of_license((state, silent_nodes): (&State, &BTreeSet<NodeId>), name: &str) -> Vec<Holder> {
    let holder = |(token, count): (Token, u32)| {
        let first = of_lease((state, silent_nodes), &state.leases.get(&token)?.value).into_iter().next()?;
        Some(Holder { devices: [(name.to_owned(), count)].into(), through: Some(HeldResource::Devices), ..first })
    };
    state.license_holders(name).filter_map(holder).collect()
}
