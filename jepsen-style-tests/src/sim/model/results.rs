//! Results on the nodes: their sync after an attempt, and the copies of those that jobs name as inputs. Leader and agent
//! run their real decisions. The invariant `orderly_keeps_results` is checked when an operator switches a node off.

use std::collections::BTreeSet;

use gpu_agent::agent::files::inputs::copies::InputAction;
use proto::v1;
use raft_node::files::inputs::{find_origin, tree_name};
use statemachine::{JobId, NodeId, State};

use super::versions::VersionEvent;
use crate::sim::coverage::INPUT_MOVED;
use crate::sim::faults::maintenance::ORDERLY;
use crate::sim::random::Rng;
use crate::sim::world::World;

#[derive(Clone, Debug, Default)]
pub struct ResultDisk {
    /// When the results of all ended attempts are synced.
    pub synced_us: u64,
    /// The stored copies of inputs, by name.
    pub inputs: BTreeSet<String>,
}

impl ResultDisk {
    /// The agent has forgotten the attempt, and now syncs its results.
    pub fn begin_sync(&mut self, token: u64, now_us: u64) {
        let duration_us = Rng::new(token, 31).pick(&[5_000, 5_000, 300_000, 4_000_000]);
        self.synced_us = self.synced_us.max(now_us + duration_us);
    }
}

impl World {
    pub(crate) fn is_syncing_results(&self, agent: usize) -> bool {
        self.nodes[agent].disk.results.synced_us > self.now
    }

    /// The leader's periodic plan. Returns the nodes to notify.
    pub(super) fn plan_inputs(&mut self, at: usize) -> BTreeSet<NodeId> {
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut() else { return BTreeSet::new() };
        let (state, inputs) = (&replica.state, &mut leadership.inventory.inputs);
        let unknown = inputs.unknown_origins(state).into_iter();
        let found = unknown.filter_map(|job| Some((job, find_origin(state, None, job)?))).collect();
        inputs.plan(state, found)
    }

    pub(super) fn act_on_input(&mut self, agent: usize, action: InputAction) {
        match action {
            InputAction::Pull(assignment) => {
                let duration_us = self.rng.pick(&[2_000, 300_000, 3_000_000]);
                self.version_after(duration_us, agent, VersionEvent::InputPulled(Box::new(assignment)));
            }
            InputAction::Delete(name) => _ = self.nodes[agent].disk.results.inputs.remove(&name),
        }
    }

    /// Returns whether the copy was stored.
    pub(super) fn pull_input(&mut self, agent: usize, assignment: &v1::InputAssignment) -> bool {
        let source = JobId(assignment.input.as_ref().map_or(0, |input| input.job_id));
        let state = self.raft.leader.map(|leader| &self.replicas[leader].state);
        let is_running = |other: usize| self.nodes[other].agent.is_some();
        let is_stored = self.nodes[agent].bad_until <= self.now
            && state.is_some_and(|state| self.can_read(state, source, &assignment.name, is_running));
        if is_stored {
            self.nodes[agent].disk.results.inputs.insert(assignment.name.clone());
        }
        is_stored
    }

    /// Whether these nodes have all of the job's own results, or the named copy.
    fn can_read(&self, state: &State, source: JobId, name: &str, counts: impl Fn(usize) -> bool) -> bool {
        let nodes = || self.nodes.iter().enumerate().filter(|(agent, _)| counts(*agent)).map(|(_, it)| it);
        let is_present = |node: &NodeId| nodes().any(|sim_node| sim_node.name == state.node_name(*node));
        let origin = find_origin(state, None, source).flatten();
        origin.is_some_and(|origin| origin.nodes.iter().all(is_present))
            || nodes().any(|sim_node| sim_node.disk.results.inputs.contains(name))
    }

    /// The node is about to be switched off in an orderly way. `retired` is the leader's state if that is for good.
    pub(crate) fn audit_results(&mut self, agent: usize, retired: Option<&State>) {
        if !self.took.keys().all(|kind| ORDERLY.contains(kind)) {
            return;
        }
        if self.is_syncing_results(agent) && self.nodes[agent].agent.is_some() {
            self.violate("orderly_keeps_results", format!("n{agent} is switched off before its results are synced"));
        }
        let Some(state) = retired else { return };
        for &(source, reader) in state.index.inputs.iter().filter(|(_, reader)| state.may_still_run(*reader)) {
            let Some(Some(origin)) = find_origin(state, None, source) else { continue };
            for input in state.body(reader).into_iter().flat_map(|body| &body.inputs) {
                let (name, exists) = (tree_name(origin.token, &input.path), |other: usize| !self.nodes[other].is_dead);
                let is_readable = self.can_read(state, source, &name, exists);
                if is_readable && !self.can_read(state, source, &name, |other| other != agent && exists(other)) {
                    let detail =
                        format!("n{agent} is retired with the only copy of job {reader}'s input from job {source}");
                    return self.violate("orderly_keeps_results", detail);
                }
            }
        }
    }

    /// Counts a retirement that had to move an input.
    pub(crate) fn note_moved_inputs(&mut self, state: &State, node: NodeId) {
        let mut sources = state.index.inputs.iter().filter(|(_, reader)| state.may_still_run(*reader));
        if sources
            .any(|(source, _)| find_origin(state, None, *source).flatten().is_some_and(|it| it.nodes.contains(&node)))
        {
            self.sometimes.hit(INPUT_MOVED);
        }
    }
}
