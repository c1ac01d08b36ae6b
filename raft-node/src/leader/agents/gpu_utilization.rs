//! Current utilization of each GPU. Every heartbeat reports it in full, so it is kept for one term only.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use proto::v1::GpuLoad;
use statemachine::nodes::fit::MAX_GPUS;
use statemachine::record::{GpuShare, Lease, PartState};
use statemachine::{NodeId, State};

/// Default time without activity after which an allocated GPU is reported as idle.
pub const IDLE_THRESHOLD_MS: u64 = 600_000;

type ByNode = BTreeMap<NodeId, Arc<[GpuLoad]>>;

#[derive(Default)]
pub struct GpuLoads(Mutex<ByNode>);

impl GpuLoads {
    pub fn record(&self, node: NodeId, loads: &[GpuLoad]) {
        let loads = &loads[..loads.len().min(MAX_GPUS)];
        let mut map = self.map();
        if loads.is_empty() {
            map.remove(&node);
        } else if map.get(&node).is_none_or(|known| **known != *loads) {
            map.insert(node, loads.into());
        }
    }

    /// The latest utilization of all nodes except the `silent` ones.
    pub fn readings(&self, silent: &BTreeSet<NodeId>) -> LoadReadings {
        let mut map = self.map().clone();
        map.retain(|node, _| !silent.contains(node));
        LoadReadings(map)
    }

    fn map(&self) -> MutexGuard<'_, ByNode> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub struct LoadReadings(ByNode);

/// Counts of an attempt's GPUs by activity.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Idleness {
    /// Like the next two, in thousandths of a GPU, so that shares add up.
    pub held_milli: u64,
    pub unmeasured_milli: u64,
    pub idle_milli: u64,
    /// The shortest idle time among the idle GPUs.
    pub idle_ms: u64,
    /// The nodes that have idle GPUs.
    pub nodes: Vec<NodeId>,
}

impl LoadReadings {
    pub fn get(&self, node: NodeId, slot: usize) -> Option<&GpuLoad> {
        let loads = self.0.get(&node)?;
        let is_its = |load: &&GpuLoad| load.slot as usize == slot;
        loads.get(slot).filter(is_its).or_else(|| loads.iter().find(is_its))
    }

    /// `for_ms`: how long a GPU must have been idle since the attempt's start.
    pub fn idleness(&self, state: &State, lease: &Lease, for_ms: u64) -> Idleness {
        let ran_ms = lease.began_ms().map(|began_ms| state.meta.real_ms().saturating_sub(began_ms));
        let mut found = Idleness::default();
        let parts = lease.parts.iter().filter(|part| part.state != PartState::Released);
        for (part, slot) in parts.flat_map(|part| part.gpu_order.iter().map(move |slot| (part, *slot))) {
            let (node, milli) = (part.node, u64::from(GpuShare::milli_or_full(part.share)));
            found.held_milli += milli;
            let load = self.get(node, slot.into()).filter(|load| load.busy_pct.is_some());
            found.unmeasured_milli += if load.is_none() { milli } else { 0 };
            let idle_ms = load.and_then(|load| Some(load.idle_ms?.min(ran_ms?)));
            let Some(idle_ms) = idle_ms.filter(|ms| *ms >= for_ms) else { continue };
            found.idle_ms = if found.idle_milli == 0 { idle_ms } else { found.idle_ms.min(idle_ms) };
            found.idle_milli += milli;
            if found.nodes.last() != Some(&node) {
                found.nodes.push(node);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use statemachine::command::PartReport;

    use super::*;
    use crate::leader::world::{World, gpus, job, new_node};

    #[test]
    fn gpu_idleness_counts_only_during_the_attempt_on_a_responsive_node() {
        let mut world = World::new();
        let (node, _) = world.register(new_node("n1", 1, 4));
        let id = world.submit(job(gpus(3)));
        let token = world.place(id, &[node]).expect("it fits");
        world.report(node, token, PartReport::Started { port: 1 }).expect("a live part");
        world.wait(60_000);
        let load = |slot, busy_pct, idle_ms| GpuLoad { slot, busy_pct, idle_ms, ..GpuLoad::default() };
        let loads = GpuLoads::default();
        loads.record(node, &[load(0, Some(0), Some(IDLE_THRESHOLD_MS)), load(1, Some(90), None), load(2, None, None)]);
        let lease = &world.state.leases.get(&token).expect("open").value;
        let idleness = |silent: &[NodeId], for_ms| {
            loads.readings(&silent.iter().copied().collect()).idleness(&world.state, lease, for_ms)
        };
        assert_eq!(
            idleness(&[], 60_000),
            Idleness {
                held_milli: 3_000,
                unmeasured_milli: 1_000,
                idle_milli: 1_000,
                idle_ms: 60_000,
                nodes: vec![node]
            }
        );
        assert_eq!(idleness(&[], 60_001).idle_milli, 0, "what the GPU did before the job is not the job's fault");
        assert_eq!(
            idleness(&[node], 0),
            Idleness { held_milli: 3_000, unmeasured_milli: 3_000, ..Idleness::default() }
        );
    }
}
