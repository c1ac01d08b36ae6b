//! Cluster-wide metrics. Only the leader exports them, so that sums over replicas are correct. Their cardinality does
//! not grow with jobs or users.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::GpuState;
use scheduling::explain::held;
use scheduling::{Cache, Forecast};
use statemachine::nodes::status::NodeStatus;
use statemachine::record::{Gpu, Node};
use statemachine::state::TimerKind;
use statemachine::{GpuTypeId, NodeId, State};

use super::text_format::{Kind, Page};
use crate::api::admin::cluster::hidden_nodes;
use crate::api::overview::gpu_states;
use crate::api::services::feasibility::checked_status;

/// Number of top-level tenants, oldest first, that get their own series. The rest share one.
const MAX_TENANT_SERIES: usize = 50;
const OTHERS: &str = "other";
/// How an agent's reason begins if its disk is at fault.
const DISK_FAULTS: [&str; 3] = ["DISK_FULL", "DISK_HANGS", "READ_ONLY"];

type Counts<K> = BTreeMap<K, u64>;

pub(super) fn write_metrics(page: &mut Page, state: &State, cache: &mut Cache, silent_nodes: &BTreeSet<NodeId>) {
    use Kind::Gauge;
    let NodeCounts { nodes, gpus, unavailable_nodes, unhealthy_gpus } = count_nodes(state, silent_nodes);
    let word = |(word, count): (&str, u64)| ([word.to_ascii_lowercase()], count as f64);
    page.labeled(
        Gauge,
        "ares_nodes",
        "Nodes by state: ready, out of service or unresponsive.",
        ["state"],
        nodes.into_iter().map(word),
    );
    let help = "1 for each node that is out of service or unresponsive.";
    page.labeled(Gauge, "ares_node_unavailable", help, ["node", "state"], unavailable_nodes);
    let help = "Unhealthy and missing GPUs of each node that has some.";
    let unhealthy_gpus = unhealthy_gpus.into_iter().map(|(labels, count)| (labels, count as f64));
    page.labeled(Gauge, "ares_node_unhealthy_gpus", help, ["node", "type", "state"], unhealthy_gpus);
    let help = "1 for each node that takes no jobs because of its agent's disk.";
    page.labeled(Gauge, "ares_node_disk_fault", help, ["node", "reason"], disk_faults(state));
    let gpus = gpus
        .into_iter()
        .map(|((of, word), count)| ([state.gpu_type_name(of).to_owned(), word.to_owned()], count as f64));
    let help = "GPUs by state: allocated, free, reserved, unhealthy or on an unavailable node.";
    page.labeled(Gauge, "ares_gpus", help, ["type", "state"], gpus);
    page.labeled(Gauge, "ares_jobs", "Running jobs.", ["state"], attempts(state).into_iter().map(word));
    let help = "Age of the oldest job that is waiting for resources.";
    page.scalar(Gauge, "ares_oldest_pending_seconds", help, oldest_s(state));
    page.scalar(Gauge, "ares_leases", "Attempts that hold resources.", state.leases.len() as f64);
    let deployments = state.services.iter().map(|(name, service)| {
        let (_, has_failed) = checked_status(state, cache, service);
        ([name.clone()], f64::from(u8::from(has_failed)))
    });
    let help = "1 if the newest generation of a service has failed or can never start, and has never been ready.";
    page.labeled(Gauge, "ares_deployment_failed", help, ["service"], deployments);
    page.labeled(
        Gauge,
        "ares_tenant_gpus",
        "GPUs of a top-level tenant and its descendants.",
        ["tenant", "kind"],
        tenants(state),
    );
}

/// Exports pending jobs by reason. `outlook` may be slightly older than `state`.
pub(super) fn tell_reasons(page: &mut Page, state: &State, outlook: &Forecast) {
    let counts = reasons(state, outlook).into_iter().map(|(code, count)| ([code.to_owned()], count as f64));
    let help = "Pending jobs by reason code; an array counts once.";
    page.labeled(Kind::Gauge, "ares_pending_jobs", help, ["reason"], counts);
}

#[derive(Default)]
struct NodeCounts {
    /// By status.
    nodes: Counts<&'static str>,
    /// By type and state.
    gpus: Counts<(GpuTypeId, &'static str)>,
    /// Name and status.
    unavailable_nodes: Vec<([String; 2], f64)>,
    /// By node, type and state.
    unhealthy_gpus: Counts<[String; 3]>,
}

fn count_nodes(state: &State, silent_nodes: &BTreeSet<NodeId>) -> NodeCounts {
    // Export the usual series even at 0.
    let mut counts =
        NodeCounts { nodes: NodeStatus::ALL.map(|status| (status.name(), 0)).into(), ..Default::default() };
    let hidden = hidden_nodes(state, silent_nodes);
    for (id, node) in state.nodes.iter().filter(|(id, _)| !hidden.contains(id)) {
        counts.add(state, *id, &node.value, silent_nodes.contains(id));
    }
    let types: BTreeSet<GpuTypeId> = counts.gpus.keys().map(|(of, _)| *of).collect();
    for key in types.into_iter().flat_map(|of| [(of, "held"), (of, "free")]) {
        counts.gpus.entry(key).or_default();
    }
    counts
}

impl NodeCounts {
    fn add(&mut self, state: &State, id: NodeId, node: &Node, is_silent: bool) {
        let status = node.status(is_silent);
        *self.nodes.entry(status.name()).or_default() += 1;
        if status != NodeStatus::Ready {
            self.unavailable_nodes.push(([node.name.clone(), status.name().to_ascii_lowercase()], 1.0));
        }
        let mut count_unhealthy = |gpu_type: &str, word: &str| {
            *self.unhealthy_gpus.entry([node.name.as_str(), gpu_type, word].map(str::to_owned)).or_default() += 1;
        };
        for (gpu, gpu_state) in node.gpus.iter().zip(gpu_states(state, id, node, is_silent)) {
            if let Some(word) = word(gpu_state) {
                *self.gpus.entry((gpu.gpu_type, word)).or_default() += 1;
            }
            if let Some(word) = unhealthy_word(gpu, gpu_state) {
                count_unhealthy(state.gpu_type_name(gpu.gpu_type), word);
            }
        }
        state.missing_gpus(node).for_each(|gpu| count_unhealthy(&gpu.gpu_type, "missing"));
    }
}

/// A GPU that the driver has lost keeps its slot, and is missing too.
fn unhealthy_word(gpu: &Gpu, state: GpuState) -> Option<&'static str> {
    match state {
        GpuState::Sick => Some("sick"),
        GpuState::Gone if !gpu.has_left() => Some("missing"),
        _ => None,
    }
}

fn disk_faults(state: &State) -> Vec<([String; 2], f64)> {
    let mut series = Vec::new();
    for (_, node) in state.nodes.iter() {
        if let Some(fault) = node.value.admin.unfit_code()
            && DISK_FAULTS.contains(&fault)
        {
            series.push(([node.value.name.clone(), fault.to_owned()], 1.0));
        }
    }
    series
}

fn word(state: GpuState) -> Option<&'static str> {
    Some(match state {
        GpuState::Gone => return None,
        GpuState::Held => "held",
        GpuState::Silent => "silent",
        GpuState::Out => "out",
        GpuState::Sick => "sick",
        GpuState::SetAside => "set_aside",
        GpuState::Free => "free",
    })
}

fn attempts(state: &State) -> Counts<&'static str> {
    let mut counts = BTreeMap::from(["starting", "running"].map(|word| (word, 0)));
    for (_, lease) in state.leases.iter() {
        let word = if lease.value.started_ms.is_some() { "running" } else { "starting" };
        *counts.entry(word).or_default() += 1;
    }
    counts
}

fn reasons(state: &State, outlook: &Forecast) -> Counts<&'static str> {
    let mut counts: Counts<&'static str> = BTreeMap::new();
    outlook.reasons().for_each(|reason| *counts.entry(reason.code()).or_default() += 1);
    *counts.entry("SOON").or_default() += outlook.placed() as u64;
    // `LATER` counts the jobs too far back in the queue for the planner to have examined.
    let (queued, explained): (u64, u64) = (state.index.queue.len() as u64, counts.values().sum());
    *counts.entry("LATER").or_default() += queued.saturating_sub(explained);
    for task in state.index.waiting.iter() {
        let code = state.jobs.get(&task.job).map(|job| held(state, task.job, &job.value).code());
        *counts.entry(code.unwrap_or("HELD")).or_default() += 1;
    }
    let retries = state.index.timers.iter().filter(|timer| matches!(timer.what, TimerKind::Retry(_))).count();
    *counts.entry("BACKOFF").or_default() += retries as u64;
    counts
}

fn oldest_s(state: &State) -> f64 {
    let oldest = state.index.queue.keys().min_by_key(|key| key.seq).and_then(|key| state.jobs.get(&key.task.job));
    let ms = oldest.map_or(0, |job| state.meta.wall_ms.saturating_sub(job.value.submitted_wall_ms));
    ms.max(0) as f64 / 1_000.0
}

fn tenants(state: &State) -> Vec<([String; 2], f64)> {
    let mut series: BTreeMap<[String; 2], f64> = BTreeMap::new();
    let top =
        state.tenants.iter().map(|(_, tenant)| tenant).filter(|tenant| tenant.parent.is_none() && !tenant.removed);
    for (place, tenant) in top.enumerate() {
        let name = if place < MAX_TENANT_SERIES { tenant.name.as_str() } else { OTHERS };
        let guaranteed: u64 = tenant.policy.guaranteed.values().map(|count| u64::from(*count)).sum();
        for (kind, count) in
            [("used", proto::gpu_share::fraction(tenant.used.all_milli())), ("guaranteed", guaranteed as f64)]
        {
            *series.entry([name.to_owned(), kind.to_owned()]).or_default() += count;
        }
    }
    series.into_iter().collect()
}
