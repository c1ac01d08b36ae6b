//! Orderly operations on a node: a clean reboot, and a retirement as the manual describes it.
//!
//! Both wait for the leader's word that the node is no longer needed, and then switch it off. `orderly_keeps_newest`
//! and `orderly_keeps_results` check that this was not too early.

use std::collections::BTreeSet;

use gpu_agent::agent::shutdown::{Shutdown, Stage};
use raft_node::leader::node_needs::needs;
use statemachine::command::NodeOut;
use statemachine::record::NodeAdmin;
use statemachine::{Command, NodeId, State};

use crate::sim::event::Event;
use crate::sim::model::node::Key;
use crate::sim::model::versions::{AfterSync, VersionEvent};
use crate::sim::world::World;

/// The kinds of fault that must cost no job a checkpoint or a result.
pub const ORDERLY: [&str; 3] = ["drain", "clean_reboot", "retire"];
const POLL_INTERVAL_US: u64 = 200_000;

pub struct Maintenance {
    node: NodeId,
    step: Step,
}

enum Step {
    ShuttingDown {
        shutdown: Shutdown,
        /// The agent process that is shutting down.
        process_epoch: u64,
        signalled: BTreeSet<Key>,
        /// A sync has said that the node is no longer needed.
        is_released: bool,
        down_ms: u64,
    },
    Rebooting {
        until_us: u64,
    },
    Draining,
    Removing,
}

impl Maintenance {
    pub fn release(&mut self) {
        if let Step::ShuttingDown { is_released, .. } = &mut self.step {
            *is_released = true;
        }
    }
}

fn is_out(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.value.admin != NodeAdmin::Ready)
}

impl World {
    /// Returns whether the reboot has begun.
    pub(super) fn reboot_cleanly(&mut self, agent: usize, down_ms: u64) -> bool {
        let node = &self.nodes[agent];
        let grace_ms = node.shims.keys().filter_map(|(token, _)| node.disk.attempts.get(token));
        let grace_ms = grace_ms.map(|attempt| attempt.lease.kill_grace_ms).max().unwrap_or(0);
        let (shutdown, process_epoch) = (Shutdown::new(grace_ms, self.now / 1_000), node.process_epoch);
        let step =
            Step::ShuttingDown { shutdown, process_epoch, signalled: BTreeSet::new(), is_released: false, down_ms };
        self.begin_maintenance(agent, None, step)
    }

    /// Returns whether the retirement has begun. An operator retires one node at a time.
    pub(super) fn retire(&mut self, agent: usize, evict_ms: u64) -> bool {
        let mut steps = self.nodes.iter().filter_map(|node| Some(&node.maintenance.as_ref()?.step));
        let is_busy = steps.any(|step| matches!(step, Step::Draining | Step::Removing));
        !is_busy && self.may_lose(agent) && self.begin_maintenance(agent, Some(evict_ms), Step::Draining)
    }

    fn begin_maintenance(&mut self, agent: usize, evict_in_ms: Option<u64>, step: Step) -> bool {
        let Some(node) = self.node_of(agent).filter(|_| self.nodes[agent].maintenance.is_none()) else {
            return false;
        };
        // A real agent that shuts down takes its node out of service through a health report.
        self.operate(Command::NodeAdmin {
            node,
            out: Some(NodeOut { reason: "maintenance".into(), evict_in_ms, cause: None }),
        });
        self.nodes[agent].maintenance = Some(Maintenance { node, step });
        self.after(POLL_INTERVAL_US, Event::Maintenance { agent });
        true
    }

    pub(crate) fn continue_maintenance(&mut self, agent: usize) {
        let Some(Maintenance { node, step }) = self.nodes[agent].maintenance.take() else { return };
        let state = self.lasting().and_then(|leader| self.present_state(leader));
        let next = match step {
            // Nothing is switched off after the faults, when the checks expect a calm cluster.
            _ if self.healed_at.is_some() => None,
            Step::ShuttingDown { .. } => self.continue_shutdown(agent, step, state.is_some_and(|it| is_out(&it, node))),
            Step::Rebooting { until_us } => (self.now < until_us).then_some(step),
            Step::Draining => self.continue_drain(agent, node, state),
            Step::Removing => state.is_none_or(|state| state.nodes.contains(&node)).then_some(step),
        };
        match next {
            Some(step) => {
                self.nodes[agent].maintenance = Some(Maintenance { node, step });
                self.after(POLL_INTERVAL_US, Event::Maintenance { agent });
            }
            None if self.nodes[agent].is_dead => {}
            None => {
                self.nodes[agent].up = true;
                self.after(0, Event::StartAgent { agent });
                self.operate(Command::NodeAdmin { node, out: None });
            }
        }
    }

    /// Mirrors the agent's `advance_shutdown`. `None` if another fault has ended the agent.
    fn continue_shutdown(&mut self, agent: usize, mut step: Step, is_out: bool) -> Option<Step> {
        let Step::ShuttingDown { shutdown, process_epoch, signalled, is_released, down_ms } = &mut step else {
            return None;
        };
        let node = &self.nodes[agent];
        let process = node.agent.as_deref().filter(|_| node.process_epoch == *process_epoch)?;
        let is_complete = match shutdown.stage {
            Stage::Draining => is_out,
            Stage::Stopping => {
                let is_stopped = node.shims.is_empty() && !process.versions.is_sealing();
                let unsignalled: Vec<Key> = node.shims.keys().copied().filter(|key| signalled.insert(*key)).collect();
                unsignalled.into_iter().for_each(|key| self.signal_shutdown(agent, key));
                is_stopped
            }
            Stage::Reporting | Stage::Done => process.core.unsettled(node.clock.deadline_ms(self.now)).is_empty(),
            Stage::Replicating => {
                self.version_after(0, agent, VersionEvent::Sync(Some(AfterSync::Shutdown)));
                *is_released && !self.is_syncing_results(agent)
            }
        };
        shutdown.advance(is_complete, self.now / 1_000);
        if shutdown.stage != Stage::Done {
            return Some(step);
        }
        self.audit_results(agent, None);
        self.cut_power(agent);
        Some(Step::Rebooting { until_us: self.now + *down_ms * 1_000 })
    }

    fn continue_drain(&mut self, agent: usize, node: NodeId, state: Option<State>) -> Option<Step> {
        let leadership = self.lasting().and_then(|leader| self.replicas[leader].leadership.as_deref());
        let is_empty = |state: &State| leadership.is_some_and(|it| needs(state, &it.inventory, node).is_empty());
        let Some(state) = state.filter(|state| is_out(state, node) && is_empty(state)) else {
            return Some(Step::Draining);
        };
        if !self.may_lose(agent) {
            return None;
        }
        self.audit_results(agent, Some(&state));
        self.cut_power(agent);
        self.nodes[agent].is_dead = true;
        self.operate(Command::RemoveNode { node });
        Some(Step::Removing)
    }
}
