//! GPU faults that an agent finds by polling rather than from a driver event. The real agent's code handles them.

use gpu_agent::agent::health::facts;
use gpu_agent::agent::health::gpu_monitor::GpuMonitor;
use gpu_agent::discovery::BackendError;
use gpu_agent::discovery::telemetry::{Reading, Vitals};
use gpu_agent::discovery::xid::Remedy;
use proto::v1;
use serde::{Deserialize, Serialize};
use statemachine::State;
use statemachine::record::GpuHealth;

use crate::sim::world::World;

/// Enough polls for any condition to be reported.
const LOOKS: usize = 10;

/// One for each command of a simulated machine's socket that is a fault without an XID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuCondition {
    Ecc,
    Remap,
    Worn,
    Slow,
    Links,
    Fabric,
    Asks,
    Dirty,
    Weak,
    Hang,
}

impl GpuCondition {
    pub const ALL: [Self; 10] = [
        Self::Ecc,
        Self::Remap,
        Self::Worn,
        Self::Slow,
        Self::Links,
        Self::Fabric,
        Self::Asks,
        Self::Dirty,
        Self::Weak,
        Self::Hang,
    ];

    /// The report of an agent that finds this condition on the GPU in this slot.
    fn facts(self, gpus: &[v1::GpuFacts], slot: usize) -> Vec<v1::GpuHealthFact> {
        let uuid = &gpus[slot].uuid;
        let sound = Vitals { nvlinks: Some(12), memory_errors: Some(0), ..Vitals::default() };
        let read = |vitals| Ok(vec![Reading { gpu_uuid: uuid.clone(), slot: slot as u32, vitals }]);
        let conditions = GpuMonitor::default();
        conditions.observe(read(sound));
        for _ in 0..LOOKS {
            conditions.observe(match self {
                Self::Ecc => read(Vitals { memory_errors: Some(1), ..sound }),
                Self::Remap => read(Vitals { remap_pending: true, ..sound }),
                Self::Worn => read(Vitals { remap_failed: true, ..sound }),
                Self::Slow => read(Vitals { too_hot: true, ..sound }),
                Self::Links => read(Vitals { nvlinks: Some(10), ..sound }),
                Self::Fabric => read(Vitals { off_fabric: true, ..sound }),
                Self::Asks => read(Vitals { asks: Some(Remedy::Reset), ..sound }),
                Self::Hang => Err(BackendError::Unresponsive { call: "condition of the GPUs", seconds: 30 }),
                Self::Weak => return facts::from_failed_test(gpus, uuid, "it failed its test").into_iter().collect(),
                Self::Dirty => {
                    let left = || format!("{}: 900 MiB are in use", facts::DIRTY);
                    return facts::from_node_state(gpus, |gpu| (gpu.uuid == *uuid).then(left));
                }
            });
        }
        let mut facts: Vec<_> = conditions.take_faults().iter().filter_map(facts::from_event).collect();
        facts.extend(facts::from_node_state(gpus, |gpu| conditions.unavailable_reason(&gpu.uuid)));
        facts
    }
}

impl World {
    /// Returns whether the agent had anything to report.
    pub(super) fn trouble_gpu(&mut self, agent: usize, slot: u64, trouble: GpuCondition) -> bool {
        let (gpus, slot) = (self.facts(agent).gpus, slot as usize % self.setup.gpus);
        if gpus[slot].health != "OK" {
            return false;
        }
        let facts = trouble.facts(&gpus, slot);
        let has_any = !facts.is_empty();
        self.report_health(agent, facts);
        has_any
    }

    /// An operator must clear a fault. The agent itself reports the end of transient conditions, for all its GPUs.
    pub(super) fn end_trouble(&mut self, agent: usize, slot: u64, trouble: GpuCondition) {
        if matches!(trouble, GpuCondition::Ecc | GpuCondition::Worn | GpuCondition::Weak) {
            "OK".clone_into(&mut self.nodes[agent].gpu_health[slot as usize % self.setup.gpus]);
            self.judge_gpu(agent, slot, None);
            return;
        }
        let mut gpus = self.facts(agent).gpus;
        for (gpu, reason) in gpus.iter_mut().zip(&self.nodes[agent].gpu_reasons) {
            if gpu.health != "OK" {
                gpu.reason.clone_from(reason);
            }
        }
        self.report_health(agent, facts::from_node_state(&gpus, |_| None));
    }

    /// A real agent repeats its health report until the cluster has it, whereas a simulated call may time out.
    pub(crate) fn repeat_health_reports(&mut self, state: &State) {
        for (id, node) in state.nodes.iter() {
            let Some(agent) = self.machine_of(state, *id) else { continue };
            let slots = (0..).zip(node.value.gpus.iter().zip(&self.nodes[agent].gpu_health));
            let stale =
                slots.filter(|(_, (gpu, own))| (gpu.health == GpuHealth::Ok) != (*own == "OK") && !gpu.is_faulty());
            let sim_node = &self.nodes[agent];
            let fact = |slot: u32| {
                let [gpu_uuid, health, reason] =
                    [&sim_node.gpus, &sim_node.gpu_health, &sim_node.gpu_reasons].map(|all| all[slot as usize].clone());
                v1::GpuHealthFact { slot, gpu_uuid, health, reason, ..Default::default() }
            };
            let facts: Vec<_> = stale.map(|(slot, _)| fact(slot)).collect();
            if !facts.is_empty() {
                self.report_health(agent, facts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_condition_disables_its_gpu_and_a_driver_hang_disables_all() {
        let gpu = |uuid: &str| v1::GpuFacts { uuid: uuid.into(), health: "OK".into(), ..Default::default() };
        for trouble in GpuCondition::ALL {
            let facts = trouble.facts(&[gpu("GPU-a"), gpu("GPU-b")], 1);
            let out: Vec<u32> = facts.iter().filter(|fact| fact.health != "OK").map(|fact| fact.slot).collect();
            assert_eq!(out, if trouble == GpuCondition::Hang { &[0, 1][..] } else { &[1] }, "{trouble:?}");
        }
    }
}
