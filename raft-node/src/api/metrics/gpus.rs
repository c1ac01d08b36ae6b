//! GPU metrics reported by agents: totals by type among the cluster's metrics, and per-GPU series on a separate page.

use std::collections::BTreeMap;

use proto::v1::{self, GpuLoad};
use statemachine::record::{Gpu, GpuHealth, GpuShare, Node};
use statemachine::{GpuTypeId, NodeId, State};

use super::text_format::{Kind, Page};
use crate::api::{MAX_REPLY_BYTES, enum_names};
use crate::leader::agents::gpu_utilization::{IDLE_THRESHOLD_MS, LoadReadings};

const MIB: f64 = 1_048_576.0;
const JOB_METRIC: &str = "ares_gpu_job";

/// Sums of one type of GPU.
#[derive(Default)]
struct Sums {
    measured: u64,
    busy_pct: u64,
    held_idle_milli: u64,
}

pub(super) fn write_metrics(page: &mut Page, state: &State, loads: &LoadReadings) {
    let mut sums: BTreeMap<GpuTypeId, Sums> = BTreeMap::new();
    for (id, node) in state.nodes.iter() {
        for (slot, gpu) in node.value.gpus.iter().enumerate().filter(|(_, gpu)| gpu.is_present()) {
            let sums = sums.entry(gpu.gpu_type).or_default();
            if let Some(busy_pct) = loads.get(*id, slot).and_then(|load| load.busy_pct) {
                sums.measured += 1;
                sums.busy_pct += u64::from(busy_pct.min(100));
            }
        }
    }
    for (_, lease) in state.leases.iter() {
        if let Some(of) = lease.value.amounts.gpu_milli.keys().next() {
            sums.entry(*of).or_default().held_idle_milli +=
                loads.idleness(state, &lease.value, IDLE_THRESHOLD_MS).idle_milli;
        }
    }
    let mut tell = |name: &str, help: &str, value: fn(&Sums) -> f64| {
        let values = sums.iter().map(|(of, sums)| ([state.gpu_type_name(*of).to_owned()], value(sums)));
        page.labeled(Kind::Gauge, name, help, ["type"], values);
    };
    tell("ares_gpus_measured", "GPUs that report utilization.", |sums| sums.measured as f64);
    tell("ares_gpus_busy", "Sum of the reported GPU utilizations, each from 0 to 1.", |sums| {
        sums.busy_pct as f64 / 100.0
    });
    let help = "GPUs that a job holds and that have been busy less than 1 % of the time for 10 minutes.";
    tell("ares_gpus_held_idle", help, |sums| proto::gpu_share::fraction(sums.held_idle_milli));
}

/// One GPU, as far as it is known.
struct GpuSample<'a> {
    gpu: &'a Gpu,
    is_held: bool,
    load: Option<&'a GpuLoad>,
}

/// The name, help text and getter of a per-GPU metric.
type GpuMetric = (&'static str, &'static str, fn(&GpuSample<'_>) -> Option<f64>);

const GPU_METRICS: [GpuMetric; 7] = [
    ("ares_gpu_held", "1 while a job holds the GPU.", |seen| Some(u8::from(seen.is_held).into())),
    ("ares_gpu_healthy", "1 if the GPU is healthy.", |seen| Some(u8::from(seen.gpu.health == GpuHealth::Ok).into())),
    ("ares_gpu_busy_ratio", "Recent GPU utilization, from 0 to 1.", |seen| {
        Some(f64::from(seen.load?.busy_pct?.min(100)) / 100.0)
    }),
    ("ares_gpu_memory_bytes", "Memory of the GPU.", |seen| Some(f64::from(seen.gpu.mem_mib) * MIB)),
    ("ares_gpu_memory_used_bytes", "Memory in use.", |seen| Some(seen.load?.used_mib as f64 * MIB)),
    ("ares_gpu_power_watts", "Power draw; for a MIG slice, that of the whole GPU.", |seen| {
        Some(f64::from(seen.load?.power_mw?) / 1_000.0)
    }),
    ("ares_gpu_temperature_celsius", "Temperature of the GPU.", |seen| Some(seen.load?.celsius?.into())),
];

/// One page of per-GPU metrics. `from` has the metric's index in its upper 32 bits, and the first node ID in the lower.
pub(super) fn per_gpu_metrics(state: &State, loads: &LoadReadings, from: u64) -> v1::ScrapeReply {
    each_within(state, loads, from, MAX_REPLY_BYTES)
}

fn each_within(state: &State, loads: &LoadReadings, from: u64, bytes: usize) -> v1::ScrapeReply {
    let (mut page, mut first) = (Page::default(), NodeId(from as u32));
    for (place, (name, help, value)) in (0u64..).zip(GPU_METRICS).skip_while(|(place, _)| *place < from >> 32) {
        // No node has ID 0, so it marks the start of a metric.
        if first == NodeId(0) {
            page.begin(Kind::Gauge, name, help);
        }
        for (id, node) in state.nodes.range(std::mem::take(&mut first)..) {
            if page.bytes() >= bytes {
                return v1::ScrapeReply { text: page.text(), next_page: place << 32 | u64::from(id.0) };
            }
            let free = state.allocs.get(id).map_or(u128::MAX, |alloc| alloc.free_gpus);
            for (slot, gpu) in node.value.gpus.iter().enumerate().filter(|(_, gpu)| gpu.is_present()) {
                let seen = GpuSample { gpu, is_held: free >> slot & 1 == 0, load: loads.get(*id, slot) };
                let Some(value) = value(&seen) else { continue };
                let gpu_type = state.gpu_type_name(gpu.gpu_type).to_owned();
                let its = [node.value.name.clone(), slot.to_string(), enum_names::gpu_uuid(gpu), gpu_type];
                page.series(name, ["node", "gpu", "uuid", "type"], its, value);
            }
        }
    }
    if first == NodeId(0) {
        page.begin(Kind::Gauge, JOB_METRIC, "The part of the GPU that a job holds, from 0 to 1.");
    }
    for (id, node) in state.nodes.range(first..) {
        if page.bytes() >= bytes {
            return v1::ScrapeReply {
                text: page.text(),
                next_page: (GPU_METRICS.len() as u64) << 32 | u64::from(id.0),
            };
        }
        write_jobs_of_node(&mut page, state, *id, &node.value);
    }
    v1::ScrapeReply { text: page.text(), next_page: 0 }
}

/// One series for each GPU and job on it. Prometheus keeps the label `job` for its own use.
fn write_jobs_of_node(page: &mut Page, state: &State, id: NodeId, node: &Node) {
    let tokens = state.allocs.get(&id).into_iter().flat_map(|alloc| &alloc.leases);
    for lease in tokens.filter_map(|token| Some(&state.leases.get(token)?.value)) {
        let Some(job) = state.jobs.get(&lease.task.job).map(|job| &job.value) else { continue };
        let tenant = state.tenants.get(&job.tenant).map_or("", |tenant| &tenant.name);
        for part in lease.parts.iter().filter(|part| part.node == id) {
            let held = proto::gpu_share::fraction(GpuShare::milli_or_full(part.share));
            for slot in &part.gpu_order {
                let values = [
                    node.name.clone(),
                    slot.to_string(),
                    lease.task.job.to_string(),
                    state.user_name(job.user).to_owned(),
                    tenant.to_owned(),
                ];
                page.series(JOB_METRIC, ["node", "gpu", "job_id", "user", "tenant"], values, held);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::agents::gpu_utilization::GpuLoads;
    use crate::leader::world::{World, new_node};

    #[test]
    fn gpu_metrics_pages_concatenate_to_the_unpaged_text() {
        let mut world = World::new();
        (1..=5).for_each(|seed| _ = world.register(new_node(&format!("n{seed}"), seed, 2)));
        let loads = GpuLoads::default().readings(&Default::default());
        let whole = per_gpu_metrics(&world.state, &loads, 0);
        assert_eq!((whole.text.matches("\nares_gpu_held{").count(), whole.next_page), (10, 0));
        let pages = std::iter::successors(Some(each_within(&world.state, &loads, 0, 300)), |page| {
            (page.next_page != 0).then(|| each_within(&world.state, &loads, page.next_page, 300))
        });
        let pages: Vec<String> = pages.map(|page| page.text).collect();
        assert!(pages.len() > 5);
        assert_eq!(pages.concat(), whole.text);
    }
}
