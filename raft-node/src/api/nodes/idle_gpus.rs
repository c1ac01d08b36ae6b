//! GPUs that jobs hold but do not use, for the overview.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto::v1;
use statemachine::record::{IdleMode, PartState};
use statemachine::{JobId, State};

use crate::leader::agents::gpu_utilization::{IDLE_THRESHOLD_MS, LoadReadings};

/// The parts with GPUs that have been idle for `IDLE_THRESHOLD_MS` of their attempt, grouped by job. All GPUs of
/// a job that the idle policy has warned count too.
pub(super) fn find(state: &State, loads: &LoadReadings) -> Vec<v1::IdlePart> {
    let mut found = Vec::new();
    for lease in state.leases.iter().map(|(_, lease)| &lease.value) {
        let run_ms = lease.began_ms().map_or(0, |began_ms| state.meta.real_ms().saturating_sub(began_ms));
        let warning = lease.active_idle_warning().filter(|warning| warning.rule.mode != IdleMode::DryRun);
        let warned_ms =
            warning.map(|it| state.meta.clock_ms.saturating_sub(it.clock_ms).saturating_add(it.rule.window_ms));
        for part in lease.parts.iter().filter(|part| part.state != PartState::Released) {
            let idle = |slot: &u8| {
                let idle_ms = loads.get(part.node, usize::from(*slot))?.idle_ms.map(|ms| ms.min(run_ms));
                Some((u32::from(*slot), idle_ms.filter(|ms| *ms >= IDLE_THRESHOLD_MS).max(warned_ms)?))
            };
            let (slots, spans): (Vec<u32>, Vec<u64>) = part.gpu_order.iter().filter_map(idle).unzip();
            if let Some(idle_ms) = spans.into_iter().min() {
                found.push(v1::IdlePart { job_id: lease.task.job.0, node_id: part.node.0, slots, idle_ms });
            }
        }
    }
    found
}

/// Sets the nodes' idle slots. A follower's `parts` may be stale, so only those of a GPU's current holder count.
pub(in crate::api) fn mark(nodes: &mut [v1::MachineGlance], parts: &[v1::IdlePart]) {
    let mut nodes: BTreeMap<u32, _> = nodes.iter_mut().map(|node| (node.id, node)).collect();
    for part in parts {
        let Some(node) = nodes.get_mut(&part.node_id) else { continue };
        node.idle_slots.extend(part.slots.iter().filter(|slot| node.jobs.get(**slot as usize) == Some(&part.job_id)));
    }
}

/// The jobs of these parts, with the most idle GPU time first.
pub(in crate::api) fn jobs(state: &State, parts: &[v1::IdlePart]) -> Vec<v1::IdleGlance> {
    let glance = |parts: &[v1::IdlePart]| {
        let job_id = parts[0].job_id;
        let job = state.jobs.get(&JobId(job_id)).map(|job| &job.value).filter(|job| job.ended.is_none())?;
        Some(v1::IdleGlance {
            job_id,
            name: job.spec.name.to_string(),
            user: state.user_name(job.user).to_owned(),
            gpus: parts.iter().map(|part| part.slots.len() as u64).sum(),
            idle_ms: parts.iter().map(|part| part.idle_ms).min()?,
        })
    };
    let mut jobs: Vec<_> = parts.chunk_by(|one, next| one.job_id == next.job_id).filter_map(glance).collect();
    jobs.sort_by_key(|job| Reverse(job.idle_ms.saturating_mul(job.gpus)));
    jobs
}

#[cfg(test)]
mod tests {
    use statemachine::command::PartReport;

    use super::*;
    use crate::leader::agents::gpu_utilization::GpuLoads;
    use crate::leader::world::{World, gpus, job, new_node};

    #[test]
    fn only_idle_time_within_the_attempt_counts() {
        let mut world = World::new();
        let (node, _) = world.register(new_node("n1", 1, 4));
        let id = world.submit(job(gpus(3)));
        let token = world.place(id, &[node]).expect("it fits");
        world.report(node, token, PartReport::Started { port: 1 }).expect("a live part");
        let load = |(slot, idle_ms)| v1::GpuLoad { slot, idle_ms, ..Default::default() };
        let loads = GpuLoads::default();
        loads.record(node, &[(0, None), (1, Some(u64::MAX)), (2, Some(5_000)), (3, Some(u64::MAX))].map(load));
        let loads = loads.readings(&Default::default());
        assert_eq!(find(&world.state, &loads), []);

        world.wait(IDLE_THRESHOLD_MS);
        let parts = find(&world.state, &loads);
        let listed: Vec<_> = jobs(&world.state, &parts).iter().map(|job| (job.job_id, job.gpus, job.idle_ms)).collect();
        assert_eq!(listed, [(id.0, 1, IDLE_THRESHOLD_MS)]);
        for (holder, expected) in [(id.0, vec![1]), (id.0 + 1, vec![])] {
            let mut nodes = [v1::MachineGlance { id: node.0, jobs: vec![holder; 4], ..Default::default() }];
            mark(&mut nodes, &parts);
            assert_eq!(nodes[0].idle_slots, expected);
        }
    }
}
